"""Linearizable reads without a log entry (dissertation 6.4, "ReadIndex").

The leader records its commit index when the read arrives. It responds once a quorum has acknowledged a heartbeat round
that was *sent after that*: then no newer leader can have committed anything before the read. It must first have
committed an entry of its own term, because until then its commit index may be behind. A follower forwards its reads to
the leader.

Every read gets a result, even if only a failure: immediately when leadership changes, otherwise within
`RaftConfig.patience_ns`. The numbers of forwarded reads are never reused. They start at a random value, so that after a
restart the reply to an earlier read isn't mistaken for the reply to a new one.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from keycluster.cluster.raft.config import Jitter, RaftConfig
from keycluster.cluster.raft.ready import ReadAnswer, ReadFailed, ReadState
from keycluster.cluster.types import Instant, LogIndex, NodeId

READ_NUMBER_BITS: Final = 56


@dataclass(frozen=True, slots=True)
class LeaderRead:
    """A read that the leader has to confirm, for itself or for a follower."""

    asker: NodeId | None  # The follower that asked; None for the leader's own read.
    number: int  # The follower's number for the read, or the caller's `request`.
    deadline: Instant
    index: LogIndex  # The commit index when the read arrived.
    round: int  # The first heartbeat round sent after that.


class ForwardedReads:
    """The reads that this follower has forwarded to the leader and that await a reply."""

    def __init__(self, config: RaftConfig, jitter: Jitter) -> None:
        self._config = config
        self._next = jitter.getrandbits(READ_NUMBER_BITS)
        self._asked: dict[int, tuple[int, Instant]] = {}  # In order of deadline.

    @property
    def is_full(self) -> bool:
        return len(self._asked) >= self._config.reads_pending_max

    @property
    def deadline(self) -> Instant | None:
        """The earliest deadline; None if no read waits."""
        return next(iter(self._asked.values()))[1] if self._asked else None

    def add(self, request: int, now: Instant) -> int:
        """Records a read and returns the number to send to the leader."""
        self._next += 1
        self._asked[self._next] = (request, Instant(now + self._config.patience_ns))
        return self._next

    def answer(self, number: int, index: LogIndex | None) -> ReadAnswer | None:
        """Converts the leader's reply to the read's result. Returns None if the read is unknown or already finished."""
        asked = self._asked.pop(number, None)
        if asked is None:
            return None
        return ReadFailed(asked[0]) if index is None else ReadState(asked[0], index)

    def expired(self, now: Instant) -> list[ReadAnswer]:
        """Removes the reads that have timed out, and returns a failure for each."""
        late = [number for number, (_, deadline) in self._asked.items() if deadline <= now] if self._asked else []
        return [ReadFailed(self._asked.pop(number)[0]) for number in late]

    def fail_all(self) -> list[ReadAnswer]:
        asked, self._asked = self._asked, {}
        return [ReadFailed(request) for request, _ in asked.values()]


class LeaderReads:
    """Reads that this leader has to confirm."""

    def __init__(self, config: RaftConfig) -> None:
        self._config = config
        # The index and round of early reads aren't known yet.
        self._early: deque[LeaderRead] = deque()  # Reads that arrived before an entry of this term was committed.
        self._waiting: deque[LeaderRead] = deque()  # Reads waiting for a quorum to echo their round, in round order.

    @property
    def is_full(self) -> bool:
        return len(self._early) + len(self._waiting) >= self._config.reads_pending_max

    @property
    def round_wanted(self) -> int:
        """The number of the newest heartbeat broadcast that a pending read needs acknowledged; 0 if no read waits."""
        return self._waiting[-1].round if self._waiting else 0

    @property
    def deadline(self) -> Instant | None:
        """The earliest deadline; None if no read waits."""
        if not self._early and not self._waiting:
            return None
        return min(reads[0].deadline for reads in (self._early, self._waiting) if reads)

    def add_early(self, asker: NodeId | None, number: int, now: Instant) -> None:
        self._early.append(LeaderRead(asker, number, Instant(now + self._config.patience_ns), LogIndex(0), 0))

    def add(self, asker: NodeId | None, number: int, now: Instant, *, index: LogIndex, next_round: int) -> None:
        deadline = Instant(now + self._config.patience_ns)
        self._waiting.append(LeaderRead(asker, number, deadline, index, next_round))

    def own_term_committed(self, *, index: LogIndex, next_round: int) -> None:
        """Starts confirming the reads that arrived before this leader had committed an entry of its term.

        They get the read index `index`, and wait until a quorum acknowledges heartbeat number `next_round`.
        """
        while self._early:
            read = self._early.popleft()
            self._waiting.append(LeaderRead(read.asker, read.number, read.deadline, index, next_round))

    def confirmed(self, quorum_round: int) -> list[LeaderRead]:
        return _take_while(self._waiting, lambda read: read.round <= quorum_round)

    def expired(self, now: Instant) -> list[LeaderRead]:
        late = _take_while(self._early, lambda read: read.deadline <= now)
        return late + _take_while(self._waiting, lambda read: read.deadline <= now)

    def take_all(self) -> list[LeaderRead]:
        reads = [*self._early, *self._waiting]
        self._early.clear()
        self._waiting.clear()
        return reads


def _take_while(reads: deque[LeaderRead], condition: Callable[[LeaderRead], bool]) -> list[LeaderRead]:
    taken = []
    while reads and condition(reads[0]):
        taken.append(reads.popleft())
    return taken
