"""Limits on the work that policies may cause, counted in steps.

A step stands for about a nanosecond on a typical server. Work is charged before it is done, by formulas that depend
only on the policy and the request, never on a clock or a cache. So all members of a region reach the same decision.
The limits and every `…_STEPS` constant in this package are part of the replicated format, from version 3 on.
"""

from dataclasses import dataclass
from typing import Final

from keycluster.cluster import features
from keycluster.cluster.versions import KNOWN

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
STORED_READ_STEPS_MAX: Final = 4 * READ_STEPS_MAX
"""The same for a stored policy. It is higher, so that large policies from releases without a limit stay in effect."""
EVENT_LOOP_STEPS_MAX: Final = 1_000_000
"""The most steps for compiling a key policy, or a principal's policies, on the event loop. Not replicated."""
UNLIMITED: Final = 1 << 62
"""Only for `apply` in a region whose version has no limit."""

ORDINARY_CHARACTERS: Final = 256
"""The length assumed for the resource's ARN and each single-valued condition key, to estimate a policy's cost."""
ACTION_CHARACTERS: Final = 48
"""The length assumed for an action. No action of a region is longer."""
ORDINARY_LIST_VALUES: Final = 20
ORDINARY_LIST_CHARACTERS: Final = 64
"""The number and length of values assumed for a multi-valued condition key, to estimate a policy's cost."""


class OverBudget(Exception):
    """The work would take more steps than are left."""


class Meter:
    """Counts the steps of one decision, or of reading one policy."""

    __slots__ = ("is_legacy", "limit", "used", "version")

    def __init__(self, limit: int, *, version: int = KNOWN.newest) -> None:
        """It counts as a region of this version does. Before `features.STRICT_POLICY_READING` it is a legacy meter."""
        self.limit: Final = limit
        self.version: Final = version
        self.is_legacy: Final = version < features.STRICT_POLICY_READING.since
        self.used = 0

    @property
    def is_exhausted(self) -> bool:
        return self.used > self.limit

    def spend(self, steps: int) -> None:
        """Raises OverBudget if the steps exceed the limit."""
        self.used += steps
        if self.used > self.limit:
            raise OverBudget

    def unless_legacy(self) -> Meter:
        """Returns the meter for work that regions before `features.STRICT_POLICY_READING` don't count."""
        return Meter(UNLIMITED) if self.is_legacy else self


@dataclass(frozen=True, slots=True)
class Budget:
    """The limits of a region version, which issues the meters. `apply` uses its region's, and reads use `SERVING`."""

    version: int
    is_on_event_loop: bool = False
    """If set, compiling a principal's policies raises NotCompiledYet after `EVENT_LOOP_STEPS_MAX`."""

    @property
    def is_legacy(self) -> bool:
        return self.version < features.STRICT_POLICY_READING.since

    @property
    def decision_steps_max(self) -> int:
        return DECISION_STEPS_MAX if self.version >= features.STEP_BUDGET.since else UNLIMITED

    def for_decision(self) -> Meter:
        return Meter(self.decision_steps_max, version=self.version)

    def for_new_policy(self) -> Meter:
        return Meter(READ_STEPS_MAX if self.version >= features.STEP_BUDGET.since else UNLIMITED, version=self.version)

    def for_stored_policy(self) -> Meter:
        return Meter(UNLIMITED if self.is_legacy else STORED_READ_STEPS_MAX, version=self.version)


SERVING: Final = Budget(KNOWN.newest, is_on_event_loop=True)
"""The budget of a request server, whatever the region's version."""
IN_THREAD: Final = Budget(KNOWN.newest)
"""The same limits, for a request server's worker thread."""
