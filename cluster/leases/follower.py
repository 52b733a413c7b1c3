"""The follower's side of the lease protocol: lease requests (L1) and applied-index reports (L5).

A follower requests a lease from a new leader immediately, and then every L/4. It sends a report whenever its applied
index rises. A report may be lost, so it is repeated until the leader says that the index is settled.
"""

from collections.abc import Callable

from keycluster.cluster.leases.holder import LeaseHolder
from keycluster.cluster.leases.messages import AppliedReport, LeaseAsk
from keycluster.cluster.raft.core import RaftCore
from keycluster.cluster.types import Instant, LogIndex, NodeId, Term, WallTime


class FollowerLeases:
    """Decides when this member sends lease requests and reports to its leader. It lives as long as the process."""

    def __init__(
        self,
        core: RaftCore,
        holder: LeaseHolder,
        *,
        nonces: Callable[[], bytes],
        own_wall: Callable[[Instant], WallTime | None],
        renew_ns: int,
        report_ns: int,
        now: Instant,
    ) -> None:
        self._core = core
        self._node = core.node
        self._holder = holder
        self._nonces = nonces
        self._own_wall = own_wall
        self._renew_ns = renew_ns
        self._report_ns = report_ns
        self._asked: NodeId | None = None  # The leader that got the last lease request; its term is `_asked_term`.
        self._asked_term = Term(0)
        self._asked_at = now
        self._reported = LogIndex(0)  # The applied index last reported to that leader.
        self._reported_at = now

    def reset(self) -> None:
        """Call when this member becomes leader, so that it requests a lease as soon as it is a follower again."""
        self._asked = None

    def message(
        self, *, applied: LogIndex, settled: LogIndex, now: Instant
    ) -> tuple[NodeId, LeaseAsk | AppliedReport] | None:
        """Returns the recipient and the message to send now, or None if none is due.

        A lease request also carries the applied index. So a separate report is sent only if the index has risen since
        the last message, or if after `report_ns` the leader still hasn't confirmed that all serving members have
        applied it.
        """
        leader = self._core.leader
        if leader is None or leader == self._node:
            return None
        has_asked = self._asked == leader and self._asked_term == self._core.term
        if not has_asked or now - self._asked_at >= self._renew_ns:
            return self._ask(leader, applied, now)
        is_overdue = settled < applied and now - self._reported_at >= self._report_ns
        if applied <= self._reported and not is_overdue:
            return None
        self._reported, self._reported_at = applied, now
        return leader, AppliedReport(self._core.term, applied, settled)

    def _ask(self, leader: NodeId, applied: LogIndex, now: Instant) -> tuple[NodeId, LeaseAsk] | None:
        """Builds a lease request and records `now`, read before sending, as the start of the lease (L1)."""
        wall = self._own_wall(now)
        if wall is None:
            return None  # No input has supplied this node's wall clock yet.
        nonce, term = self._nonces(), self._core.term
        self._holder.asks(nonce, leader=leader, term=term, now=now)
        self._asked, self._asked_term, self._asked_at = leader, term, now
        self._reported, self._reported_at = applied, now
        return leader, LeaseAsk(term, nonce, applied, wall)

    def due(self, *, applied: LogIndex, settled: LogIndex) -> Instant | None:
        """Returns the time at which the next message is due, barring other input, or None if no leader is known."""
        if self._core.leader is None:
            return None
        due = self._asked_at + self._renew_ns
        if settled < applied and self._reported_at + self._report_ns < due:
            due = self._reported_at + self._report_ns
        return Instant(due)
