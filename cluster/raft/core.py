"""The Raft algorithm of one member, without I/O.

Inputs are method calls: a tick, a message, proposals, a completed write or apply. Each carries the time, read after the
input arrived. Outputs are collected until `ready` returns them; `Ready` specifies how and in which order the driver
handles them. Nothing here waits, reads a clock or has randomness of its own, so equal inputs give equal outputs.

    state        term, vote, role, log, membership: the state that all parts share
    election     elections and votes                    follower_log  a follower's log
    replication  a leader's log, `rounds`, `progress`   handover      leadership transfer
    snapshot_sender, snapshot_receiver                  reads         ReadIndex
    status       read-only properties of a core         decisions     void commands

Sources: Ongaro, "Consensus: Bridging Theory and Practice" (the dissertation; numbers in comments are its sections), its
erratum on single-server changes (raft-dev, 2015), and design.md's rules L4, L7, L8.
"""

from collections import deque
from collections.abc import Iterable, Sequence

from keycluster.cluster import features
from keycluster.cluster.invariant import require
from keycluster.cluster.marks import Mark
from keycluster.cluster.raft.config import Jitter, RaftConfig
from keycluster.cluster.raft.decisions import encode_decision
from keycluster.cluster.raft.election import Election
from keycluster.cluster.raft.errors import HandingOver, MembershipRefused, NotLeader, ProposalsFull, TransferRefused
from keycluster.cluster.raft.follower_log import FollowerLog
from keycluster.cluster.raft.handover import HandOver
from keycluster.cluster.raft.log import LogReader
from keycluster.cluster.raft.membership import first_step, leave
from keycluster.cluster.raft.messages import (
    ENTRY_BYTES_OVERHEAD,
    AppendEntries,
    AppendReply,
    Entry,
    EntryKind,
    HardState,
    InstallSnapshot,
    Membership,
    Message,
    ReadIndexReply,
    ReadIndexRequest,
    SnapshotMeta,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
    encode_membership_entry,
    encode_version,
    entry_bytes,
)
from keycluster.cluster.raft.reads import LeaderRead
from keycluster.cluster.raft.ready import ReadFailed, ReadState, Ready
from keycluster.cluster.raft.replication import Replication
from keycluster.cluster.raft.snapshot_receiver import SnapshotReceiver
from keycluster.cluster.raft.state import CANDIDATE, LEADER, RaftState
from keycluster.cluster.raft.status import RaftStatus
from keycluster.cluster.types import Instant, LogIndex, NodeId

_OWN_REMOVAL = Mark("a leader commits its own removal")
_DISK_STALLED = Mark("a leader whose disk stalls gives leadership away")
_NOBODY_TOOK_OVER = Mark("a leader that handed over steps down, since nobody took over")
_DESERTED = Mark("a leader that no quorum follows steps down")


class RaftCore(RaftStatus):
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
        """`membership`, `last_leader` and `version` are the values at index `applied`. The core finds newer ones in the
        later entries.

        The log must reach `applied`. If a crash interrupted a snapshot's installation, the caller finishes that first.
        """
        member = RaftState(
            node=node,
            config=config,
            hard_state=hard_state,
            log=log,
            membership=membership,
            last_leader=last_leader,
            version=version,
            applied=applied,
            jitter=jitter,
            now=now,
        )
        replication = Replication(member)
        super().__init__(member, replication, HandOver(member, replication))
        self._election = Election(self._member)
        self._following = FollowerLog(self._member)
        self._receiver = SnapshotReceiver(self._member)
        self._leaders_due = now  # The leader's next deadline other than a heartbeat.
        self._handed_out = applied  # The last entry given to the driver to apply.
        self._applying: deque[tuple[LogIndex, int]] = deque()  # Batches being applied: last index, bytes.
        self._applying_bytes = 0

    # Inputs: time and messages

    def tick(self, now: Instant) -> None:
        """Runs the timers that are due. Call at `deadline`: an early call does nothing, and a late one is safe."""
        m = self._member
        m.now = now
        m.outbox.reads += m.forwarded.expired(now)
        if m.role is LEADER:
            self._tick_leader()
        else:
            self._election.tick()

    @property
    def deadline(self) -> Instant | None:
        """The time at which `tick` must next be called, or None if no timer is running.

        Each input may change it. It may lie in the past.
        """
        m = self._member
        if m.role is LEADER:
            heartbeat = self._replication.heartbeat_due
            return heartbeat if heartbeat < self._leaders_due else self._leaders_due
        election, reads = self._election.due, m.forwarded.deadline
        return election if reads is None or (election is not None and election < reads) else reads

    def _next_leaders_due(self) -> Instant:
        """Computes the leader's next deadline other than a heartbeat.

        Computing this once a tick is enough. None of these timeouts is shorter than the heartbeat interval
        (`RaftConfig.validate`), so one that starts between two ticks never expires before the next heartbeat.
        """
        m = self._member
        dues = [Instant(m.now + m.config.disk_stall_ns)]
        if (read := self._replication.reads.deadline) is not None:
            dues.append(read)
        if (hand_over := self._hand_over.due) is not None:
            dues.append(hand_over)
        if not m.is_only_voter:
            dues.append(Instant(self._quorum_since() + m.config.patience_ns + 1))
            if (oldest_write := m.outbox.oldest_write()) is not None and not self._hand_over.is_forced:
                dues.append(Instant(oldest_write + m.config.disk_stall_ns + 1))
        return min(dues)

    def _tick_leader(self) -> None:
        m = self._member
        self._fail_reads(self._replication.reads.expired(m.now))
        if m.is_stalled and not m.is_only_voter and not self._hand_over.is_forced:
            self._move_leadership_away()
        is_deserted = m.now - self._quorum_since() > m.config.patience_ns and not m.is_only_voter
        gives_up = self._hand_over.tick()
        if gives_up or is_deserted:
            (_NOBODY_TOOK_OVER if gives_up else _DESERTED).hit()
            self._step_down()
        if m.role is LEADER:
            self._replication.tick()
            self._leaders_due = self._next_leaders_due()

    def receive(self, sender: NodeId, message: Message, now: Instant) -> None:
        m = self._member
        m.now = now
        was_leading = m.role is LEADER
        if message.term == m.term or self._agree_on_term(sender, message):
            self._handle(sender, message)
        if was_leading and m.role is not LEADER:
            self._fail_reads(self._replication.reads.take_all())

    def _agree_on_term(self, sender: NodeId, message: Message) -> bool:
        """Checks a message from another term, and adopts a higher term (3.3). Returns whether to handle the message.

        Vote requests are always handled, because a voter doesn't adopt their term unconditionally. ReadIndex messages
        are always handled too, and never change the term.
        """
        m = self._member
        if isinstance(message, VoteRequest | ReadIndexRequest | ReadIndexReply):
            return True
        if isinstance(message, VoteReply) and message.pre and message.granted:
            return True  # A granted pre-vote carries the requested term, not the voter's.
        if message.term > m.term:
            m.follow(message.term, None)
            return True
        if isinstance(message, AppendEntries | InstallSnapshot):
            # Tell the leader of an older term about the newer one. Without this reply it would keep leading in its
            # term, and this member would ignore it indefinitely.
            m.outbox.send(sender, AppendReply(m.term, 0, LogIndex(0)))
        return False

    def _handle(self, sender: NodeId, message: Message) -> None:
        match message:
            case AppendEntries():
                self._following.on_append(sender, message)
            case AppendReply():
                self._on_append_reply(sender, message)
            case VoteRequest():
                self._election.on_request(sender, message, leads_surely=self._leads_surely())
            case VoteReply():
                self._election.on_reply(sender, message)
                self._lead_if_won()
            case TimeoutNow():
                self._election.on_timeout_now(sender, message)
            case InstallSnapshot():
                self._following.hear(sender)
                self._receiver.on_chunk(sender, message)
            case SnapshotReply():
                self._on_snapshot_reply(sender, message)
            case ReadIndexRequest():
                self._on_read_request(sender, message)
            case ReadIndexReply():
                self._on_read_reply(message)

    # Inputs: proposals

    def propose(self, payloads: Sequence[bytes], now: Instant) -> LogIndex:
        """Appends commands, all or none, in the current `term`. Returns the index of the first.

        Raises `NotLeader`, `HandingOver`, or `ProposalsFull` if they would exceed `uncommitted_bytes_max`. That limit
        doesn't apply while everything is committed: otherwise a batch larger than the limit could never be proposed.
        """
        m = self._member
        m.now = now
        self._require_leading()
        require(bool(payloads), "nothing proposed")
        size = sum(map(len, payloads)) + ENTRY_BYTES_OVERHEAD * len(payloads)
        if m.log.uncommitted_bytes and m.log.uncommitted_bytes + size > m.config.uncommitted_bytes_max:
            raise ProposalsFull(f"{m.log.uncommitted_bytes} bytes are not committed yet")
        return self._replication.append(EntryKind.COMMAND, list(payloads))

    def propose_membership(self, target: Membership, now: Instant, *, context: bytes = b"") -> LogIndex:
        """Starts a membership change and returns the index of its entry.

        If only learners change, that entry completes the change. Otherwise it starts a joint phase, which `leave_joint`
        ends. `context` is stored in the entry verbatim. Raises `NotLeader`, `HandingOver`, `MembershipRefused`.
        """
        self._member.now = now
        self._require_leading()
        step = first_step(self._member.membership, target)
        self._require_settled_membership()
        return self._append_membership(step, context)

    def leave_joint(self, now: Instant) -> LogIndex:
        """Ends the joint phase of a membership change.

        The core never does this by itself: the caller first waits until the members that leave hold no lease (L9).
        """
        self._member.now = now
        self._require_leading()
        if not self.can_leave_joint:
            raise MembershipRefused("there is no committed joint membership to leave")
        return self._append_membership(leave(self._member.membership), b"")

    def propose_version(self, version: int, now: Instant) -> LogIndex:
        """Appends an entry that raises the region's version; returns its index. Raises `NotLeader`, `HandingOver`."""
        self._member.now = now
        self._require_leading()
        require(version > self.version, f"version {version} after {self.version}")
        return self._replication.append(EntryKind.VERSION, [encode_version(version)])

    def propose_decision(self, command: LogIndex, now: Instant, *, is_void: bool) -> LogIndex:
        """Appends the decision on a committed command; returns its index. Raises `NotLeader`, `HandingOver`."""
        self._member.now = now
        self._require_leading()
        require(self.version >= features.VOID_COMMANDS.since, f"a decision in version {self.version}")
        return self._replication.append(EntryKind.DECISION, [encode_decision(command, is_void=is_void)])

    def _append_membership(self, membership: Membership, context: bytes) -> LogIndex:
        payload = encode_membership_entry(membership, context)
        index = self._replication.append(EntryKind.MEMBERSHIP, [payload])
        self._after_commit()
        return index

    def _require_leading(self) -> None:
        m = self._member
        if m.role is not LEADER:
            raise NotLeader(m.leader)
        if self.is_handing_over:
            raise HandingOver(f"to {self._hand_over.target}")

    def _require_settled_membership(self) -> None:
        m = self._member
        if not self._replication.is_own_term_committed:
            # The erratum: without this, changes by two successive leaders could each get a quorum that doesn't overlap
            # the other's.
            raise MembershipRefused("no entry of this leader's term is committed yet")
        if m.memberships.newest_index > m.log.commit_index:
            raise MembershipRefused("a change is in flight")

    def transfer_leadership(self, target: NodeId, now: Instant) -> None:
        """Starts a leadership transfer to a voter (3.10). Raises `NotLeader`, `HandingOver`, `TransferRefused`.

        Proposals are rejected meanwhile. If the target hasn't caught up within E, the transfer fails and proposals are
        accepted again. Once TimeoutNow is sent, this leader accepts none for the rest of its term.
        """
        m = self._member
        m.now = now
        if m.role is not LEADER:
            raise NotLeader(m.leader)
        if self._hand_over.is_sent:
            raise HandingOver(f"to {self._hand_over.target}")
        if target == m.node or target not in m.membership.voters:
            raise TransferRefused(f"{target} is not another voter")
        self._hand_over.begin(target, forced=self._hand_over.is_forced)

    def read_index(self, request: int, now: Instant) -> None:
        """Requests the index that a state must have applied to serve a linearizable read (6.4).

        A result, success or failure, always appears in `Ready.reads`. `request` identifies it there and must be unique
        to each read.
        """
        m = self._member
        m.now = now
        if m.role is LEADER:
            self._read_as_leader(None, request)
        elif m.leader is None or m.forwarded.is_full:
            m.outbox.reads.append(ReadFailed(request))
        else:
            m.outbox.send(m.leader, ReadIndexRequest(m.term, m.forwarded.add(request, now)))

    # Inputs: completions from the driver

    def persisted(self, ticket: int, now: Instant) -> None:
        """Reports that the write `ticket` and all earlier writes are durable."""
        m = self._member
        m.now = now
        m.outbox.persisted(ticket)
        m.log.persisted(ticket)
        if m.role is LEADER:
            if self._replication.persisted():
                self._after_commit()
        elif m.role is CANDIDATE:
            self._election.count_own_vote()
            self._lead_if_won()
        else:
            self._following.acknowledge()

    def applied_to(self, index: LogIndex, now: Instant) -> None:
        """Reports that all entries up to `index` are applied."""
        m = self._member
        m.now = now
        m.log.applied_to(index)
        while self._applying and self._applying[0][0] <= index:
            self._applying_bytes -= self._applying.popleft()[1]

    def offer_snapshot(self, peer: NodeId, meta: SnapshotMeta, *, size: int, now: Instant) -> None:
        """Responds to `Ready.snapshots_wanted`: the driver has a snapshot of `size` bytes for this peer.

        The snapshot must stay readable until the peer has installed it or needs another one, or until leadership ends.
        The offer is ignored if the peer no longer needs a snapshot, or if the log no longer has the entry after it.
        """
        m = self._member
        m.now = now
        progress = self._replication.progress.get(peer)
        if m.role is LEADER and progress is not None:
            self._replication.snapshots.offer(progress, meta, size=size)

    def snapshot_chunk_read(self, peer: NodeId, meta: SnapshotMeta, *, offset: int, data: bytes, now: Instant) -> None:
        """Completes one of `Ready.snapshot_reads` with the bytes that were read."""
        m = self._member
        m.now = now
        if m.role is LEADER:
            self._replication.snapshots.chunk_read(peer, meta, offset=offset, data=data)

    def snapshot_read_failed(self, peer: NodeId, now: Instant) -> None:
        """Fails one of `Ready.snapshot_reads`, because the snapshot is no longer readable.

        The core asks for another snapshot after `snapshot_retry_ns`.
        """
        self._member.now = now
        if self._member.role is LEADER:
            self._replication.snapshots.read_failed(peer)

    def snapshot_chunk_stored(self, meta: SnapshotMeta, *, offset_next: int, now: Instant) -> None:
        """Completes `Ready.snapshot_chunk`: the snapshot is stored up to `offset_next`."""
        self._member.now = now
        self._receiver.chunk_stored(meta, offset_next=offset_next)

    def snapshot_installed(self, meta: SnapshotMeta, now: Instant, *, version: int) -> None:
        """Completes `Ready.snapshot_install`: state and log now start at the snapshot, at region version `version`."""
        m = self._member
        m.now = now
        self._receiver.installed(meta, version)
        self._handed_out = max(self._handed_out, m.log.applied_index)
        while self._applying and self._applying[0][0] <= m.log.applied_index:
            self._applying_bytes -= self._applying.popleft()[1]

    def snapshot_refused(self, meta: SnapshotMeta, now: Instant) -> None:
        """Fails `Ready.snapshot_install`: the snapshot failed verification, and nothing has changed."""
        self._member.now = now
        self._receiver.refused(meta)

    # Output

    def ready(self) -> Ready:
        """Returns and clears the pending work for the driver (see `Ready`). Call after every input, or after a few."""
        m = self._member
        if m.role is LEADER:
            self._replication.flush()
            if self._replication.reads.round_wanted:
                self._answer_reads()
        return m.outbox.drain(m.outbox.take_persist(m.log, m.now), self._take_committed())

    def _take_committed(self) -> list[Entry]:
        """The next entries to apply: committed, durable here, and within `apply_bytes_max`."""
        m = self._member
        if self._handed_out >= m.log.commit_index or m.is_installing:
            return []
        end = min(m.log.commit_index, m.log.stable_index)
        if m.versions.newest >= features.VOID_COMMANDS.since:  # A later entry may make any of these void.
            end = m.decisions.applicable(min(end, m.caught_up_index), commit=m.log.commit_index)
        if self._handed_out >= end:
            return []
        room = m.config.apply_bytes_max - self._applying_bytes
        if room <= 0:
            return []
        entries = m.log.entries(LogIndex(self._handed_out + 1), LogIndex(end + 1), room)
        self._handed_out = entries[-1].index
        size = sum(map(entry_bytes, entries))
        self._applying.append((self._handed_out, size))
        self._applying_bytes += size
        return entries

    # Leading

    def _lead_if_won(self) -> None:
        if self._election.is_won:
            self._hand_over.reset()
            self._replication.begin()

    def _step_down(self) -> None:
        m = self._member
        m.follow(m.term, None)
        self._fail_reads(self._replication.reads.take_all())

    def _after_commit(self) -> None:
        """Steps down once this leader's own removal is committed (4.2.2).

        The best successor is told to campaign immediately, so that the region needn't wait for an election timeout.
        """
        if self._member.role is LEADER and self._replication.is_removed:
            _OWN_REMOVAL.hit()
            successor = self._replication.best_successor()
            if successor is not None:
                self._replication.flush()  # Send the commit index to the successor first.
                self._hand_over.send_last(successor.peer)
            self._step_down()

    def _move_leadership_away(self) -> None:
        """Hands over, or steps down, because this leader's disk is stalled.

        Heartbeats need no disk, so without this the member would stay leader and commit little or nothing.
        """
        _DISK_STALLED.hit()
        successor = self._replication.best_successor()
        if successor is None:
            self._step_down()
        else:
            self._hand_over.begin(successor.peer, forced=True)

    def _quorum_since(self) -> Instant:
        """Returns the send time of the newest heartbeat that a quorum has acknowledged.

        Until there is one, this is the time of the election.
        """
        sent_at = self._replication.rounds.quorum_sent_at
        return self._replication.began_at if sent_at is None else sent_at

    def _leads_surely(self) -> bool:
        """Whether this member is the leader and a quorum has heard from it within the minimum election timeout."""
        m = self._member
        return m.role is LEADER and m.now - self._quorum_since() < m.config.election_ns

    def _on_append_reply(self, sender: NodeId, message: AppendReply) -> None:
        if self._member.role is LEADER:
            has_committed = self._replication.on_append_reply(sender, message)
            self._hand_over.step()
            if has_committed:
                self._after_commit()

    def _on_snapshot_reply(self, sender: NodeId, message: SnapshotReply) -> None:
        progress = self._replication.progress.get(sender)
        if (
            self._member.role is LEADER
            and progress is not None
            and self._replication.on_snapshot_reply(progress, message)
        ):
            self._after_commit()

    # Reads

    def _on_read_request(self, sender: NodeId, message: ReadIndexRequest) -> None:
        m = self._member
        if m.role is LEADER:
            self._read_as_leader(sender, message.read)
        else:
            m.outbox.send(sender, ReadIndexReply(m.term, message.read, None))

    def _read_as_leader(self, asker: NodeId | None, number: int) -> None:
        m = self._member
        replication = self._replication
        if replication.reads.is_full:
            self._fail_reads([LeaderRead(asker, number, m.now, LogIndex(0), 0)])
        elif replication.is_own_term_committed:
            next_round = replication.rounds.newest + 1
            replication.reads.add(asker, number, m.now, index=m.log.commit_index, next_round=next_round)
        else:
            replication.reads.add_early(asker, number, m.now)

    def _on_read_reply(self, message: ReadIndexReply) -> None:
        answer = self._member.forwarded.answer(message.read, message.index)
        if answer is not None:
            self._member.outbox.reads.append(answer)

    def _answer_reads(self) -> None:
        m = self._member
        for read in self._replication.reads.confirmed(self._replication.rounds.quorum_round):
            if read.asker is None:
                m.outbox.reads.append(ReadState(read.number, read.index))
            else:
                m.outbox.send(read.asker, ReadIndexReply(m.term, read.number, read.index))

    def _fail_reads(self, reads: Iterable[LeaderRead]) -> None:
        m = self._member
        for read in reads:
            if read.asker is None:
                m.outbox.reads.append(ReadFailed(read.number))
            else:
                m.outbox.send(read.asker, ReadIndexReply(m.term, read.number, None))
