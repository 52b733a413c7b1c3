"""The leader's side of replication: sends entries to the other members, tracks their progress, and commits.

Dissertation 3.5, 3.6.2 and 10.2. Appends are pipelined: in REPLICATE the next one is sent before the last is
acknowledged. New entries are sent by `flush`, once per `ready()`, rather than by the input that appends them, so that
several proposals are batched into one message. Heartbeats are sent immediately.

The leader sends entries before they are durable on its own disk, and counts itself only once they are (10.2.1).
"""

from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.marks import Mark
from keycluster.cluster.raft.messages import AppendEntries, AppendReply, Entry, EntryKind, SnapshotReply, entry_bytes
from keycluster.cluster.raft.progress import PROBE, REPLICATE, SNAPSHOT, Progress
from keycluster.cluster.raft.reads import LeaderReads
from keycluster.cluster.raft.rounds import Rounds
from keycluster.cluster.raft.snapshot_sender import SnapshotSender
from keycluster.cluster.raft.state import RaftState
from keycluster.cluster.types import Instant, LogIndex, NodeId, Term

_COMPACTED = Mark("a member needs entries that are compacted")
_BACKS_OFF = Mark("a leader goes back to where two logs meet")


class Replication:
    """The leader's replication state, valid while this member leads. `begin` resets it for a new leadership."""

    def __init__(self, member: RaftState) -> None:
        self._member = member
        self.progress: dict[NodeId, Progress] = {}  # All other members, sorted.
        self.rounds = Rounds(member.node)
        self.reads = LeaderReads(member.config)
        self.snapshots = SnapshotSender(member)
        self.term_start = LogIndex(0)  # The first entry of this leader's term.
        self.last_term_leader: NodeId | None = None
        self.began_at = member.now
        self.heartbeat_due = member.now
        self._has_news = False  # Whether there may be something to send since the last flush.

    def begin(self) -> None:
        m = self._member
        self.last_term_leader = m.leaders.newest
        self.term_start = LogIndex(m.log.last_index + 1)
        self.began_at = m.now
        self.progress = {}
        self.rounds.reset()
        self.snapshots.reset()
        m.become_leader()
        self._follow_membership(self.term_start)
        self.append(EntryKind.LEADER, [m.node.encode()])
        self.begin_round(probes_again=True)

    # Entries

    def append(self, kind: EntryKind, payloads: list[bytes]) -> LogIndex:
        """Appends entries to the leader's log. Returns the first one's index."""
        m = self._member
        first = LogIndex(m.log.last_index + 1)
        m.append([Entry(m.term, LogIndex(first + place), kind, payload) for place, payload in enumerate(payloads)])
        self._has_news = True
        if kind is EntryKind.MEMBERSHIP:
            self._follow_membership(first)
            self.rounds.recount(m.membership)
            self.advance_commit()
        return first

    def _follow_membership(self, first: LogIndex) -> None:
        """Adopts the log's newest membership, which is in force as soon as it is appended (4.1).

        Replication to new members begins with a probe at `first`.
        """
        m = self._member
        members = [peer for peer in m.membership.members if peer != m.node]
        for peer in self.progress.keys() - set(members):
            self.snapshots.forget(peer)
        self.progress = {peer: self.progress.get(peer) or Progress(peer, first) for peer in members}

    def advance_commit(self) -> bool:
        """Commits the entries that are durable at a quorum. Returns whether the commit index rose.

        Entries of earlier terms are committed only together with one of this term (3.6.2). Call this when entries above
        the commit index become durable, at another member or here, and when the membership has changed.
        """
        m = self._member
        matches: dict[NodeId, int] = {peer: progress.match for peer, progress in self.progress.items()}
        matches[m.node] = m.log.stable_index
        index = LogIndex(m.membership.quorum_value(matches))
        if index <= m.log.commit_index or index < self.term_start:
            return False
        was_own_term_committed = self.is_own_term_committed
        m.commit_to(index)
        m.note_leaders_commit(index)
        self._has_news = True
        if not was_own_term_committed:
            self.reads.own_term_committed(index=index, next_round=self.rounds.newest + 1)
        return True

    @property
    def is_own_term_committed(self) -> bool:
        return self._member.log.commit_index >= self.term_start

    @property
    def is_removed(self) -> bool:
        """Whether a membership in which this leader has no vote is committed, so that it must step down (4.2.2)."""
        m = self._member
        return not m.is_voter and m.memberships.newest_index <= m.log.commit_index

    # Time

    def tick(self) -> None:
        if self._member.now >= self.heartbeat_due:
            self.begin_round(probes_again=True)

    def begin_round(self, *, probes_again: bool) -> None:
        """Sends a newly numbered heartbeat to all members. A reply that echoes the number proves that it arrived.

        Regular heartbeats set `probes_again`, which repeats probes that may be lost. Heartbeats that confirm reads
        don't.
        """
        m = self._member
        if probes_again:  # Rounds for reads don't postpone the next heartbeat, because reads may come all the time.
            self.heartbeat_due = Instant(m.now + m.config.heartbeat_ns)
        self.rounds.begin(m.membership, m.now)
        for progress in self.progress.values():
            self._beat(progress, probes_again=probes_again)

    def _beat(self, progress: Progress, *, probes_again: bool) -> None:
        if progress.state is REPLICATE:
            self._send(progress, with_entries=False)
        elif progress.state is PROBE and probes_again:
            # An unresponsive member gets no entries: reading them from the log each time would be wasted.
            self._send(progress, with_entries=self.is_alive(progress))
        else:
            self._beat_without_log(progress)
        if progress.state is SNAPSHOT:
            self.snapshots.poll(progress)

    def _beat_without_log(self, progress: Progress) -> None:
        """Sends a heartbeat that matches every log."""
        m = self._member
        nothing = LogIndex(0)
        m.outbox.send(progress.peer, AppendEntries(m.term, self.rounds.newest, nothing, Term(0), nothing))

    def is_alive(self, progress: Progress) -> bool:
        """Whether the member has replied within `patience_ns`. A new leader assumes it of every member."""
        m = self._member
        heard_at = self.began_at if progress.heard_at is None else progress.heard_at
        return m.now - heard_at <= m.config.patience_ns

    # Sending

    def flush(self) -> None:
        """Sends each member its missing entries, within its flow-control window, and a heartbeat if reads need one."""
        if self.reads.round_wanted > self.rounds.newest:
            self.begin_round(probes_again=False)
        if not self._has_news:
            return
        self._has_news = False
        for progress in self.progress.values():
            self._catch_up(progress)

    def _catch_up(self, progress: Progress) -> None:
        m = self._member
        while progress.next <= m.log.last_index and progress.may_send(m.config):
            if not self._send(progress, with_entries=True):
                break
        news = min(m.log.commit_index, LogIndex(progress.next - 1))  # The member can commit only entries it was sent.
        if progress.state is REPLICATE and progress.commit_sent < news:
            self._send(progress, with_entries=False)
        elif progress.state is SNAPSHOT:
            self.snapshots.poll(progress)

    def _send(self, progress: Progress, *, with_entries: bool) -> bool:
        """Sends one append. Returns False if the entries it needs are compacted: the member then needs a snapshot."""
        m = self._member
        prev = LogIndex(progress.next - 1)
        prev_term = m.log.term(prev)
        entries: list[Entry] = []
        if with_entries and prev_term is not None:
            entries = m.log.entries(progress.next, LogIndex(m.log.last_index + 1), m.config.append_bytes_max)
        if prev_term is None or (with_entries and not entries and prev < m.log.last_index):
            _COMPACTED.hit()
            progress.become_snapshot()
            self._beat_without_log(progress)
            return False
        commit = m.log.commit_index
        append = AppendEntries(m.term, self.rounds.newest, prev, prev_term, commit, tuple(entries))
        m.outbox.send(progress.peer, append)
        progress.commit_sent = min(commit, LogIndex(prev + len(entries)))
        if entries:
            progress.sent(entries[-1].index, sum(map(entry_bytes, entries)))
        elif progress.state is PROBE:
            progress.probe_sent = True
        return True

    # Replies

    def on_append_reply(self, sender: NodeId, message: AppendReply) -> bool:
        """Updates the sender's progress from its reply. Returns whether the commit index rose."""
        m = self._member
        progress = self.progress.get(sender)
        if progress is None:
            return False
        if message.match > m.log.last_index:
            raise InvariantBroken(f"{sender} acknowledges {message.match}, beyond our log's end, {m.log.last_index}")
        progress.heard_at = m.now
        self.rounds.echoed(sender, message.round, m.membership)
        if message.rejected is not None:
            self._on_rejected(progress, message, message.rejected)
            has_committed = False
        else:
            has_committed = self._on_matched(progress, message.match)
        # Most replies leave nothing to send: the member has been sent the whole log already.
        self._has_news = self._has_news or progress.state is not REPLICATE or progress.next <= m.log.last_index
        return has_committed

    def _on_matched(self, progress: Progress, match: LogIndex) -> bool:
        is_news = progress.matched(match)
        if progress.state is PROBE and match >= progress.next - 1:
            progress.become_replicate()
            self._has_news = True  # A probe may not have carried the current commit index.
        elif progress.state is SNAPSHOT and progress.match + 1 >= self._member.log.first_index:
            # The member has received the compacted entries in another way, and no longer needs a snapshot.
            self.snapshots.forget(progress.peer)
            progress.become_probe(LogIndex(progress.match + 1))
        return is_news and match > self._member.log.commit_index and self.advance_commit()

    def _on_rejected(self, progress: Progress, message: AppendReply, rejected: LogIndex) -> None:
        """Backs off to where the logs may match. This takes at most one step per term in which they differ."""
        if progress.state is SNAPSHOT or rejected <= progress.match:
            return  # A stale reply.
        if progress.state is PROBE and rejected != progress.next - 1:
            return
        _BACKS_OFF.hit()
        meet, _ = self._member.log.last_with_term_up_to(message.hint_index, message.hint_term)
        progress.become_probe(min(rejected, LogIndex(meet + 1)))

    def on_snapshot_reply(self, progress: Progress, message: SnapshotReply) -> bool:
        """Advances a snapshot transfer after the member's reply. Returns whether the commit index rose."""
        progress.heard_at = self._member.now
        self._has_news = True
        self.snapshots.on_reply(progress, message)
        return self.advance_commit()

    def persisted(self) -> bool:
        """Call when more of the leader's own log is durable. Returns whether the commit index rose."""
        log = self._member.log
        return log.stable_index > log.commit_index and self.advance_commit()

    def needed_above(self, progress: Progress) -> LogIndex:
        """Returns the index above which the member needs entries: its match index, or that of its snapshot."""
        if progress.state is not SNAPSHOT:
            return progress.match
        index = self.snapshots.index_for(progress.peer)
        return self._member.log.applied_index if index is None else index

    def best_successor(self) -> Progress | None:
        """Returns the best target for a leadership transfer: the responsive voter with the longest log, or None."""
        m = self._member
        fit = [p for p in self.progress.values() if p.peer in m.membership.voters and self.is_alive(p)]
        heard = [p for p in fit if p.heard_at is not None]
        return max(heard, key=lambda p: (p.match, p.peer), default=None)
