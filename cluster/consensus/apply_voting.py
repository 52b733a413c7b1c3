"""The members' vote on a command that failed in `apply`, or whose type is quarantined (decisions/void-commands.md).

Votes aren't stored. A member repeats its vote until the log has a decision, and after a restart it tries the command
again. So a new leader needs nothing from the previous one.
"""

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.consensus.peer_messages import ApplyVote
from keycluster.cluster.leases.leader import Dispute
from keycluster.cluster.leases.successor import voters_heard_lately
from keycluster.cluster.raft.core import RaftCore
from keycluster.cluster.types import MILLISECOND, SECOND, Instant, LogIndex, NodeId

REPEAT_NS: Final = 50 * MILLISECOND
"""The minimum interval between repetitions of a vote. The leader's heartbeats trigger them."""
VOTE_LIFETIME_NS: Final = 1 * SECOND
"""A vote expires, because its member may have restarted with another release."""
SPLIT_WAIT_NS: Final = 2 * SECOND
"""The time for which a split vote on a quarantined command waits for the remaining responsive voters."""
DISPUTE_NS: Final = 500 * MILLISECOND
"""The time after which the members that have applied a disputed command stop serving. Most disputes end sooner."""

AppliedAt = Callable[[NodeId], LogIndex]
"""Returns the applied index that another member has reported to this leader."""


class ApplyVoting:
    """Holds this member's vote and, on the leader, counts all members' votes."""

    def __init__(self, core: RaftCore, now: Instant) -> None:
        self._core = core
        self.own: ApplyVote | None = None
        """This member's vote, while its `apply` is paused."""
        self._cast_at = self._send_at = now
        self._received: dict[NodeId, tuple[ApplyVote, Instant]] = {}
        self._dispute: tuple[LogIndex, Instant] | None = None  # A disputed command, and when that was noticed.

    @property
    def is_active(self) -> bool:
        """Whether any command is being voted on, or has a decision that isn't settled yet."""
        return self.own is not None or bool(self._received or self._core.decisions.by_command)

    def cast(self, index: LogIndex, now: Instant, *, failed: bool, is_quarantined: bool) -> None:
        self.own = ApplyVote(self._core.term, index, failed, is_quarantined)
        self._cast_at = self._send_at = now

    def take(self, sender: NodeId, vote: ApplyVote, now: Instant) -> None:
        if self._core.is_leader and self._core.membership.is_voter(sender):
            self._received[sender] = vote, now

    def expire(self, now: Instant) -> None:
        """Drops stale votes, and this member's own once a committed decision or a snapshot lets it continue."""
        core = self._core
        self._received = {
            voter: (vote, at)
            for voter, (vote, at) in self._received.items()
            if vote.term == core.term and now - at < VOTE_LIFETIME_NS
        }
        if self.own is not None and (
            self.own.index <= core.applied_index or self.own.index in core.decisions.committed(core.commit_index)
        ):
            self.own = None

    def paused_ns(self, now: Instant) -> int:
        return 0 if self.own is None else now - self._cast_at

    def message(self, now: Instant) -> tuple[NodeId, ApplyVote] | None:
        """Returns the leader and the vote that this follower has to send now, if any.

        It first needs all decisions of earlier terms. The leader may have forgotten those, and would decide again.
        """
        core = self._core
        if self.own is None or core.leader is None or now < self._send_at or not core.has_earlier_terms:
            return None
        self._send_at = Instant(now + REPEAT_NS)
        return core.leader, replace(self.own, term=core.term)

    def decide(self, applied_at: AppliedAt, settled: LogIndex, now: Instant) -> None:
        """On the leader, appends a decision for each command that has enough votes."""
        core = self._core
        if not core.own_term_committed or core.is_handing_over:
            return
        votes = self._votes(applied_at)
        for index in sorted({vote.index for vote in votes.values()}):
            if settled < index <= core.commit_index and index not in core.decisions.by_command:
                is_void = self._count({voter: vote for voter, vote in votes.items() if vote.index == index}, now)
                if is_void is not None:
                    core.propose_decision(index, now, is_void=is_void)

    def _votes(self, applied_at: AppliedAt) -> dict[NodeId, ApplyVote]:
        votes = {voter: vote for voter, (vote, _) in self._received.items() if applied_at(voter) < vote.index}
        if self.own is not None:
            votes[self._core.node] = self.own
        return votes

    def _count(self, votes: dict[NodeId, ApplyVote], now: Instant) -> bool | None:
        """Returns whether the votes make their command void, or None if they decide nothing yet."""
        core, has_quorum = self._core, self._core.membership.has_quorum
        if has_quorum([voter for voter, vote in votes.items() if vote.failed]):
            return True
        if has_quorum([voter for voter, vote in votes.items() if not vote.failed]):
            return False
        if core.node not in votes or not has_quorum([voter for voter, vote in votes.items() if vote.is_quarantined]):
            return None
        # Nobody has applied a quarantined command, so voiding it stops no member.
        have_all_voted = all(voter in votes for voter in voters_heard_lately(core, now))
        return True if have_all_voted or self.paused_ns(now) >= SPLIT_WAIT_NS else None

    def dispute(self, applied_at: AppliedAt, now: Instant) -> Dispute | None:
        """On the leader, returns the first command of this term that a voter fails at and no majority has applied.

        An earlier term's command may have been acknowledged, so only members that have applied it can serve.
        """
        core = self._core
        votes = self._votes(applied_at)
        final = max(self.majority_applied(applied_at), core.term_start or core.last_index)
        failed = {
            voter: vote.index
            for voter, vote in votes.items()
            if vote.failed and vote.index > final and vote.index not in core.decisions.by_command
        }
        if not failed:
            return None
        index = min(failed.values())
        if self._dispute is None or self._dispute[0] != index:
            self._dispute = index, now
        return Dispute(index, frozenset(failed), is_lasting=now - self._dispute[1] >= DISPUTE_NS)

    def majority_applied(self, applied_at: AppliedAt) -> LogIndex:
        """On the leader, returns the highest index that a majority has applied, with all its voiding decisions.

        Returns 0 until that reaches this term: before, there may be decisions that this leader doesn't know.
        """
        core = self._core
        applied: dict[NodeId, int] = {voter: applied_at(voter) for voter in core.membership.all_voters}
        applied[core.node] = core.applied_index
        return self.final(LogIndex(core.membership.quorum_value(applied)))

    def final(self, index: LogIndex) -> LogIndex:
        """On the leader, lowers `index` to one at which all members that reach it have the same state."""
        index, start = self._core.decisions.unambiguous(index), self._core.term_start
        return index if start is not None and index >= start else LogIndex(0)

    def is_outvoted(self, final: LogIndex) -> bool:
        """Whether this member waits in vain for a decision, because a majority has applied the log up to `final`."""
        core, own = self._core, self.own
        # A quarantined command always gets a decision, which may arrive after the news that it was applied.
        if own is None or own.is_quarantined or own.index in core.decisions.by_command:
            return False
        return own.index <= final <= core.commit_index
