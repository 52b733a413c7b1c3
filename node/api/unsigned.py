"""Unsigned requests. AssumeRoleWithWebIdentity is one: its identity token authenticates the caller. In the native API
they follow a login with the access key id `ANONYMOUS`.

Unauthenticated clients can therefore make a node verify tokens. They get no more resources than logins do
(`limits.py`): such a request doesn't authenticate its connection, so the connection has a short timeout and a small
buffer, and can be evicted. All unauthenticated clients share one scheduler queue, and may together have as many
requests in flight as one account. Their errors are counted, not audited individually.
"""

from typing import Any

from msgspec.structs import replace

from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire.arn import account_of
from keycluster.cluster.wire.frames import ANONYMOUS
from keycluster.node.audit.call_result import CallResult


def anonymous_caller(source: str, *, secure: bool = False) -> Caller:
    """Returns the placeholder caller for an unsigned request.

    It can't collide with a real one: accounts are numbers, principals are ARNs, and access key ids are longer.
    """
    return Caller(
        account=AccountId(ANONYMOUS),
        principal=ANONYMOUS,
        access_key_id=ANONYMOUS,
        credential_version=0,
        source=source,
        secure=secure,
    )


def on_record(answer: CallResult) -> CallResult:
    """Sets the caller that the audit trail shows for an unsigned request.

    A successful AssumeRoleWithWebIdentity is recorded under the role's account, and a failed one without a caller.
    Responses to signed requests are returned unchanged.
    """
    caller = answer.caller
    if caller is None or caller.access_key_id != ANONYMOUS:
        return answer
    if answer.error is not None:
        return replace(answer, caller=None)
    return replace(answer, caller=replace(caller, account=_account_of(answer.request)))


def _account_of(request: Any) -> AccountId:
    """Returns the account in the request's role ARN. The request succeeded, so the ARN is valid."""
    return AccountId(account_of(request.role_arn))
