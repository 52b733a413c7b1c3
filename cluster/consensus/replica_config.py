"""The replica's parameters, apart from Raft's own (`raft/config.py`)."""

from dataclasses import dataclass

from keycluster.cluster.types import MILLISECOND, SECOND


class ReplicaConfigInvalid(ValueError):
    """A parameter is out of range, or two contradict each other."""


@dataclass(frozen=True, slots=True)
class ReplicaConfig:
    """The lease protocol's timing, in nanoseconds. `lease_ns` must be equal on all members of a region."""

    lease_ns: int = 1 * SECOND
    """L: the length of a lease, and so the longest time for which a dead member can delay a write."""
    renew_ns: int = 250 * MILLISECOND
    """The interval between a member's lease requests. With L/4, a lease survives two lost requests."""
    report_ns: int = 60 * MILLISECOND
    """The interval at which a member repeats its applied index until the leader confirms it, in case it was lost."""
    tick_ns: int = 250 * MILLISECOND
    """The maximum interval between ticks. A jump of the node's clock is detected within it, even when idle."""

    def validate(self) -> None:
        """Raises `ReplicaConfigInvalid` if a parameter is out of range."""
        if not 0 < self.renew_ns <= self.lease_ns // 2:
            raise ReplicaConfigInvalid("needs 0 < renew_ns <= lease_ns / 2")
        if not 0 < self.tick_ns <= self.lease_ns // 2:
            raise ReplicaConfigInvalid("needs 0 < tick_ns <= lease_ns / 2")
        if self.report_ns <= 0:
            raise ReplicaConfigInvalid("report_ns must be positive")
