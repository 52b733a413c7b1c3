"""Limits on the work that policies may cause, counted in steps.

A step stands for a nanosecond or less on a typical server. Work is charged before it is done, by formulas that depend
only on the policy and the request, never on a clock or a cache. So all members of a region reach the same decision.
The limits and every `…_STEPS` constant in this package are part of the replicated format, from version 3 on.
"""

from typing import Final

SINCE: Final = 3
"""The region version from which `apply` enforces the limits."""

DECISION_STEPS_MAX: Final = 3_000_000
"""A decision that needs more is a denial."""
POLICY_STEPS_MAX: Final = DECISION_STEPS_MAX // 2
"""The most that a policy may need for an ordinary request. A decision has two sides: the resource's policy, and all
identity policies of the caller together."""
READ_STEPS_MAX: Final = 5_000_000
"""The most that reading and compiling one side may take. A request pays this when the policy is not cached."""
UNLIMITED: Final = 1 << 62

ORDINARY_CHARACTERS: Final = 256
"""In an ordinary request the resource's ARN, and each condition key with one value, has at most this many."""
ORDINARY_LIST_VALUES: Final = 20
ORDINARY_LIST_CHARACTERS: Final = 64
"""In an ordinary request a condition key with several values has at most 20, of at most 64 characters each."""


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
