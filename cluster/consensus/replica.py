"""One member of a region: the Raft core with leases, acknowledgements, cluster time and rollback detection.

A replica does no I/O and reads no clock. Every input carries `now`, the node's monotonic clock read *after* the input
arrived. Inputs for which the node's own time of day matters also carry `wall`. After an input the driver calls
`ready()` and does the work that it returns; `next_wakeup` gives the deadline for the next `tick`. The lease rules (L1
to L10) are explained in `leases/__init__.py` and design.md.

To serve a data plane request: receive it, read the clock, check `may_serve(now)`, then read the state through one
snapshot opened after that check. The response may be sent later.

To acknowledge a write: wait until its entry is applied here and `acknowledges(index, now)` is true. A response that was
derived from the state, without a log entry of its own, also needs `may_serve`.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from keycluster.cluster import features
from keycluster.cluster.cluster_time import ClockReading, ClockVerdict, ClusterClock, NoClusterTime
from keycluster.cluster.consensus.acknowledgements import Acknowledgements
from keycluster.cluster.consensus.apply_voting import ApplyVoting
from keycluster.cluster.consensus.divergence import DivergenceCheck
from keycluster.cluster.consensus.history import HistoryCheck, HistoryReport
from keycluster.cluster.consensus.peer_messages import ApplyVote, DigestQuery, DigestReply, ReplicaMessage
from keycluster.cluster.consensus.replica_config import ReplicaConfig, ReplicaConfigInvalid
from keycluster.cluster.consensus.replica_ready import NOTHING_TO_DO, ReplicaPersist, ReplicaReady
from keycluster.cluster.consensus.witness import Acknowledged, RolledBack
from keycluster.cluster.leases import LeaseHolder
from keycluster.cluster.leases.follower import FollowerLeases
from keycluster.cluster.leases.leader import LeaderLeases
from keycluster.cluster.leases.messages import (
    AppliedReport,
    LeaseAnswer,
    LeaseAsk,
    Rollback,
    SettledNotice,
    Witness,
)
from keycluster.cluster.marks import Mark
from keycluster.cluster.raft.core import RaftCore
from keycluster.cluster.raft.errors import NotLeader
from keycluster.cluster.raft.messages import Membership, SnapshotMeta
from keycluster.cluster.raft.ready import NOTHING, Persist
from keycluster.cluster.schema.region.terms import TermRecord
from keycluster.cluster.store.errors import REBUILD_HINT
from keycluster.cluster.types import MILLISECOND, ClusterTime, Instant, LogIndex, NodeId, RunningTime, Term, WallTime

__all__ = [
    "NOTHING_TO_DO",
    "NO_STAMP",
    "Replica",
    "ReplicaConfig",
    "ReplicaConfigInvalid",
    "ReplicaPersist",
    "ReplicaReady",
    "Stamp",
    "StateDiverged",
]

_LATE_ANSWER = Mark("an answer for a lease comes late, or again, and brings none")
_NOTICED = Mark("a rolled-back disk is noticed")
_NOTICE_AGAIN = Mark("a notice of what is settled is repeated")

_NOT_RAFTS: Final = frozenset(
    {LeaseAsk, LeaseAnswer, AppliedReport, SettledNotice, Witness, ApplyVote, DigestQuery, DigestReply}
)
"""The message types that aren't for the Raft core. They are looked up by type, because `isinstance` is slow for msgspec
structs and most messages are Raft's."""

Stamp = Callable[[bytes, ClusterTime, int], bytes]
"""A function that timestamps a command: (command, cluster time, running time in ns) -> log payload."""

TIME_KEPT_NS: Final = 20 * MILLISECOND
"""The cache lifetime of a computed cluster time. Servers need it for each request, but only to check limits of minutes.
Computing a new median each time would be a tenth of the work of a signed Encrypt."""

CLOCK_CHECKED_NS: Final = 100 * MILLISECOND
"""The minimum interval between comparisons of this node's clock with the region's, except at ticks. Comparing at each
message would be a third of the message's work."""

NO_STAMP: Final = ClusterTime(0)  # Before the first stamped command.


class StateDiverged(Exception):
    """This node's applied state differs from the region's (`divergence.py`). It stops and must be rebuilt."""


class Replica:
    def __init__(
        self,
        *,
        core: RaftCore,
        config: ReplicaConfig,
        nonces: Callable[[], bytes],
        stamp: Stamp,
        digest_at: Callable[[LogIndex], bytes | None],
        witness: Mapping[NodeId, Acknowledged],
        applied: LogIndex,
        digest: bytes,
        time_floor: ClusterTime,
        running_floor: int,
        now: Instant,
        was_skipped: Callable[[LogIndex], bool] = lambda _: False,
        rollback: Callable[[], Rollback | None] = lambda: None,
        term_record: Callable[[Term], TermRecord | None] = lambda _: None,
    ) -> None:
        """Resumes from the stores' content, but without any lease held before the restart.

        `nonces` returns 16 fresh random bytes at each call. `digest_at` returns the applied state's digest at a recent
        index, or None if it isn't known. `witness` is the table from the log store. `applied` and `digest` describe the
        applied state; `time_floor` and `running_floor` are its newest timestamp. `was_skipped` returns whether that
        state has skipped a void command whose decision it hasn't reached yet. `rollback` returns the latest rollback
        that it has recorded, and `term_record` its record of a term.
        """
        config.validate()
        self._core = core
        self._node = core.node
        self._config = config
        self._stamp = stamp
        self._digest_at = digest_at
        self._rollback = rollback
        self._applied = applied
        self._digest = digest
        self._holder = LeaseHolder(lease_ns=config.lease_ns, drift_ppm=core.config.drift_ppm)
        self._leadership: LeaderLeases | None = None
        self._clock = ClusterClock(node=core.node, floor=time_floor, running_floor=running_floor)
        self._followership = FollowerLeases(
            core,
            self._holder,
            nonces=nonces,
            own_wall=self._clock.own_wall,
            renew_ns=config.renew_ns,
            report_ns=config.report_ns,
            now=now,
        )
        self._clock_verdict = ClockVerdict.GOOD
        self._clock_checked_at = Instant(now - CLOCK_CHECKED_NS)
        self._acknowledgements = Acknowledgements(core, witness)
        self.voting = ApplyVoting(core, now)
        self._was_skipped = was_skipped
        self.is_withheld = False
        """Keeps this member from serving although it has a lease, while the whole region may have lost writes."""
        self.has_old_state = False
        """Keeps this member from serving and proposing until its state is in a version that this release serves."""
        self._includes_void = False  # Whether the state includes a command that may be about to become void.
        self._time: ClusterTime | None = None
        self._time_looked_at = Instant(now - TIME_KEPT_NS)
        self._settled = LogIndex(0)
        self._settled_told = LogIndex(0)  # On the leader: the newest settled index sent to the members.
        self.divergence = DivergenceCheck(core, digest_at, rollback)
        self._history = HistoryCheck(core, term_record, rollback)
        self._outbox: list[tuple[NodeId, ReplicaMessage]] = []
        self._stopped: Exception | None = None
        self._follow_core(now)

    # Inputs

    def tick(self, now: Instant, wall: WallTime) -> None:
        """Runs the timers that are due. Call no later than `next_wakeup`."""
        self._observe_own_clock(wall, now)
        self._core.tick(now)
        self._after_input(now)

    def receive(self, sender: NodeId, message: ReplicaMessage, now: Instant, wall: WallTime) -> None:
        """Handles a message from `sender`, the link's authenticated peer. Raises `StateDiverged`."""
        self._glance_at_own_clock(wall, now)
        if type(message) in _NOT_RAFTS:
            self._take(sender, message, now)
        else:
            self._core.receive(sender, message, now)  # type: ignore[arg-type]  # All others are Raft's.
        self._after_input(now)

    def propose(self, commands: Sequence[bytes], now: Instant, wall: WallTime) -> LogIndex:
        """Timestamps the commands and appends them to the log. Returns the index of the first.

        Raises `NotLeader`, `ProposalsFull` and `HandingOver` as the core does, and `NoClusterTime` if there are no
        recent clock readings from a majority.
        """
        self._glance_at_own_clock(wall, now)
        if self._leadership is None:
            raise NotLeader(self._core.leader)
        time = self._clock.stamp(self._core.membership, now)
        if time is None:
            raise NoClusterTime("no recent clock readings from a majority of the voters")
        running_ns = self._clock.running_ns(now)
        first = self._core.propose([self._stamp(command, time, running_ns) for command in commands], now)
        self._after_input(now)
        return first

    def persisted(self, ticket: int, now: Instant) -> None:
        """Reports that the write `ticket` and all earlier ones are durable, including their witness tables."""
        self._core.persisted(ticket, now)
        self._after_input(now)

    def applied(
        self,
        index: LogIndex,
        now: Instant,
        *,
        digest: bytes,
        time_floor: ClusterTime = NO_STAMP,
        running_floor: int = 0,
    ) -> None:
        """Reports that all entries up to `index` are applied and visible, and caches are invalidated (L5).

        `time_floor` and `running_floor` are the newest timestamp among the applied entries. Raises `StateDiverged`.
        """
        self._core.applied_to(index, now)
        self._state_reached(index, digest, now)
        self._clock.stamp_applied(time_floor, running_floor, now)
        self._after_input(now)

    def vote(self, index: LogIndex, now: Instant, *, failed: bool, is_quarantined: bool) -> None:
        """Reports that `apply` has paused before the command at `index`.

        It continues once `voting.own` is None. If `is_outvoted` becomes true instead, the node must stop.
        """
        self.voting.cast(index, now, failed=failed, is_quarantined=is_quarantined)
        self._after_input(now)

    def propose_membership(self, target: Membership, now: Instant, *, context: bytes = b"") -> None:
        """Begins a membership change. Entries that remove members follow once their leases have expired (L9).

        The change is complete when an entry with `target` itself, not a joint one, is applied. It may be lost if this
        member loses leadership. Raises `NotLeader`, `MembershipRefused`, `HandingOver`.
        """
        if self._leadership is None:
            raise NotLeader(self._core.leader)
        self._leadership.propose_membership(target, now, context=context)
        self._after_input(now)

    def propose_version(self, version: int, now: Instant) -> None:
        """Proposes a higher region version. The entry may be lost if this member loses leadership.

        Raises `NotLeader`, `HandingOver`.
        """
        self._core.propose_version(version, now)
        self._after_input(now)

    def transfer_leadership(self, target: NodeId, now: Instant) -> None:
        """Transfers leadership once `target` has caught up. Raises as `RaftCore.transfer_leadership` does.

        This leader stops serving and granting leases before it sends TimeoutNow (L8).
        """
        self._core.transfer_leadership(target, now)
        self._after_input(now)

    def read_index(self, request: int, now: Instant) -> None:
        self._core.read_index(request, now)
        self._after_input(now)

    def learn_known_of_me(self, term: Term, index: LogIndex) -> None:
        """Checks a peer's record of this node's last acknowledgement, sent first on a new link. Raises `RolledBack`."""
        try:
            self._acknowledgements.check_own((term, index))
        except RolledBack as rolled_back:
            _NOTICED.hit()
            self._stop(rolled_back)

    def learn_history(self, member: NodeId, report: HistoryReport) -> None:
        """Takes a member's report, sent first on a new link. Raises `RolledBack`, now or once this member leads."""
        self._history.reports[member] = report
        self._check_history()

    # Inputs about snapshots: as for `RaftCore`

    def offer_snapshot(self, peer: NodeId, meta: SnapshotMeta, *, size: int, now: Instant) -> None:
        self._core.offer_snapshot(peer, meta, size=size, now=now)
        self._after_input(now)

    def snapshot_chunk_read(self, peer: NodeId, meta: SnapshotMeta, *, offset: int, data: bytes, now: Instant) -> None:
        self._core.snapshot_chunk_read(peer, meta, offset=offset, data=data, now=now)
        self._after_input(now)

    def snapshot_read_failed(self, peer: NodeId, now: Instant) -> None:
        self._core.snapshot_read_failed(peer, now)
        self._after_input(now)

    def snapshot_chunk_stored(self, meta: SnapshotMeta, *, offset_next: int, now: Instant) -> None:
        self._core.snapshot_chunk_stored(meta, offset_next=offset_next, now=now)
        self._after_input(now)

    def snapshot_installed(
        self,
        meta: SnapshotMeta,
        now: Instant,
        *,
        digest: bytes,
        time_floor: ClusterTime,
        running_floor: int,
        version: int,
    ) -> None:
        """The snapshot's state is installed and visible to every reader, and caches are cleared. Raises
        `StateDiverged`."""
        self._core.snapshot_installed(meta, now, version=version)
        self._state_reached(meta.index, digest, now)
        self._clock.stamp_applied(time_floor, running_floor, now)
        self._after_input(now)

    def snapshot_refused(self, meta: SnapshotMeta, now: Instant) -> None:
        self._core.snapshot_refused(meta, now)
        self._after_input(now)

    # Output

    def ready(self) -> ReplicaReady:
        """Returns and clears the pending work: everything that has to be written, sent and applied now.

        If `RolledBack` or `StateDiverged` has stopped this node, raises it again: the node must neither vote nor serve.
        """
        if self._stopped is not None:
            raise self._stopped
        raft = self._core.ready()
        settled = self._settled_messages() if self._leadership is not None else []
        if raft is NOTHING and not self._outbox and not settled:
            return NOTHING_TO_DO
        messages = [*raft.messages, *self._acknowledgements.go_out(raft.messages), *self._outbox, *settled]
        self._outbox = []
        return ReplicaReady(
            persist=self._with_witness(raft.persist) if raft.persist is not None else None,
            messages=messages,
            committed=raft.committed,
            reads=raft.reads,
            snapshots_wanted=raft.snapshots_wanted,
            snapshot_reads=raft.snapshot_reads,
            snapshot_chunk=raft.snapshot_chunk,
            snapshot_install=raft.snapshot_install,
        )

    # Queries

    @property
    def core(self) -> RaftCore:
        """The Raft core, to read its state: role, term, leader, membership, progress. Inputs go through the replica."""
        return self._core

    def may_serve(self, now: Instant) -> bool:
        """Whether this node may serve a request (L3, L4).

        Read `now` after the request arrived, call this, and only then read the state. A clock value from before a pause
        can only show that a lease has expired.
        """
        if self._stopped is not None or self._includes_void or self._clock_verdict is ClockVerdict.REFUSES:
            return False
        if self.divergence.is_suspect or self.is_withheld or self.has_old_state:
            return False
        if self._leadership is not None:
            return self._leadership.may_serve(self._applied, now)
        return self._holder.may_serve(now)

    @property
    def serve_until(self) -> Instant | None:
        """The expiry, possibly past, of this node's lease or of a leader's quorum lease. For status output."""
        return self._core.quorum_lease_until if self._leadership is not None else self._holder.serve_until

    @property
    def applied_index(self) -> LogIndex:
        return self._applied

    @property
    def settled_index(self) -> LogIndex:
        """The index that every member that may serve has applied, as far as this node knows (L10). Never falls."""
        return self._settled

    @property
    def is_outvoted(self) -> bool:
        """Whether a majority has applied the command before which this member has paused."""
        final = self._settled
        if self._leadership is not None:
            final = max(final, self.voting.majority_applied(self._leadership.book.applied_at))
        return self.voting.is_outvoted(final)

    def acknowledges(self, index: LogIndex, now: Instant) -> bool:
        """Whether this node, as leader, may acknowledge a result that depends on the log up to `index` (L5)."""
        if self._leadership is None or self._stopped is not None:
            return False
        self._settle(now)
        return self._settled >= index

    def cluster_time(self, now: Instant) -> ClusterTime | None:
        """Returns cluster time, cached for `TIME_KEPT_NS`, or None without recent clocks from a majority.

        Commands are timestamped with a fresh value, not with this one.
        """
        # None isn't cached: an actor that asks at start-up would make the node refuse requests after it knows the time.
        if self._time is None or not 0 <= now - self._time_looked_at < TIME_KEPT_NS:
            self._time = self._clock.time(self._core.membership, now)
            self._time_looked_at = now
        return self._time

    def median_clock(self, now: Instant) -> WallTime | None:
        return self._clock.median(self._core.membership, now)

    def majority_bound(self, now: Instant) -> WallTime | None:
        return self._clock.majority_bound(self._core.membership, now)

    @property
    def running_time(self) -> RunningTime:
        """The region's total time under a leader, as of the newest applied entry. It timestamps requests."""
        return self._clock.stamped

    @property
    def clock_verdict(self) -> ClockVerdict:
        """The result of the last comparison of this node's clock with the region's. The caller reports changes."""
        return self._clock_verdict

    def clock_offset_ns(self, now: Instant) -> int | None:
        """Returns this node's clock minus the region's median, or None if that is unknown."""
        return self._clock.offset_ns(self._core.membership, now)

    def holders(self, now: Instant) -> list[NodeId]:
        """Returns the members that this leader counts as lease holders, for status output. Empty when not leading."""
        return self._leadership.book.holders(now) if self._leadership is not None else []

    @property
    def membership_change_waits(self) -> bool:
        """Whether this leader is holding back a membership change's first entry until leases expire."""
        return self._leadership is not None and self._leadership.change_waits

    def known_of(self, peer: NodeId) -> Acknowledged | None:
        """Returns the peer's last known acknowledgement, which is the first thing sent to it on a new link."""
        return self._acknowledgements.known_of(peer)

    def next_wakeup(self, now: Instant) -> Instant:
        """Returns the deadline for the next `tick`. Each input may change it. Earlier calls are harmless."""
        wakeup = Instant(now + self._config.tick_ns)
        due = self._core.deadline
        if due is not None and due < wakeup:
            wakeup = due
        if self._leadership is not None:
            due = self._leadership.due(self._applied, now)
        else:
            due = self._followership.due(applied=self._applied, settled=self._settled)
        if due is not None and due < wakeup:
            wakeup = due
        return wakeup if wakeup > now else now

    # After every input

    def _after_input(self, now: Instant) -> None:
        self._follow_core(now)
        if self.divergence.dispute is not None:
            self._outbox += self.divergence.step(now)
        if self.divergence.stop_reason is not None:
            self._stop_diverged(self.divergence.stop_reason)
        is_voting = self.voting.is_active
        if is_voting or self._includes_void:
            self._step_voting(now)
        if self._leadership is None:
            message = self._followership.message(applied=self._applied, settled=self._settled, now=now)
            if message is not None:
                self._outbox.append(message)
            return
        if self._history.reports:
            self._check_history()
        commit = self._core.commit_index
        if is_voting:
            # Members that have paused can't reach the commit index. These two also cover all acknowledged writes.
            commit = max(self._settled, self._core.term_start or commit)
        for member, ask in self._leadership.granted(now, commit=commit):
            self._outbox.append((member, self._answer(ask, commit, now)))
        self._leadership.keep_up(self._applied, now)
        self._settle(now)

    def _step_voting(self, now: Instant) -> None:
        """Sends or counts votes, and checks the applied state against the log's decisions."""
        core = self._core
        self.voting.expire(now)
        self._includes_void = False
        if (leadership := self._leadership) is not None:
            self.voting.decide(leadership.book.applied_at, self._settled, now)
            leadership.dispute = self.voting.dispute(leadership.book.applied_at, now)
            self._includes_void = leadership.dispute is not None and leadership.dispute.bars(self._applied)
        elif (vote := self.voting.message(now)) is not None:
            self._outbox.append(vote)
        core.decisions.forget(min(self._applied, self._settled))
        for command, is_void, at in core.decisions.by_command.values():
            if is_void and command <= self._applied < at and not self._was_skipped(command):
                self._includes_void = True
                if at <= core.commit_index:
                    self._stop_diverged(f"it has applied entry {command}, which is void")

    def _follow_core(self, now: Instant) -> None:
        """Creates `LeaderLeases` when the Raft core has become leader, and discards it when the core steps down."""
        core = self._core
        self._clock.is_correctable = core.version >= features.TIME_CORRECTION.since
        leads = core.is_leader
        if self._leadership is not None and not (leads and self._leadership.term == core.term):
            self._leadership = None
            self._clock.follow(now)
        if leads and self._leadership is None:
            self._become_leader(now)

    def _check_history(self) -> None:
        if self._leadership is not None and (loss := self._history.find_loss(self._applied)):
            self._stop(RolledBack(f"node {self._node} was rolled back, and may neither vote nor serve: {loss}"))

    def _become_leader(self, now: Instant) -> None:
        """Drops this member's own leases (L4), and assumes that the other members may still hold theirs (L6)."""
        self._holder.drop()
        self._followership.reset()
        self._leadership = LeaderLeases(self._core, lease_ns=self._config.lease_ns, now=now)
        self._clock.lead(now)
        self._acknowledgements.lead()

    def _settle(self, now: Instant) -> None:
        """Raises the index that every serving member has applied (L5). It never falls (`leases/__init__.py`)."""
        if self._leadership is None:
            return
        settled = self._leadership.book.settled(self._applied, now)
        if settled > self._settled and self._core.version >= features.VOID_COMMANDS.since:
            # A command that only a minority has applied may still become void.
            settled = self.voting.final(min(settled, self.voting.majority_applied(self._leadership.book.applied_at)))
        self._learn_settled(settled)

    def _learn_settled(self, settled: LogIndex) -> None:
        # The entries that this member lacks may void a command that its waiting reads have seen.
        if settled > self._settled and (
            settled <= self._core.commit_index or self._core.version < features.VOID_COMMANDS.since
        ):
            self._settled = settled

    def _state_reached(self, index: LogIndex, digest: bytes, now: Instant) -> None:
        if index >= self._applied:
            self._applied, self._digest = index, digest
        self._holder.applied_to(self._applied)
        self.divergence.compare(self._applied, now)

    def _glance_at_own_clock(self, wall: WallTime, now: Instant) -> None:
        """Observes this node's own clock, but at most once per `CLOCK_CHECKED_NS`."""
        if not 0 <= now - self._clock_checked_at < CLOCK_CHECKED_NS:
            self._observe_own_clock(wall, now)

    def _observe_own_clock(self, wall: WallTime, now: Instant) -> None:
        self._clock_checked_at = now
        self._clock.observe(self._node, wall, now)
        self._clock_verdict = self._clock.verdict(self._core.membership, now)

    def _stop(self, reason: Exception) -> None:
        self._stopped = reason
        raise reason

    def _stop_diverged(self, reason: str) -> None:
        self._stop(StateDiverged(f"node {self._node}: {reason}; {REBUILD_HINT}"))

    def _take(self, sender: NodeId, message: ReplicaMessage, now: Instant) -> None:
        """Handles a message about leases, applied indexes or the witness table, which the Raft core doesn't see."""
        match message:
            case LeaseAsk():
                self._take_ask(sender, message, now)
            case LeaseAnswer():
                self._take_answer(sender, message, now)
            case AppliedReport():
                self._take_report(sender, message)
            case SettledNotice():
                self._learn_settled(message.settled)
            case Witness():
                self._acknowledgements.take(sender, message)
            case ApplyVote():
                self.voting.take(sender, message, now)
            case DigestQuery():
                self._outbox.append((sender, self.divergence.take_query(message, now)))
            case DigestReply():
                self.divergence.take_reply(sender, message, now)

    # Leases, as a follower

    def _take_answer(self, sender: NodeId, answer: LeaseAnswer, now: Instant) -> None:
        term = self._core.term
        taken = self._holder.take(
            answer.nonce, sender=sender, term=answer.term, current_term=term, commit=answer.commit
        )
        if not taken:
            _LATE_ANSWER.hit()
            return
        self._holder.applied_to(self._applied)
        self._learn_settled(answer.settled)
        if answer.time is not None and answer.median is not None:
            self._clock.told(ClockReading(answer.time, answer.median, answer.running_ns), now)
            self._clock_verdict = self._clock.verdict(self._core.membership, now)
        self.divergence.take_leaders_digest(sender, answer.digest_index, answer.digest)
        self.divergence.take_leaders_rollback(answer.rollback)
        self.divergence.compare(self._applied, now)

    # Leases, as leader

    def _take_ask(self, sender: NodeId, ask: LeaseAsk, now: Instant) -> None:
        """Queues a lease request. `LeaderLeases.granted` checks L2's conditions after each input."""
        if self._leads_in(ask.term) and self._leadership is not None and self._core.membership.is_member(sender):
            self._clock.observe(sender, ask.wall, now)
            self._leadership.ask(sender, ask, now)

    def _leads_in(self, term: Term) -> bool:
        return self._leadership is not None and self._core.term == term

    def _answer(self, ask: LeaseAsk, commit: LogIndex, now: Instant) -> LeaseAnswer:
        index, digest = self._applied, self._digest
        if self._settled < index and self._core.version >= features.VOID_COMMANDS.since:
            # If a later command becomes void, a digest that includes it would stop the members that skipped it.
            index, digest = self._settled, self._digest_at(self._settled) or b""
        reading = self._clock.reading(self._core.membership, now)
        return LeaseAnswer(
            term=ask.term,
            nonce=ask.nonce,
            commit=commit,
            settled=self._settled,
            time=None if reading is None else reading.time,
            median=None if reading is None else reading.median,
            running_ns=self._clock.running_ns(now),
            digest_index=index,
            digest=digest,
            rollback=self._rollback(),
        )

    def _take_report(self, sender: NodeId, report: AppliedReport) -> None:
        if self._leadership is None or not self._core.membership.is_member(sender):
            return
        is_repetition = report.applied <= self._leadership.book.applied_at(sender)
        self._leadership.book.reported(sender, report.applied)
        if is_repetition and report.settled < self._settled_told:
            _NOTICE_AGAIN.hit()
            # The member repeats its report and doesn't know the settled index, so the notice was lost. After a first
            # report, the notice may still be in flight.
            self._outbox.append((sender, SettledNotice(self._core.term, self._settled)))

    def _settled_messages(self) -> list[tuple[NodeId, ReplicaMessage]]:
        """Returns a notice for each member if the index that all serving members have applied has risen (L10)."""
        if self._leadership is None or self._settled <= self._settled_told:
            return []
        self._settled_told = self._settled
        notice = SettledNotice(self._core.term, self._settled)
        return [(member, notice) for member in self._core.membership.members if member != self._node]

    def _with_witness(self, persist: Persist) -> ReplicaPersist:
        return ReplicaPersist(
            ticket=persist.ticket,
            hard_state=persist.hard_state,
            truncate_from=persist.truncate_from,
            entries=persist.entries,
            witness=self._acknowledgements.to_store(),
        )
