"""Authorises a retry again if its stored response has a secret: the caller may have lost the permission meanwhile.

An operator's commands need nothing here. Their permission belongs to the access key, which `apply` checks every time.
"""

from collections.abc import Callable
from typing import Any, Final

import msgspec

from keycluster.cluster import features
from keycluster.cluster.invariant import require
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.iam.access_keys import CreateUserAccessKey
from keycluster.cluster.schema.iam.credentials import NewCredential, load_access_key
from keycluster.cluster.schema.iam.identities import owner_of
from keycluster.cluster.schema.iam.sessions import AssumeRole, AssumeRoleWithWebIdentity, GetSessionToken
from keycluster.cluster.schema.operations import COMMANDS
from keycluster.cluster.schema.region.operator_sessions import StartOperatorSession
from keycluster.cluster.schema.roles_anywhere.logins import CreateSession
from keycluster.cluster.state_machine.iam.identities import targets_of
from keycluster.cluster.state_machine.iam.sessions import authorise_assuming, authorise_token
from keycluster.cluster.state_machine.region.operator_sessions import authorise_login
from keycluster.cluster.state_machine.roles_anywhere.logins import authorise_certificate
from keycluster.cluster.state_machine.transition import Transition
from keycluster.cluster.wire import iam
from keycluster.cluster.wire.errors import KmsError, RequestAlreadyExecutedException


def authorise_again(transition: Transition, body: Body, response: bytes) -> None:
    """Raises RequestAlreadyExecutedException if the caller may not have `response` any more.

    The denial itself isn't raised, because it would tell the caller that nothing was written.
    """
    check = _CHECKS.get(type(body))
    if check is None or transition.version < features.RETRY_CREDENTIALS.since:
        return
    try:
        check(transition, body, response)
    except KmsError as error:
        raise RequestAlreadyExecutedException(
            f"The request was already executed, but its response has a secret and is withheld: {error.message}"
        ) from None


def _check_access_key(transition: Transition, body: CreateUserAccessKey, response: bytes) -> None:
    """Authorises the caller on the access key's user, whose name may have passed to another user."""
    created = msgspec.msgpack.decode(response, type=iam.CreateAccessKeyResponse).access_key
    access_key = load_access_key(transition.state, created.access_key_id)
    user = None if access_key is None else owner_of(transition.state, access_key)
    targets_of(transition).user(body.user if user is None else user.name)


def _check_token(transition: Transition, body: AssumeRoleWithWebIdentity, _response: bytes) -> None:
    authorise_token(transition.state, transition.region, transition.now, transition.caller, body)


def _check_certificate(transition: Transition, body: CreateSession, _response: bytes) -> None:
    authorise_certificate(transition.state, transition.region, transition.now, transition.caller, body)


_CHECKS: Final[dict[type[Body], Callable[[Transition, Any, bytes], object] | None]] = {
    CreateUserAccessKey: _check_access_key,
    AssumeRole: lambda transition, body, _response: authorise_assuming(transition, body),
    AssumeRoleWithWebIdentity: _check_token,
    StartOperatorSession: lambda transition, body, _response: authorise_login(transition.state, transition.now, body),
    CreateSession: _check_certificate,
    GetSessionToken: None,  # It needs no permission.
}

require(
    _CHECKS.keys() == {body for body in COMMANDS if NewCredential in body.__annotations__.values()},
    "every command that creates a credential must say how its retry is authorised",
)
