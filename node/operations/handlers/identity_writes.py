"""Handlers that write users, roles and access keys, or assume roles. Each returns the body of a command.

Ids and secrets are generated here. The secret is sealed both in the command and in its outcome, and the node that
received the request unseals it (`with_secret`). No plaintext secret is therefore in the log or among stored outcomes,
and a retry gets the same secret as the first attempt.
"""

from base64 import b64decode
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from keycluster.cluster.authorisation.request_context import EFFECTS_SINCE
from keycluster.cluster.crypto.hierarchy import GenerationUnknown, Purpose
from keycluster.cluster.crypto.token import TokenInvalid, open_secret
from keycluster.cluster.schema import identity_commands as commands
from keycluster.cluster.schema.commands import Caller, CommandBody, web_identity_caller
from keycluster.cluster.schema.identities import HOUR_S, IdentityKind, Tags
from keycluster.cluster.schema.records import load_access_key
from keycluster.cluster.schema.sessions import NO_TERMS, TOKEN_SECONDS_DEFAULT, load_session_terms
from keycluster.cluster.state_machine.apply_sessions import authorise_token
from keycluster.cluster.state_machine.iam_tags import stored_tags
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire import iam, sts
from keycluster.cluster.wire.errors import KmsError, KMSInternalException, ValidationException
from keycluster.node.identity.access_keys import generate_access_key, generate_unique_id, seal_credential
from keycluster.node.identity.session_token import session_token
from keycluster.node.identity.web_identity import session_name, verify_for_account
from keycluster.node.operations.caches.cached_key import raise_unavailable
from keycluster.node.operations.framework.invocation import Handler, Invocation
from keycluster.node.operations.framework.node_context import NodeContext
from keycluster.node.operations.handlers.aws_policy_names import check_known
from keycluster.node.operations.handlers.session_requests import policy_arns_of

ACTIVE: Final = {"Active": True, "Inactive": False}


def create_user(call: Invocation, request: iam.CreateUserRequest) -> commands.CreateUser:
    check_known(request.permissions_boundary)
    unique_id = generate_unique_id(IdentityKind.USER, call.node.entropy)
    return commands.CreateUser(
        request.user_name, request.path or "/", unique_id, request.permissions_boundary, stored_tags(request.tags)
    )


def delete_user(call: Invocation, request: iam.DeleteUserRequest) -> commands.DeleteUser:
    return commands.DeleteUser(request.user_name)


def put_user_policy(call: Invocation, request: iam.PutUserPolicyRequest) -> commands.PutUserPolicy:
    return commands.PutUserPolicy(request.user_name, request.policy_name, request.policy_document)


def delete_user_policy(call: Invocation, request: iam.DeleteUserPolicyRequest) -> commands.DeleteUserPolicy:
    return commands.DeleteUserPolicy(request.user_name, request.policy_name)


def create_access_key(call: Invocation, request: iam.CreateAccessKeyRequest) -> commands.CreateUserAccessKey:
    return commands.CreateUserAccessKey(user_asked_for(call, request.user_name), _credential(call))


def update_access_key(call: Invocation, request: iam.UpdateAccessKeyRequest) -> commands.UpdateUserAccessKey:
    if request.status not in ACTIVE:
        raise ValidationException("Status must be Active or Inactive")
    user = user_asked_for(call, request.user_name)
    return commands.UpdateUserAccessKey(user, request.access_key_id, ACTIVE[request.status])


def delete_access_key(call: Invocation, request: iam.DeleteAccessKeyRequest) -> commands.DeleteUserAccessKey:
    return commands.DeleteUserAccessKey(user_asked_for(call, request.user_name), request.access_key_id)


def create_role(call: Invocation, request: iam.CreateRoleRequest) -> commands.CreateRole:
    check_known(request.permissions_boundary)
    return commands.CreateRole(
        role=request.role_name,
        path=request.path or "/",
        unique_id=generate_unique_id(IdentityKind.ROLE, call.node.entropy),
        trust_policy=request.assume_role_policy_document,
        session_seconds_max=request.max_session_duration or HOUR_S,
        description=request.description or "",
        permissions_boundary=request.permissions_boundary,
        tags=stored_tags(request.tags),
    )


def delete_role(call: Invocation, request: iam.DeleteRoleRequest) -> commands.DeleteRole:
    return commands.DeleteRole(request.role_name)


def update_assume_role_policy(
    call: Invocation, request: iam.UpdateAssumeRolePolicyRequest
) -> commands.UpdateAssumeRolePolicy:
    return commands.UpdateAssumeRolePolicy(request.role_name, request.policy_document)


def put_role_policy(call: Invocation, request: iam.PutRolePolicyRequest) -> commands.PutRolePolicy:
    return commands.PutRolePolicy(request.role_name, request.policy_name, request.policy_document)


def delete_role_policy(call: Invocation, request: iam.DeleteRolePolicyRequest) -> commands.DeleteRolePolicy:
    return commands.DeleteRolePolicy(request.role_name, request.policy_name)


def assume_role(call: Invocation, request: sts.AssumeRoleRequest) -> commands.AssumeRole:
    return commands.AssumeRole(
        role_arn=request.role_arn,
        session=request.role_session_name,
        seconds=request.duration_seconds or HOUR_S,
        external_id=request.external_id or "",
        credential=_credential(call, for_session=True),
        policy=request.policy or "",
        policy_arns=policy_arns_of(request.policy_arns),
        tags=tuple((tag.key, tag.value) for tag in request.tags or ()),
        transitive_tag_keys=request.transitive_tag_keys or (),
        inherited_tags=_inherited_tags(call),
    )


def _inherited_tags(call: Invocation) -> Tags:
    session = load_access_key(call.node.view, call.caller.access_key_id)
    if session is None or call.node.region_record.version < EFFECTS_SINCE:
        return ()
    return (load_session_terms(call.node.view, session) or NO_TERMS).transitive_tags


def get_session_token(call: Invocation, request: sts.GetSessionTokenRequest) -> commands.GetSessionToken:
    seconds = request.duration_seconds or (TOKEN_SECONDS_DEFAULT if call.caller.identity else HOUR_S)
    return commands.GetSessionToken(seconds, _credential(call, for_session=True))


def assume_role_with_web_identity(
    call: Invocation, request: sts.AssumeRoleWithWebIdentityRequest
) -> commands.AssumeRoleWithWebIdentity:
    """Verifies the token, and that the role trusts it. The command contains the token's claims, not the token.

    Anybody with a token can name any role. A command that `apply` would reject must not reach the log, where it would
    delay the commands of the role's account.
    """
    now = call.node.consensus.cluster_time()
    if now is None:
        raise KMSInternalException("This node doesn't know the time yet. Try another node of the region.")
    serving = call.node.consensus.may_serve()  # Rule L3: before the state is read.
    with _retryable_unless(serving):
        token = verify_for_account(request.web_identity_token, call.node.view, _account_in(request.role_arn), now)
    call.details.web_identity = token.identity  # A denial is recorded for the role's owner.
    body = commands.AssumeRoleWithWebIdentity(
        role_arn=request.role_arn,
        session=session_name(token, request.role_session_name),
        seconds=request.duration_seconds or HOUR_S,
        credential=_credential(call, for_session=True),
        web_identity=token.identity,
        token_expires=token.expires,
        policy=request.policy or "",
        policy_arns=policy_arns_of(request.policy_arns),
        tags=token.tags,
        transitive_tag_keys=token.transitive_tag_keys,
    )
    with _retryable_unless(serving):
        authorise_token(call.node.view, call.node.region_record, now, caller_of(body, call.caller), body)
    return body


@contextmanager
def _retryable_unless(serving: bool) -> Iterator[None]:
    """Turns errors into retryable ones on a node without a lease: the role or issuer may be newer than its state."""
    try:
        yield
    except KmsError:
        if not serving:
            raise KMSInternalException("This node can't serve at the moment. Try another node of the region.") from None
        raise


def _account_in(arn: str) -> AccountId:
    return AccountId("".join(arn.split(":", 5)[4:5]))


def user_asked_for(call: Invocation, name: str | None) -> str:
    """Returns `name` or, if it is None, the caller's own name. In that case the caller must be a user."""
    if name is not None:
        return name
    if ":user/" not in call.caller.principal:
        raise ValidationException("Must specify userName when calling with non-User credentials")
    return call.caller.principal.rpartition("/")[2]


def _credential(call: Invocation, *, for_session: bool = False) -> commands.NewCredential:
    access_key = generate_access_key(call.node.entropy, for_session=for_session)
    return seal_credential(access_key, keyring=call.node.keyring, entropy=call.node.entropy)


def caller_of(body: CommandBody | None, caller: Caller) -> Caller:
    """Returns the caller of a command and of its audit record. An identity token replaces the connection's caller."""
    if not isinstance(body, commands.AssumeRoleWithWebIdentity):
        return caller
    of_token = web_identity_caller(_account_in(body.role_arn), body.web_identity, caller.source)
    return replace(of_token, secure=caller.secure)


def with_secret(response: Struct, node: NodeContext) -> Struct:
    """Returns the response with the secret of its new access key unsealed. Other responses are returned unchanged."""
    if isinstance(response, iam.CreateAccessKeyResponse):
        made = response.access_key
        secret = _open(made.secret_access_key, made.access_key_id, node)
        return replace(response, access_key=replace(made, secret_access_key=secret))
    if isinstance(
        response, sts.AssumeRoleResponse | sts.AssumeRoleWithWebIdentityResponse | sts.GetSessionTokenResponse
    ):
        given = response.credentials
        secret = _open(given.secret_access_key, given.access_key_id, node)
        opened = replace(given, secret_access_key=secret, session_token=session_token(secret.encode()))
        return replace(response, credentials=opened)
    return response


def _open(sealed: str, access_key_id: str, node: NodeContext) -> str:
    try:
        return open_secret(node.keyring, Purpose.ACCESS_KEY, b64decode(sealed), owner=access_key_id.encode()).decode()
    except (GenerationUnknown, TokenInvalid) as error:
        raise_unavailable(error, f"the secret of access key {access_key_id}")


HANDLERS: Final[dict[str, Handler]] = {
    commands.CreateUser.operation: create_user,
    commands.DeleteUser.operation: delete_user,
    commands.PutUserPolicy.operation: put_user_policy,
    commands.DeleteUserPolicy.operation: delete_user_policy,
    commands.CreateUserAccessKey.operation: create_access_key,
    commands.UpdateUserAccessKey.operation: update_access_key,
    commands.DeleteUserAccessKey.operation: delete_access_key,
    commands.CreateRole.operation: create_role,
    commands.DeleteRole.operation: delete_role,
    commands.UpdateAssumeRolePolicy.operation: update_assume_role_policy,
    commands.PutRolePolicy.operation: put_role_policy,
    commands.DeleteRolePolicy.operation: delete_role_policy,
    commands.AssumeRole.operation: assume_role,
    commands.GetSessionToken.operation: get_session_token,
    commands.AssumeRoleWithWebIdentity.operation: assume_role_with_web_identity,
}
"""This module's handlers, keyed by operation name."""
