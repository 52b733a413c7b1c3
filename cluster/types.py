"""Types for plain values that must not be mixed up, used by all layers."""

from typing import Final, NewType

NodeId = NewType("NodeId", str)
"""A node's name. It is permanently unique in its region: even after a removal no other node gets it."""

Term = NewType("Term", int)
LogIndex = NewType("LogIndex", int)

Instant = NewType("Instant", int)
"""Nanoseconds on one node's monotonic clock (CLOCK_BOOTTIME: it counts suspend). Never compared between nodes."""

WallTime = NewType("WallTime", int)
"""Unix time in nanoseconds by one node's own clock, which may be wrong."""

ClusterTime = NewType("ClusterTime", int)
"""Unix time in nanoseconds as agreed by the region: the median of a majority's clocks (cluster_time.py)."""

RunningTime = NewType("RunningTime", int)
"""Nanoseconds that the region has run under leaders, by their monotonic clocks (cluster_time.py). Wall clocks don't
move it. It stands still while there is no leader, and never goes backwards in the log."""

AccountId = NewType("AccountId", str)
"""An AWS-style account id: twelve decimal digits."""

KeyId = NewType("KeyId", str)
"""A key's UUID in lower case, without ARN or alias."""

MILLISECOND: Final = 1_000_000
SECOND: Final = 1_000_000_000

FIRST_GENERATION = 1
"""The generation number of the domain key that a new region starts with."""
