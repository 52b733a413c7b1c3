"""The Raft core's parameters. Times are in nanoseconds.

They must be equal on all members of a region, because a leader's lease depends on the others' `election_ns`.
"""

from dataclasses import dataclass
from typing import Final, Protocol

from keycluster.cluster.types import MILLISECOND, SECOND

PPM: Final = 1_000_000


class Jitter(Protocol):
    """The core's source of non-secret randomness, for election timeouts and read numbers, such as `random.Random`."""

    def random(self) -> float: ...

    def getrandbits(self, count: int, /) -> int: ...


class RaftConfigInvalid(ValueError):
    """A parameter is out of range, or two contradict each other."""


@dataclass(frozen=True, slots=True)
class RaftConfig:
    election_ns: int = 300 * MILLISECOND
    """The minimum election timeout, called E in comments. Each timeout is drawn from E to 2E.

    For this long after hearing from its leader, a voter also refuses to vote for another.
    """
    heartbeat_ns: int = 60 * MILLISECOND
    drift_ppm: int = 1_000
    """r: the maximum drift of a clock's rate, in parts per million."""
    disk_stall_ns: int = 2 * SECOND
    """If a disk write takes longer than this, the member gives up leadership and doesn't campaign."""
    snapshot_retry_ns: int = 1 * SECOND
    """After this long without a response, the core asks its driver for a snapshot again, or resends a chunk."""

    append_bytes_max: int = 1 << 20
    """The maximum size of the entries in one message. A larger entry is sent alone."""
    inflight_messages_max: int = 128
    inflight_bytes_max: int = 8 << 20
    """With `inflight_messages_max`, the flow-control window: the limit on unacknowledged appends per member."""
    uncommitted_bytes_max: int = 32 << 20
    """Above this size the leader rejects proposals. Uncommitted entries of earlier leaders count too."""
    apply_bytes_max: int = 4 << 20
    """The maximum size of the entries that the driver has been given to apply and hasn't applied yet."""
    tail_bytes_max: int = 16 << 20
    """The size limit of the in-memory log tail. Above it, durable and committed entries are evicted before they are
    applied, and are then read from disk."""
    snapshot_chunk_bytes: int = 256 << 10
    reads_pending_max: int = 10_000
    """The maximum number of pending ReadIndex requests. Further ones fail immediately."""

    @property
    def lease_ns(self) -> int:
        """The time for which no other leader can be elected, from the sending of a heartbeat that a quorum
        acknowledged.

        It is the minimum election timeout, shortened by the maximum clock drift.
        """
        return self.election_ns * (PPM - self.drift_ppm) // (PPM + self.drift_ppm)

    @property
    def patience_ns(self) -> int:
        """The maximum election timeout. After this long, a leader without a quorum steps down and a read fails."""
        return 2 * self.election_ns

    def validate(self) -> None:
        """Raises `RaftConfigInvalid` if a parameter is out of range or two are inconsistent."""
        positive = (
            "heartbeat_ns append_bytes_max inflight_messages_max inflight_bytes_max uncommitted_bytes_max "
            "apply_bytes_max tail_bytes_max snapshot_chunk_bytes snapshot_retry_ns reads_pending_max"
        )
        for name in positive.split():
            if getattr(self, name) <= 0:
                raise RaftConfigInvalid(f"{name} must be positive")
        if not 0 <= self.drift_ppm < PPM // 10:
            raise RaftConfigInvalid("drift_ppm must be between 0 and 100,000")
        if self.election_ns < 3 * self.heartbeat_ns:
            # One lost heartbeat must not start an election.
            raise RaftConfigInvalid("election_ns must be at least three times heartbeat_ns")
        if self.disk_stall_ns <= self.election_ns:
            raise RaftConfigInvalid("disk_stall_ns must be longer than election_ns")
