"""The input of `decide`: a request for access, and the values of its condition keys."""

from collections.abc import Callable
from dataclasses import dataclass

from keycluster.cluster.policies.budget import DECISION_STEPS_MAX
from keycluster.cluster.policies.principals import Principal

Context = Callable[[str, str], tuple[str, ...]]
"""Returns the values of a condition key in a request: `context("kms:KeySpec", "")`.

The first argument is the key's name in `condition_keys.py`. The second is the suffix that the policy's author chose,
for keys that have one: the tag key for `aws:ResourceTag`, the encryption context name for `kms:EncryptionContext`, the
issuer for `oidc:sub`. Suffixes are case-insensitive: the argument is folded (`condition_keys.fold`), and anything
compared with it must be too.

An empty tuple means that the key is absent. Booleans are `true` or `false`, and times look like `2026-12-20T13:51:33Z`.
The function is never called for keys that derive from the principal or the resource (`Source.QUESTION`). Those that
need stored rows call it with `ORGANISATION_ID`, `ORGANISATION_PATH` or `UNUSED_DAYS` of `condition_keys.py`.
"""


@dataclass(frozen=True, slots=True)
class AccessRequest:
    """A request for access: a principal, an action and a resource, with the values of condition keys."""

    principal: Principal
    action: str
    """The policy action, such as `kms:Encrypt`."""
    resource: str
    """An ARN, or `*` for an action on no resource in particular."""
    account: str
    """The resource's account. For an action on no resource it is the principal's."""
    context: Context
    steps_max: int = DECISION_STEPS_MAX
    """The limit of the decision's meter, for the message of a denial."""
    exact_issuer: str = ""
    """If set, a token's claim is absent from a condition key that spells the issuer's path in another case."""
