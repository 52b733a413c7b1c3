"""Generates the credentials of a new access key or session, and unseals their secret for the response.

Ids and secrets are generated here. The secret is sealed both in the command and in its outcome, and the node that
received the request unseals it (`with_secret`). No plaintext secret is therefore in the log or among stored outcomes,
and a retry gets the same secret as the first attempt.
"""

from base64 import b64decode

from msgspec import Struct
from msgspec.structs import replace

from keycluster.cluster.crypto.hierarchy import GenerationUnknown, Purpose
from keycluster.cluster.crypto.token import TokenInvalid, open_secret
from keycluster.cluster.schema.iam.credentials import NewCredential
from keycluster.cluster.wire import admin, iam, rolesanywhere, sts
from keycluster.node.kms.serving.caches.cached_key import raise_unavailable
from keycluster.node.kms.serving.framework.invocation import Invocation
from keycluster.node.kms.serving.framework.node_context import NodeContext
from keycluster.node.kms.upkeep.identity.access_keys import generate_access_key, seal_credential
from keycluster.node.kms.upkeep.identity.session_token import session_token


def new_credential(call: Invocation, *, for_session: bool = False) -> NewCredential:
    access_key = generate_access_key(call.node.entropy, for_session=for_session)
    return seal_credential(access_key, keyring=call.node.keyring, entropy=call.node.entropy)


def with_secret(response: Struct, node: NodeContext) -> Struct:
    """Returns the response with the secret of its new access key unsealed. Other responses are returned unchanged."""
    if isinstance(response, iam.CreateAccessKeyResponse):
        made = response.access_key
        secret = _open(made.secret_access_key, made.access_key_id, node)
        return replace(response, access_key=replace(made, secret_access_key=secret))
    if isinstance(
        response,
        sts.AssumeRoleResponse
        | sts.AssumeRoleWithWebIdentityResponse
        | sts.GetSessionTokenResponse
        | rolesanywhere.CreateSessionResponse,
    ):
        given = response.credentials
        secret = _open(given.secret_access_key, given.access_key_id, node)
        opened = replace(given, secret_access_key=secret, session_token=session_token(secret.encode()))
        return replace(response, credentials=opened)
    if isinstance(response, admin.StartOperatorSessionResponse):
        return replace(response, secret_access_key=_open(response.secret_access_key, response.access_key_id, node))
    return response


def _open(sealed: str, access_key_id: str, node: NodeContext) -> str:
    try:
        return open_secret(node.keyring, Purpose.ACCESS_KEY, b64decode(sealed), owner=access_key_id.encode()).decode()
    except (GenerationUnknown, TokenInvalid) as error:
        raise_unavailable(error, f"the secret of access key {access_key_id}")
