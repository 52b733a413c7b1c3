"""Drives a `Replica` on trio: its disk writes, applied entries, snapshots and ticks.

The replica makes the decisions and this module does the I/O. After every input to the replica, `pump` processes its
outputs. Four separate loops wait for the disk, so that new entries can be written while others are applied or a
snapshot is created:

- The log loop writes entries, term and vote. The replica holds back messages that depend on them until they are
  durable.
- The apply loop applies committed entries to the key state, and installs snapshots. It pauses while the members vote on
  a command (`cluster/consensus/apply_voting.py`).
- The snapshot loop creates snapshots, and reads and writes their chunks (`snapshot_files.py`).
- The tidy loop compacts the log, scrubs the stores (`scrubber.py`), and erases snapshots that are no longer needed.

A batch of entries is applied in this order (rule L5): it is committed on disk; the node's other processes advance to it
(`state_applier.py`); then, in one event loop step, the view advances, caches are invalidated and the replica is
notified. So *applied* means visible to every reader.
"""

import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Protocol

import structlog
import trio

from keycluster.cluster import features
from keycluster.cluster.consensus.group_commit import LogWrite, merge_writes
from keycluster.cluster.consensus.peer_messages import ReplicaMessage
from keycluster.cluster.consensus.replica import NO_STAMP, Replica, ReplicaPersist
from keycluster.cluster.environment import Clock, Disk
from keycluster.cluster.failures import describe_bug
from keycluster.cluster.raft.messages import Entry, EntryKind, SnapshotMeta, decode_version
from keycluster.cluster.schema.commands import Outcome
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.archive import load_archive
from keycluster.cluster.schema.region.clock import load_clock
from keycluster.cluster.schema.region.records import region_version
from keycluster.cluster.state_machine.voiding import DecisionNeeded, apply_as_decided, failed_alone, name_of
from keycluster.cluster.store.errors import SnapshotRefused
from keycluster.cluster.store.state import StateView
from keycluster.cluster.store.transaction import StateTx
from keycluster.cluster.types import SECOND, ClusterTime, Instant, LogIndex, NodeId
from keycluster.node.common.concurrency.actors import Mailbox
from keycluster.node.kms.upkeep.consensus.idle_ticker import IdleTicker
from keycluster.node.kms.upkeep.consensus.scrubber import Scrubber
from keycluster.node.kms.upkeep.consensus.snapshot_files import SnapshotFiles
from keycluster.node.kms.upkeep.consensus.state_applier import ServerProcesses, StateApplier, Touched
from keycluster.node.kms.upkeep.consensus.store_executor import StoreExecutor
from keycluster.node.kms.upkeep.consensus.sync_times import SyncTimes
from keycluster.node.kms.upkeep.data_directory import LOG_FOLDER, STATE_FOLDER, Stores

TICK_S_MAX = 0.35  # Upper bound on the tick interval, in case the replica ever requests its next tick too late.
TICK_S_MIN = 0.0005  # Keeps ticks from using up the CPU. A late tick affects latency but never safety.
APPLY_ENTRIES_MAX = 256  # Per transaction. Bounds how long readers wait for new state.
SCRUB_RETRY_S = 5.0  # Between retries of a blocked scrub. Without a leader, no applied entry would trigger one.

# The Raft core bounds the bytes in these queues (raft/config.py), so a full queue is a bug.
WRITES_WAITING_MAX = 100_000
APPLIES_WAITING_MAX = 1_000_000

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class LogRetention:
    """Limits on the applied entries that the log keeps for lagging members. A member further behind gets a snapshot."""

    kept: int = 4096
    """Number of applied entries that are always kept."""
    kept_longest: int = 16 * 4096
    """Up to this many entries are kept while a responsive member, a snapshot or the archive still needs them."""
    slack: int = 256
    """The log is compacted by at least this many entries at a time, because each compaction delays its writes."""


DEFAULT_RETENTION = LogRetention()


class StateListener(Protocol):
    """Notified of each change to the visible state, in the same event loop step."""

    def state_moved(self, entries: Sequence[Entry], outcomes: Sequence[Outcome | None], touched: Touched) -> None:
        """The view now shows the effects of these entries. `touched` are the rows that they wrote or deleted."""
        ...

    async def snapshot_received(self) -> None:
        """Called before a snapshot is installed, so that the node can first obtain the domain keys that it needs."""
        ...

    def state_replaced(self) -> None:
        """A snapshot was installed, so all cached values are invalid."""
        ...

    def stepped(self) -> None:
        """Called after the replica has handled an input: the leader, the term or the index that all serving nodes have
        applied may have changed."""
        ...


@dataclass(frozen=True, slots=True)
class _Install:
    """A snapshot to install once all entries before it are applied and the log writes numbered up to `after_ticket` are
    on disk."""

    meta: SnapshotMeta
    after_ticket: int


class RaftDriver:
    """Runs one member's consensus."""

    def __init__(
        self,
        *,
        replica: Replica,
        stores: Stores,
        clock: Clock,
        disk: Disk,
        work: StoreExecutor,
        apply_entry: Callable[[StateTx, Entry], Outcome],
        send: Callable[[NodeId, ReplicaMessage], object],
        listener: StateListener,
        need_version: Callable[[int], None],
        retention: LogRetention = DEFAULT_RETENTION,
        asked_at: Callable[[], Instant] | None = None,
        borrowers: ServerProcesses | None = None,
    ) -> None:
        """`need_version` is called in a worker thread before this node stores anything that raises the region's
        version.

        `asked_at` returns the time of the last client request (see `IdleTicker`). Without it the node never slows its
        ticks when idle.
        """
        self.replica = replica
        self.retention = retention
        """The limits on applied entries in the log. They can be changed at any time, and take effect after the next
        batch is applied."""
        self._stores = stores
        self._clock = clock
        self._work = work
        self._borrowers = borrowers
        self.state = StateApplier(stores.state, work, borrowers)
        scrubs = {
            stores.folder / LOG_FOLDER: lambda: work.run(stores.log.scrub),
            stores.folder / STATE_FOLDER: self.state.scrub,
        }
        self.scrubber = Scrubber(scrubs, clock)
        self.sync_times = SyncTimes()
        self._apply_entry = apply_entry
        self._send = send
        self._listener = listener
        self._need_version = need_version
        self._writes: Mailbox[ReplicaPersist] = Mailbox(capacity=WRITES_WAITING_MAX)
        self._applies: Mailbox[Entry | _Install] = Mailbox(capacity=APPLIES_WAITING_MAX)
        self._snapshots = SnapshotFiles(
            replica=replica, stores=stores, clock=clock, disk=disk, work=work, pump=self.pump
        )
        self._log_lock = trio.Lock()  # Serializes the log loop, the tidy loop and snapshot installation.
        self._ticket_out = 0  # The newest write passed to the log loop.
        self._ticket_done = 0  # The newest write that is durable.
        self._writes_moved = trio.Event()
        self._applied_some = trio.Event()
        self._paused = trio.lowlevel.ParkingLot()  # Holds the apply loop during a vote.
        self._until_tick = trio.CancelScope()
        self._rest = IdleTicker(replica, asked_at or clock.now)
        self._ticked_at = clock.now()
        self._purge_upto = LogIndex(0)

    def purge(self, upto: LogIndex) -> None:
        """Schedules erasure of deleted state data now, and of the log up to `upto` once no live member, snapshot or
        archive needs the entries, or `retention` no longer keeps them."""
        self._purge_upto = max(upto, self._purge_upto)
        self.scrub()

    def scrub(self) -> None:
        """Schedules the emptying of both stores' WALs."""
        self.scrubber.schedule()
        self._applied_some.set()

    def receive(self, sender: NodeId, messages: Sequence[ReplicaMessage]) -> None:
        """Passes one frame's messages to the replica, with clock readings taken after the frame arrived."""
        for message in messages:
            self.replica.receive(sender, message, self._clock.now(), self._clock.wall())
        self.pump()

    def pump(self) -> None:
        """Carries out the I/O that the replica has requested. Call it after every input to the replica."""
        ready = self.replica.ready()
        if self._borrowers is not None:
            self._lend(self._borrowers)
        for peer, message in ready.messages:
            self._send(peer, message)
        if ready.persist is not None:
            self._writes.tell(ready.persist)
            self._ticket_out = ready.persist.ticket
        for entry in ready.committed:
            self._applies.tell(entry)
        self._snapshots.take(ready)
        if ready.snapshot_install is not None:
            self._applies.tell(_Install(ready.snapshot_install, self._ticket_out))
        if self._paused:
            self._paused.unpark()
        self._listener.stepped()
        # The next tick is only ever moved earlier. If it is due later, the loop wakes up early, which is harmless.
        next_tick_at = self._next_tick_at()
        if next_tick_at < self._until_tick.deadline:  # noqa: PLR1730  # Setting a deadline costs more than this check.
            self._until_tick.deadline = next_tick_at

    def _lend(self, borrowers: ServerProcesses) -> None:
        """Passes this member's current lease to the request server processes. Must run before any message is sent.

        That way, if this member has dropped (rule L4) or given up (L8) its lease, they stop serving before another node
        can rely on that.
        """
        replica, now = self.replica, self._clock.now()
        until = replica.serve_until if replica.may_serve(now) else None
        borrowers.lend(until, settled=replica.settled_index, time=replica.cluster_time(now))

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Runs until cancelled. A store failure or a broken invariant propagates and stops the node."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._tick_loop)
            nursery.start_soon(self._log_loop)
            nursery.start_soon(self._apply_loop)
            nursery.start_soon(self._snapshots.run)
            nursery.start_soon(self._tidy_loop)
            self.pump()
            task_status.started()

    async def _tick_loop(self) -> None:
        while True:
            with trio.CancelScope(deadline=self._next_tick_at()) as self._until_tick:
                await trio.sleep_forever()
            self._ticked_at = self._clock.now()
            self.replica.tick(self._ticked_at, self._clock.wall())
            self.pump()

    def _next_tick_at(self) -> float:
        """Returns the time of the next tick, on trio's clock."""
        now = self._clock.now()
        wait_s = (self._rest.next_tick(now, self._ticked_at) - now) / SECOND
        return trio.current_time() + min(max(wait_s, TICK_S_MIN), TICK_S_MAX)

    async def _log_loop(self) -> None:
        while True:
            jobs = await self._writes.take_all()
            write = merge_writes(jobs)
            async with self._log_lock:
                began = trio.current_time()
                await self._work.run(partial(self._write, write))
                self.sync_times.record(began=began)
            self._ticket_done = jobs[-1].ticket
            self._writes_moved.set()
            self._writes_moved = trio.Event()
            self.replica.persisted(self._ticket_done, self._clock.now())
            self.pump()

    def _write(self, write: LogWrite) -> None:
        for entry in write.entries:
            if entry.kind is EntryKind.VERSION:
                self._rise_to(decode_version(entry.payload))
        self._stores.log.write(
            hard_state=write.hard_state,
            truncate_from=write.truncate_from,
            entries=write.entries,
            witness=write.witness,
        )

    async def _apply_loop(self) -> None:
        backlog: deque[Entry] = deque()
        while True:
            for job in await self._applies.take_all():
                if isinstance(job, Entry):
                    backlog.append(job)
                    continue
                if self.replica.voting.own is None:
                    await self._apply_backlog(backlog)
                with self._stores.keyring.pinned():
                    await self._listener.snapshot_received()
                    await self._install(job)
                while backlog and backlog[0].index <= self.replica.applied_index:
                    backlog.popleft()
            await self._apply_backlog(backlog)

    async def _apply_backlog(self, backlog: deque[Entry]) -> None:
        """Applies and removes the entries. Leaves some only if a snapshot arrives instead of a decision."""
        count = APPLY_ENTRIES_MAX
        while backlog:
            entries, count = list(islice(backlog, count)), APPLY_ENTRIES_MAX
            try:
                await self._apply(entries)
            except DecisionNeeded as raised:
                needed = raised
            else:
                for _ in entries:
                    backlog.popleft()
                continue
            if needed.entry is not entries[0]:  # The whole batch was rolled back.
                count = needed.entry.index - entries[0].index
            elif not await self._vote(needed):
                return

    async def _vote(self, needed: DecisionNeeded) -> bool:
        """Votes on a command, and waits for its decision. Returns False if a snapshot has to be installed first.

        Like the wait for a commit, this lasts as long as there is no majority. Raises `InvariantBroken` if outvoted.
        """
        replica, entry, failure = self.replica, needed.entry, needed.failure
        if failure is not None:
            log.warning("command failed", command=name_of(entry), index=entry.index, cause=describe_bug(failure))
            if not needed.is_quarantined and replica.core.membership.has_quorum([replica.core.node]):
                await self._work.run(self._stores.state.verify)  # No other voter would reveal that rows are lost.
        replica.vote(entry.index, self._clock.now(), failed=failure is not None, is_quarantined=needed.is_quarantined)
        self.pump()
        while replica.voting.own is not None:
            if replica.core.is_installing_snapshot:
                return False
            if replica.is_outvoted:
                raise failed_alone(entry, failure)
            await self._paused.park()
        return True

    async def _apply(self, entries: list[Entry]) -> None:
        decisions = self.replica.core.decisions.committed(self.replica.core.commit_index)
        applied = await self.state.apply(entries, partial(apply_as_decided, self._apply_entry, decisions))
        for entry in entries if decisions else ():
            if decisions.get(entry.index):
                log.error("command is void", command=name_of(entry), index=entry.index)
        self._listener.state_moved(entries, applied.results, applied.touched)
        self._report_applied()
        self._applied_some.set()

    def _report_applied(self) -> None:
        view = self._stores.state.view
        time_floor, running_floor = newest_stamp(view)
        self.replica.applied(
            view.applied_index,
            self._clock.now(),
            digest=view.digest,
            time_floor=time_floor,
            running_floor=running_floor,
        )
        self.pump()

    async def _install(self, job: _Install) -> None:
        """Installs the snapshot's state, then resets the log to it.

        A crash in between leaves a log that ends before the state's index. `join_up` resets it on the next start.
        """
        stores, meta = self._stores, job.meta
        while self._ticket_done < job.after_ticket:
            await self._writes_moved.wait()  # After the reset, these earlier entries would no longer fit the log.

        async def install() -> None:
            await self._work.run(lambda: stores.state.install_snapshot(stores.incoming, meta, accept=self._accept))
            async with self._log_lock:
                await self._work.run(lambda: stores.log.reset_to(meta))

        try:
            await self.state.replace(meta.index, install)
        except SnapshotRefused as error:
            log.warning("snapshot rejected", index=meta.index, reason=str(error))
            self._snapshots.erase_incoming()
            self.replica.snapshot_refused(meta, self._clock.now())
            self.pump()
            return
        log.info("snapshot installed", index=meta.index)
        self._listener.state_replaced()
        time_floor, running_floor = newest_stamp(stores.state.view)
        self.replica.snapshot_installed(
            meta,
            self._clock.now(),
            digest=stores.state.view.digest,
            time_floor=time_floor,
            running_floor=running_floor,
            version=region_version(stores.state.view),
        )
        self._snapshots.erase_incoming()
        # The snapshot may have skipped a version upgrade or a purge, and the database files still hold the old pages.
        self.scrub()
        self.pump()

    def _accept(self, rows: StateReader) -> None:
        """Prepares for the region version of a snapshot that is about to be installed."""
        self._rise_to(region_version(rows))

    def _rise_to(self, version: int) -> None:
        self._need_version(version)
        if version >= features.LOG_OWNER.since:
            self._stores.log.bind(self.replica.core.node)

    async def _tidy_loop(self) -> None:
        while True:
            is_blocked = not await self.scrubber.run_pending()
            self._snapshots.tidy()
            with trio.move_on_after(SCRUB_RETRY_S if is_blocked else math.inf) as waiting:
                await self._applied_some.wait()
            if waiting.cancelled_caught:
                continue
            self._applied_some = trio.Event()
            upto = self._compactable()
            if upto is not None:
                if self.unwanted():
                    self.scrubber.schedule()
                async with self._log_lock:
                    await self._work.run(lambda upto=upto: self._stores.log.compact(upto))  # type: ignore[misc]

    def _compactable(self) -> LogIndex | None:
        """Returns the index up to which `retention` allows compaction, or None if compacting isn't worthwhile yet."""
        log, applied = self._stores.log, self._stores.state.view.applied_index
        if applied - self.retention.kept - log.first_index + 1 < self.retention.slack and not self.unwanted():
            return None  # This runs after every batch, and the rest reads the state.
        unneeded = min(applied, self.replica.core.retain_above)
        if self._snapshots.begun is not None:
            unneeded = min(unneeded, self._snapshots.begun)
        if (archive := load_archive(self._stores.state.view)) is not None:
            unneeded = min(unneeded, archive.log_needed_above)
        upto = applied - self.retention.kept
        if applied - log.first_index < self.retention.kept_longest:
            upto = min(upto, unneeded)
        if 0 < self.unwanted() <= unneeded:
            return max(LogIndex(upto), self.unwanted())
        return LogIndex(upto) if upto - log.first_index + 1 >= self.retention.slack else None

    def unwanted(self) -> LogIndex:
        """Returns the index up to which the log must be erased regardless of `retention`, or 0 if there is none.

        This includes all entries before a region version upgrade: they may hold data that the new version no longer
        keeps.
        """
        log = self._stores.log
        return max(log.risen_at, self._purge_upto if self._purge_upto >= log.first_index else LogIndex(0))


def newest_stamp(view: StateView) -> tuple[ClusterTime, int]:
    """Returns the two timestamps of the newest applied command, in cluster time and in running time (design.md), or
    zeros if there is none."""
    clock = load_clock(view)
    return (clock.time, clock.running_ns) if clock is not None else (NO_STAMP, 0)
