"""A leader's knowledge of each other member's log, and flow control towards that member.

PROBE       the leader doesn't know yet where the logs meet: it sends one append at a time
REPLICATE   it does: it sends appends without waiting for replies, within a window of messages and bytes
SNAPSHOT    the entries that the member needs are compacted: it gets a snapshot instead
"""

from collections import deque
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from keycluster.cluster.raft.config import RaftConfig
from keycluster.cluster.types import Instant, LogIndex, NodeId

NOTHING: Final = LogIndex(0)


class ProgressState(StrEnum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


PROBE: Final = ProgressState.PROBE  # Constants, because looking up an enum's member is slow.
REPLICATE: Final = ProgressState.REPLICATE
SNAPSHOT: Final = ProgressState.SNAPSHOT


@dataclass(frozen=True, slots=True)
class ProgressView:
    """A copy of a `Progress` for callers outside the core."""

    state: ProgressState
    match: LogIndex
    next: LogIndex
    inflight_messages: int
    inflight_bytes: int
    heard_at: Instant | None


@dataclass(slots=True)
class Progress:
    peer: NodeId
    next: LogIndex  # The first entry to send. Always above `match`.
    match: LogIndex = NOTHING  # Durable at the peer, and equal to the leader's log. Never falls within a term.
    state: ProgressState = PROBE
    heard_at: Instant | None = None  # The time of its last reply in this term.
    commit_sent: LogIndex = NOTHING  # The last commit index sent to it, capped at the entries sent.
    probe_sent: bool = False  # In PROBE: send nothing more before the reply or the next heartbeat.
    inflight_bytes: int = 0
    _inflight: deque[tuple[LogIndex, int]] = field(default_factory=deque)  # Last index and size of each append.

    def become_probe(self, next_index: LogIndex) -> None:
        self._become(PROBE)
        self.next = LogIndex(max(next_index, self.match + 1))

    def become_replicate(self) -> None:
        self._become(REPLICATE)
        self.next = LogIndex(self.match + 1)

    def become_snapshot(self) -> None:
        self._become(SNAPSHOT)

    def _become(self, state: ProgressState) -> None:
        self.state = state
        self.probe_sent = False
        self._inflight.clear()
        self.inflight_bytes = 0

    def matched(self, index: LogIndex) -> bool:
        """Records that the peer acknowledged all entries up to `index`. Returns whether `match` rose."""
        if index <= self.match:
            return False
        self.match = index
        self.next = LogIndex(max(self.next, index + 1))
        while self._inflight and self._inflight[0][0] <= index:
            self.inflight_bytes -= self._inflight.popleft()[1]
        return True

    def sent(self, last: LogIndex, size: int) -> None:
        """Records that an append with entries up to `last` was sent."""
        if self.state is REPLICATE:
            self.next = LogIndex(last + 1)
            self._inflight.append((last, size))
            self.inflight_bytes += size
        else:
            self.probe_sent = True

    @property
    def inflight_messages(self) -> int:
        return len(self._inflight)

    def may_send(self, config: RaftConfig) -> bool:
        if self.state is REPLICATE:
            return (
                len(self._inflight) < config.inflight_messages_max and self.inflight_bytes < config.inflight_bytes_max
            )
        return self.state is PROBE and not self.probe_sent

    def view(self) -> ProgressView:
        return ProgressView(
            self.state, self.match, self.next, self.inflight_messages, self.inflight_bytes, self.heard_at
        )
