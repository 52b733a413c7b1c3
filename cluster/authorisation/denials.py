"""Turns decisions into errors. It is the only module that words a denial, and so hides all other accounts' resources.

The cause of a denial depends on the resource: whether it exists, its policy and, through the caller's own conditions,
its tags. Only callers of the resource's account are told the cause (security.md, 10). The same
holds for the guardrail, and for a suspension, except for `OwnerSuspended` (account rule A9).
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from keycluster.cluster import features
from keycluster.cluster.policies import AccessRequest, Decision, PolicyKind, Reason
from keycluster.cluster.policies.decision import LimitKind
from keycluster.cluster.policies.explaining import refusal
from keycluster.cluster.wire.denial import Denial
from keycluster.cluster.wire.errors import AccessDeniedException

NAME_CHARS_MAX: Final = 700
SID_CHARS_MAX: Final = 128
"""A `Denial` keeps this much of a name, which covers any valid ARN, and of a `Sid`, which has no limit of its own."""

_BARRED: Final = (Reason.TOO_MANY_POLICIES, Reason.SESSION_POLICY_DELETED, Reason.NOT_FOR_IAM)


class HiddenKeyDenied(AccessDeniedException):
    """A denial that doesn't reveal whether the key exists. Its latency must not reveal that either."""


class OwnerSuspended(AccessDeniedException):
    """A denial for a caller whom a grant or the key's policy names, and whom only the owner's suspension stops."""


def owner_suspended(request: AccessRequest, decision: Decision) -> OwnerSuspended:
    """A closure has the same message: the account can still be resumed, and its plans aren't the caller's business."""
    error = OwnerSuspended(
        f"User: {request.principal.arn} is not authorized to perform: {request.action} on resource: {request.resource} "
        "because the key's account is suspended"
    )
    error.denial = _cause(request, decision, is_trusted=True)
    return error


def denial(request: AccessRequest, decision: Decision, *, is_trusted: bool = False) -> AccessDeniedException:
    """Returns the error for a request that was denied.

    `is_trusted` says that the resource's policy lets the caller's account decide, so that the account may learn which
    of its own statements denied the request.
    """
    error = _worded(request, decision)
    error.denial = _cause(request, decision, is_trusted=is_trusted)
    return error


@contextmanager
def owner_hidden(principal: str, action: str, access_key_id: str) -> Iterator[None]:
    """Rewords a denial on the role or user that has this access key or session.

    The usual denial names its resource and its cause. Any user who has seen the id would learn whose it is, and whether
    it still exists.
    """
    try:
        yield
    except AccessDeniedException as named:
        since = features.HIDDEN_SESSION_OWNERS.since
        hidden = AccessDeniedException(
            f"User: {principal} is not authorized to perform: {action} on the role or user that has the access key "
            f"{access_key_id}. The call's audit record gives the cause.",
            until=(since, named.message_in(since - 1)),
        )
        hidden.denial = named.denial
        raise hidden from None


def _worded(request: AccessRequest, decision: Decision) -> AccessDeniedException:
    principal, explained = request.principal, refusal(request, decision)
    if principal.account == request.account or principal.is_web_identity:  # A token's message never has a cause.
        return AccessDeniedException(explained)
    if request.action.startswith("kms:"):
        return unseen(principal.arn, request.action)
    hidden = f"User: {principal.arn} is not authorized to perform: {request.action} on resource: {request.resource}"
    return AccessDeniedException(hidden, until=(features.HIDDEN_ROLES.since, explained))


def precedes_resource_policy(decision: Decision) -> bool:
    """Whether the caller's own policies denied the request before the resource's policy could allow or deny it."""
    is_own = decision.kind is PolicyKind.IDENTITY and decision.limit is not LimitKind.GUARDRAIL
    return is_own or decision.reason in _BARRED


def _cause(request: AccessRequest, decision: Decision, *, is_trusted: bool) -> Denial | None:
    caller, is_early = request.principal.account, precedes_resource_policy(decision)
    if decision.allowed or (is_early and caller != request.account and not is_trusted):
        return None
    kind = decision.limit or decision.kind
    if decision.reason is Reason.NO_IDENTITY_POLICY:
        kind = PolicyKind.IDENTITY
    elif decision.reason is Reason.NO_RESOURCE_POLICY:
        kind = PolicyKind.TRUST if request.action.startswith("sts:") else PolicyKind.KEY
    is_callers = is_early or kind is PolicyKind.IDENTITY or decision.limit not in (None, LimitKind.GUARDRAIL)
    return Denial(
        caller if is_callers else request.account,
        request.action,
        request.resource[:NAME_CHARS_MAX],
        decision.reason.name,
        "" if kind is None else kind.value,
        decision.policy[:NAME_CHARS_MAX],
        decision.statement,
        decision.sid[:SID_CHARS_MAX],
    )


def not_shared(account: str, action: str) -> Denial:
    """Returns the cause for a key of `account` whose policy and grants don't name the caller's account."""
    return Denial(account, action, "", Reason.NO_RESOURCE_POLICY.name, PolicyKind.KEY.value)


def unseen(principal: str, action: str, cause: Denial | None = None) -> HiddenKeyDenied:
    """Returns AWS's denial for another account's key. It is the same whether or not the key exists."""
    error = HiddenKeyDenied(
        f"User: {principal} is not authorized to perform: {action} on this resource because the resource does "
        "not exist in this Region, no resource-based policies allow access, or a resource-based policy explicitly "
        "denies access"
    )
    error.denial = cause
    return error
