"""Requests that nobody has signed. AssumeRoleWithWebIdentity is one: who asks is proved by its identity token.

So strangers can make a node verify tokens. They get no more room than log-ins have (`limits.py`): such a request
doesn't authenticate its connection, so the connection has little time, counts as one that may be closed for another,
and buffers little. All strangers together wait in one line for the event loop, and may have as many requests in flight
as one account. Their refusals are counted, not recorded one by one.
"""

from typing import Any, Final

from msgspec.structs import replace

from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.types import AccountId
from keycluster.node.audit.call_result import CallResult

ANONYMOUS: Final = "anonymous"
"""In the place of account, principal and access key id. None of these can be so: accounts are numbers, principals ARNs,
and access key ids longer."""


def anonymous_caller(source: str, *, secure: bool = False) -> Caller:
    """Whoever sent a request without a signature. `apply` knows no such access key."""
    return Caller(
        account=AccountId(ANONYMOUS),
        principal=ANONYMOUS,
        access_key_id=ANONYMOUS,
        credential_version=0,
        source=source,
        secure=secure,
    )


def on_record(answer: CallResult) -> CallResult:
    """The answer as the audit trail has to see it: a role that was taken belongs to the role's account, a refusal to
    nobody. Answers to others stay as they are."""
    caller = answer.caller
    if caller is None or caller.access_key_id != ANONYMOUS:
        return answer
    if answer.error is not None:
        return replace(answer, caller=None)
    return replace(answer, caller=replace(caller, account=_account_of(answer.request)))


def _account_of(request: Any) -> AccountId:
    """Of the role that the request names by its ARN. The request was granted, so there is one."""
    return AccountId(request.role_arn.split(":")[4])
