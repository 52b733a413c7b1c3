"""The question that `decide` answers, with the request's context."""

from collections.abc import Callable
from dataclasses import dataclass

from keycluster.cluster.policies.budget import DECISION_STEPS_MAX
from keycluster.cluster.policies.principals import Principal

Context = Callable[[str, str], tuple[str, ...]]
"""Gives the values that a condition key has in this request: `context("kms:KeySpec", "")`.

The first argument is the key's name as `condition_keys.py` has it. The second is the part that the policy's author
chose, for keys that have one: the tag's key for `aws:ResourceTag`, the name in the encryption context for
`kms:EncryptionContext`, the issuer for `oidc:sub`. It is folded (`patterns.fold`), and so must be what it is compared
with: these names ignore case. An empty tuple says that the key isn't in the request. Booleans are `true` or `false`,
times `2026-12-20T13:51:33Z`. The keys that follow from the question (`Source.QUESTION`) are never asked for.
"""


@dataclass(frozen=True, slots=True)
class AccessRequest:
    """May this principal carry out this action on this resource?"""

    principal: Principal
    action: str
    """For example `kms:Encrypt`."""
    resource: str
    """An ARN, or `*` for an action on no resource in particular."""
    account: str
    """The resource's account. For an action on no resource it is the principal's."""
    context: Context
    steps_max: int = DECISION_STEPS_MAX
    """The budget of the decision. `apply` takes it from `decision_steps_max`."""
