"""Limits on the work that policies may cause, counted in steps.

A step stands for a nanosecond or less on a typical server. Work is charged before it is done, by formulas that depend
only on the policy and the request, never on a clock or a cache. So all members of a region reach the same decision.
The limits and every `…_STEPS` constant in this package are part of the replicated format, from version 3 on.
"""

from typing import Final

SINCE: Final = 3
"""The region version from which `apply` enforces the limits."""

DECISION_STEPS_MAX: Final = 3_000_000
"""The limit on the work of one policy decision. A request that needs more is denied."""
POLICY_STEPS_MAX: Final = DECISION_STEPS_MAX // 2
"""The most steps that a stored policy may need for a request within the `ORDINARY_…` sizes below.

It applies separately to the resource's policy, and to all of the caller's identity policies together.
"""
READ_STEPS_MAX: Final = 5_000_000
"""The most steps for parsing and compiling a resource's policy, or all of a caller's identity policies.

A request pays this when the policy is not cached.
"""
UNLIMITED: Final = 1 << 62

ORDINARY_CHARACTERS: Final = 256
"""The length assumed for the resource's ARN and each single-valued condition key, to estimate a policy's cost."""
ORDINARY_LIST_VALUES: Final = 20
ORDINARY_LIST_CHARACTERS: Final = 64
"""The number and length of values assumed for a multi-valued condition key, to estimate a policy's cost."""


class OverBudget(Exception):
    """The work would take more steps than are left."""


class Meter:
    """Counts the steps of one decision, or of reading one policy."""

    __slots__ = ("_limit", "used")

    def __init__(self, limit: int = UNLIMITED) -> None:
        self._limit = limit
        self.used = 0

    def spend(self, steps: int) -> None:
        """Raises OverBudget if the steps exceed the limit."""
        self.used += steps
        if self.used > self._limit:
            raise OverBudget


def decision_steps_max(version: int) -> int:
    """The budget of a decision that `apply` makes in a region of this version."""
    return DECISION_STEPS_MAX if version >= SINCE else UNLIMITED
