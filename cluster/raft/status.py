"""The read-only side of a core: its term, log and membership; for a leader also its lease and the members' progress."""

from collections.abc import Iterator, Mapping

from keycluster.cluster.raft.config import RaftConfig
from keycluster.cluster.raft.decisions import DecisionIndex
from keycluster.cluster.raft.handover import HandOver
from keycluster.cluster.raft.messages import Membership
from keycluster.cluster.raft.progress import ProgressView
from keycluster.cluster.raft.replication import Replication
from keycluster.cluster.raft.state import LEADER, RaftState, Role
from keycluster.cluster.types import Instant, LogIndex, NodeId, Term


class RaftStatus:
    """The read-only properties of `RaftCore`, which inherits them. Their values are valid until the next input."""

    def __init__(self, member: RaftState, replication: Replication, hand_over: HandOver) -> None:
        self._member = member
        self._replication = replication
        self._hand_over = hand_over

    @property
    def node(self) -> NodeId:
        return self._member.node

    @property
    def config(self) -> RaftConfig:
        return self._member.config

    @property
    def role(self) -> Role:
        return self._member.role

    @property
    def is_leader(self) -> bool:
        return self._member.role is LEADER

    @property
    def term(self) -> Term:
        return self._member.term

    @property
    def vote(self) -> NodeId | None:
        return self._member.vote

    @property
    def leader(self) -> NodeId | None:
        """The leader of this term, which may be this node; None if not known."""
        return self._member.leader

    @property
    def commit_index(self) -> LogIndex:
        return self._member.log.commit_index

    @property
    def applied_index(self) -> LogIndex:
        return self._member.log.applied_index

    @property
    def stable_index(self) -> LogIndex:
        """The index up to which this member's log is durable."""
        return self._member.log.stable_index

    @property
    def last_index(self) -> LogIndex:
        return self._member.log.last_index

    @property
    def last_term(self) -> Term:
        return self._member.log.last_term

    @property
    def membership(self) -> Membership:
        """The newest membership in the log. It is in force, committed or not."""
        return self._member.memberships.newest

    @property
    def membership_index(self) -> LogIndex:
        """The index of the entry that set `membership`."""
        return self._member.memberships.newest_index

    @property
    def committed_membership(self) -> Membership:
        return self._member.memberships.committed

    @property
    def version(self) -> int:
        """The region's version according to the newest VERSION entry in the log, committed or not."""
        return self._member.versions.newest

    @property
    def decisions(self) -> DecisionIndex:
        return self._member.decisions

    @property
    def has_earlier_terms(self) -> bool:
        """Whether this member has every committed entry of earlier terms, and knows that they are committed."""
        return self._member.caught_up_term == self._member.term

    @property
    def can_leave_joint(self) -> bool:
        """Whether this member leads, the joint membership is committed, and so is an entry of this term."""
        m = self._member
        return (
            m.role is LEADER
            and m.membership.is_joint
            and m.memberships.newest_index <= m.log.commit_index
            and self._replication.is_own_term_committed
        )

    @property
    def is_installing_snapshot(self) -> bool:
        return self._member.is_installing

    # Properties of a leader

    @property
    def own_term_committed(self) -> bool:
        """Whether this member leads and has committed an entry of its term. Before that, its commit index may be behind
        that of earlier leaders (6.4)."""
        return self.is_leader and self._replication.is_own_term_committed

    @property
    def term_start(self) -> LogIndex | None:
        """The index of this leader's first entry; None when not leading."""
        return self._replication.term_start if self.is_leader else None

    @property
    def last_term_leader(self) -> NodeId | None:
        """The leader of the last term in the log before this leader's own (L6); None when not leading."""
        return self._replication.last_term_leader if self.is_leader else None

    @property
    def quorum_lease_until(self) -> Instant | None:
        """The instant before which no other leader can exist, because a quorum acknowledged a heartbeat (L4).

        None when not leading, before the first acknowledgement by a quorum, and once TimeoutNow was sent (L8).
        """
        sent_at = self._replication.rounds.quorum_sent_at
        if not self.is_leader or self._hand_over.is_sent or sent_at is None:
            return None
        return Instant(sent_at + self._member.lease_ns)

    @property
    def is_handing_over(self) -> bool:
        """Whether proposals are rejected, because a transfer is in progress or TimeoutNow was sent in this term."""
        return self.is_leader and (self._hand_over.target is not None or self._hand_over.is_sent)

    @property
    def hand_over_sent(self) -> bool:
        """Whether TimeoutNow was sent in this term. This leader then neither serves nor grants leases any more (L8)."""
        return self.is_leader and self._hand_over.is_sent

    @property
    def progress(self) -> Mapping[NodeId, ProgressView]:
        """The progress of the other members, sorted by node; empty when not leading."""
        if not self.is_leader:
            return {}
        return {peer: progress.view() for peer, progress in self._replication.progress.items()}

    def matches(self) -> Iterator[tuple[NodeId, LogIndex]]:
        """Yields each other member with its match index. Yields nothing when not leading."""
        if self.is_leader:
            for peer, progress in self._replication.progress.items():
                yield peer, progress.match

    @property
    def uncommitted_bytes(self) -> int:
        return self._member.log.uncommitted_bytes

    @property
    def retain_above(self) -> LogIndex:
        """The highest index up to which the log should be compacted.

        Responsive members still need the entries above it, now or after the snapshot that is being sent to them.
        Without those entries they would need another snapshot.
        """
        m = self._member
        if m.role is not LEADER:
            return m.log.applied_index
        needed = [m.log.applied_index]
        for progress in self._replication.progress.values():
            if self._replication.is_alive(progress):
                needed.append(self._replication.needed_above(progress))
        return min(needed)
