"""Turns decisions into errors. It is the only module that words a denial, and so hides all other accounts' resources.

The cause of a denial depends on the resource: whether it exists, its policy and, through the caller's own conditions,
its tags. Only callers of the resource's account are told the cause (security.md, 10).
"""

from typing import Final

from keycluster.cluster.policies import AccessRequest, Decision
from keycluster.cluster.policies.explaining import refusal
from keycluster.cluster.wire.errors import AccessDeniedException

HIDDEN_SINCE: Final = 4
"""The region version from which `apply` hides other accounts' roles and identity providers, as well as their keys."""


class HiddenKeyDenied(AccessDeniedException):
    """A denial that doesn't reveal whether the key exists. Its latency must not reveal that either."""


def denial(request: AccessRequest, decision: Decision) -> AccessDeniedException:
    """Returns the error for a request that was denied."""
    principal, explained = request.principal, refusal(request, decision)
    if principal.account == request.account or principal.is_web_identity:  # A token's message never has a cause.
        return AccessDeniedException(explained)
    if request.action.startswith("kms:"):
        return unseen(principal.arn, request.action)
    hidden = f"User: {principal.arn} is not authorized to perform: {request.action} on resource: {request.resource}"
    return AccessDeniedException(hidden, until=(HIDDEN_SINCE, explained))


def unseen(principal: str, action: str) -> HiddenKeyDenied:
    """Returns AWS's denial for another account's key. It is the same whether or not the key exists."""
    return HiddenKeyDenied(
        f"User: {principal} is not authorized to perform: {action} on this resource because the resource does "
        "not exist in this Region, no resource-based policies allow access, or a resource-based policy explicitly "
        "denies access"
    )
