"""The state that all parts of the core share: term, vote, role, log and membership.

Rule L7 is enforced here: *stickiness* depends on the time since this member last heard from a leader, and survives
changes of term. Construction counts as hearing from a leader, because before the restart this member may have
acknowledged one.
"""

from enum import StrEnum
from typing import Final

from keycluster.cluster.invariant import require
from keycluster.cluster.raft.config import Jitter, RaftConfig
from keycluster.cluster.raft.decisions import DecisionIndex
from keycluster.cluster.raft.log import LogReader, RaftLog
from keycluster.cluster.raft.messages import (
    COMMAND,
    Entry,
    EntryKind,
    HardState,
    Membership,
    decode_membership_entry,
    decode_version,
)
from keycluster.cluster.raft.outbox import Outbox
from keycluster.cluster.raft.reads import ForwardedReads
from keycluster.cluster.raft.value_history import ValueHistory
from keycluster.cluster.types import Instant, LogIndex, NodeId, Term


class Role(StrEnum):
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


FOLLOWER: Final = Role.FOLLOWER  # Looking up an enum member takes 0.1 µs, and each message needs many lookups.
PRE_CANDIDATE: Final = Role.PRE_CANDIDATE
CANDIDATE: Final = Role.CANDIDATE
LEADER: Final = Role.LEADER


class RaftState:
    def __init__(
        self,
        *,
        node: NodeId,
        config: RaftConfig,
        hard_state: HardState,
        log: LogReader,
        membership: Membership,
        last_leader: NodeId | None,
        version: int,
        applied: LogIndex,
        jitter: Jitter,
        now: Instant,
    ) -> None:
        config.validate()
        if membership.voters:  # A new member has no voters until the log or a snapshot brings a membership.
            membership.validate()
        self.node = node
        self.config = config
        self.lease_ns = config.lease_ns  # Computed once, because it is read after each input.
        self.outbox = Outbox()
        self.now = now  # The time that came with the newest input.

        self.term = hard_state.term
        self.vote = hard_state.vote
        self.role: Role = FOLLOWER
        self.leader: NodeId | None = None
        self.heard_at = now
        self.heard_term = hard_state.term  # The term of the leader last heard; after a restart, the highest possible.
        self.is_installing = False  # A snapshot is being installed: the log must not change.

        self.log = RaftLog(log, applied=applied, tail_bytes_max=config.tail_bytes_max)
        require(self.log.last_term <= self.term, f"the log ends in term {self.log.last_term}, term is {self.term}")
        self.memberships = ValueHistory(applied, membership)
        self.leaders = ValueHistory(applied, last_leader)
        self.versions = ValueHistory(applied, version)
        self.decisions = DecisionIndex()
        # The newest commit index that a leader reached in its own term and that this log contains. Unlike the commit
        # index of a member that is catching up, it is behind no decision that was committed at that time.
        self.caught_up_index = LogIndex(0)
        self.caught_up_term = Term(0)
        for entry in self.log.unapplied():
            self._follow_trails(entry)

        self.forwarded = ForwardedReads(config, jitter)
        self._jitter = jitter
        self.election_due = now
        self._election_timeout_ns = 0
        self.draw_election_timeout()

    # Membership

    @property
    def membership(self) -> Membership:
        return self.memberships.newest

    @property
    def is_voter(self) -> bool:
        return self.membership.is_voter(self.node)

    @property
    def may_be_needed_as_leader(self) -> bool:
        """Whether this member is a voter, or was one and its removal isn't committed yet (4.2.2).

        It may be the only member that has the entry with its removal. Then the others may still need its vote and can't
        get it, since their logs are shorter: only this member can win. In that election it doesn't count its own vote.
        """
        return any(membership.is_voter(self.node) for membership in self.memberships.standing)

    @property
    def is_only_voter(self) -> bool:
        """Whether no other member can lead, so that this one needn't wait for a leader.

        That holds only once the membership is committed. Until then a leader that removed itself may still lead, and
        for its quorum it needs nothing but this member's replies.
        """
        membership = self.memberships.newest
        return (
            len(membership.voters) == 1
            and membership.all_voters == (self.node,)
            and self.memberships.newest_index <= self.log.commit_index
        )

    # Term and role

    def follow(self, term: Term, leader: NodeId | None) -> None:
        """Becomes a follower, in this term or a newer one. `leader` is None if the term's leader isn't known yet."""
        require(term >= self.term, f"term would go back from {self.term} to {term}")
        if term > self.term:
            self._enter(term, vote=None)
        if self.role is not FOLLOWER:
            self.role = FOLLOWER
            self.draw_election_timeout()
        self._set_leader(leader)

    def become_pre_candidate(self) -> None:
        self.role = PRE_CANDIDATE
        self._set_leader(None)
        self.draw_election_timeout()

    def become_candidate(self) -> None:
        self._enter(Term(self.term + 1), vote=self.node)
        self.role = CANDIDATE
        self._set_leader(None)
        self.draw_election_timeout()

    def become_leader(self) -> None:
        self.role = LEADER
        self._set_leader(self.node)
        self.heard_term = self.term  # So that it may vote for the successor in a leadership transfer (L8).

    def vote_for(self, candidate: NodeId) -> None:
        require(self.vote in (None, candidate), f"second vote in term {self.term}")
        if self.vote is None:
            self.vote = candidate
            self.outbox.change_hard_state(HardState(self.term, candidate))
        self.draw_election_timeout()

    def _enter(self, term: Term, *, vote: NodeId | None) -> None:
        self.term, self.vote = term, vote
        self.leader = None
        self.outbox.reads += self.forwarded.fail_all()
        self.outbox.change_hard_state(HardState(term, vote))

    def _set_leader(self, leader: NodeId | None) -> None:
        if leader != self.leader:
            self.leader = leader
            self.outbox.reads += self.forwarded.fail_all()

    # Time

    def draw_election_timeout(self) -> None:
        """Starts a new random election timeout."""
        shortest = self.config.election_ns
        self._election_timeout_ns = shortest + int(self._jitter.random() * shortest)
        self.election_due = Instant(self.now + self._election_timeout_ns)

    def hear_leader(self) -> None:
        self.heard_at = self.now
        self.heard_term = self.term
        self.election_due = Instant(self.now + self._election_timeout_ns)

    @property
    def is_sticky(self) -> bool:
        """Whether this non-leader heard from a leader within the minimum election timeout (L7).

        If so, it helps no candidate to replace that leader.
        """
        return self.now - self.heard_at < self.config.election_ns and not self.is_only_voter

    @property
    def is_stalled(self) -> bool:
        """Whether a write has been outstanding for longer than `disk_stall_ns`."""
        oldest = self.outbox.oldest_write()
        return oldest is not None and self.now - oldest > self.config.disk_stall_ns

    # Log

    def append(self, entries: list[Entry]) -> None:
        self.log.append(entries)
        for entry in entries:
            if entry.kind is not COMMAND:
                self._follow_trails(entry)

    def truncate(self, first: LogIndex) -> None:
        self.log.truncate(first)
        self.memberships.truncate(first)
        self.leaders.truncate(first)
        self.versions.truncate(first)
        self.decisions.truncate(first)

    def commit_to(self, index: LogIndex) -> None:
        if index <= self.log.commit_index:
            return
        self.log.commit_to(index)
        self.memberships.commit_to(self.log.commit_index)
        self.leaders.commit_to(self.log.commit_index)
        self.versions.commit_to(self.log.commit_index)

    def note_leaders_commit(self, index: LogIndex) -> None:
        """Takes the current leader's commit index, after `commit_to`."""
        if self.caught_up_index < index <= self.log.commit_index and self.log.term(index) == self.term:
            self.caught_up_index, self.caught_up_term = index, self.term

    def _follow_trails(self, entry: Entry) -> None:
        if entry.kind is EntryKind.MEMBERSHIP:
            self.memberships.append(entry.index, decode_membership_entry(entry.payload).membership)
        elif entry.kind is EntryKind.LEADER:
            self.leaders.append(entry.index, NodeId(entry.payload.decode()))
        elif entry.kind is EntryKind.VERSION:
            self.versions.append(entry.index, decode_version(entry.payload))
        elif entry.kind is EntryKind.DECISION:
            self.decisions.append(entry)
