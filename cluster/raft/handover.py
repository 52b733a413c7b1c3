"""Leadership transfer (dissertation 3.10, rule L8).

    idle --begin--> waiting until the target has the whole log --TimeoutNow--> sent --> a newer term, or step down

Before TimeoutNow is sent, a transfer can fail and the leader carries on, unless the transfer was forced. Afterwards
it can't: voters may elect the target although they heard from the leader a moment ago, so the leader's quorum lease no
longer holds. It accepts no proposals for the rest of its term, and steps down if no new leader appears within E.
"""

from keycluster.cluster.raft.messages import TimeoutNow
from keycluster.cluster.raft.replication import Replication
from keycluster.cluster.raft.state import RaftState
from keycluster.cluster.types import Instant, NodeId


class HandOver:
    def __init__(self, member: RaftState, replication: Replication) -> None:
        self._member = member
        self._replication = replication
        self.target: NodeId | None = None
        self.is_sent = False  # Whether TimeoutNow was sent in this term.
        self.is_forced = False  # This leader must step down even if the transfer fails.
        self._deadline = Instant(0)
        self._repeat_at = Instant(0)

    def reset(self) -> None:
        """Clears the transfer's state. Call when this member becomes leader."""
        self.target = None
        self.is_sent = self.is_forced = False

    def begin(self, target: NodeId, *, forced: bool) -> None:
        m = self._member
        self.target = target
        self.is_forced = forced
        self._deadline = Instant(m.now + m.config.election_ns)
        self.step()

    def step(self) -> None:
        """Sends TimeoutNow if the target has the whole log by now."""
        if self.target is None or self.is_sent:
            return
        progress = self._replication.progress.get(self.target)
        if progress is not None and progress.match == self._member.log.last_index:
            self._deadline = Instant(self._member.now + self._member.config.election_ns)
            self._send(self.target)

    def send_last(self, target: NodeId) -> None:
        """Sends TimeoutNow to the successor of a leader that is about to step down in any case.

        The successor then needn't wait for its election timeout.
        """
        self._send(target)

    def _send(self, target: NodeId) -> None:
        m = self._member
        self.is_sent = True
        self._repeat_at = Instant(m.now + m.config.heartbeat_ns)
        m.outbox.send(target, TimeoutNow(m.term))

    @property
    def due(self) -> Instant | None:
        """The transfer's next deadline, or None if no transfer is in progress."""
        if self.target is None:
            return None
        return min(self._deadline, self._repeat_at) if self.is_sent else self._deadline

    def tick(self) -> bool:
        """Repeats TimeoutNow, or gives up at the deadline. Returns whether the leader must step down."""
        now = self._member.now
        if self.target is None:
            return False
        if now >= self._deadline:
            if self.is_sent or self.is_forced:
                return True
            self.target = None
        elif self.is_sent and now >= self._repeat_at:
            self._send(self.target)
        return False
