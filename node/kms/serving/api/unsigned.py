"""Unsigned requests. They start sessions: an identity token or a certificate authenticates the caller. In the native
API they follow a login with the access key id `ANONYMOUS`.

Unauthenticated clients can therefore make a node verify tokens. They get no more resources than logins do
(`limits.py`): such a request doesn't authenticate its connection, so the connection has a short timeout and a small
buffer, and can be evicted. All holders of tokens share one scheduler queue, and may together have as many
requests in flight as one account. Their errors are counted, not audited individually.
"""

from typing import Any, Final

from msgspec.structs import replace

from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire.arn import account_of
from keycluster.cluster.wire.frames import ANONYMOUS
from keycluster.node.kms.audit.call_result import CallResult

CERTIFICATES: Final = AccountId("certificates")
"""Logins with certificates have a queue and a share of their own. They cost several times as much as those with tokens,
and a flood of them would otherwise keep pods and operators out."""
VERIFIED_LOGIN_SECONDS: Final = 0.004
"""The CPU time that a permitted login with a certificate may take before it counts as expensive (`cpu_debts.py`). With
a tenth of the event loop, a fleet that restarts would run into its requests' deadlines."""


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
