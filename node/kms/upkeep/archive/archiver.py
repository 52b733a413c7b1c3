"""A node's background task for the archive.

It applies the archive's settings, schedules snapshots, integrity checks and pruning, and reports the status.
"""

from collections.abc import Sequence
from math import inf
from pathlib import Path
from typing import Final

import structlog
import trio

from keycluster.cluster.backoff import Backoff
from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import Environment, ObjectStore, ObjectStoreFailed
from keycluster.cluster.raft.messages import Entry, EntryKind
from keycluster.cluster.schema.commands import STAMP_BYTES, tag_of
from keycluster.cluster.schema.limits import DAY
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.archive import (
    SNAPSHOT_EVERY_NS,
    AcknowledgeFork,
    ArchiveChain,
    ArchiveRecord,
    ConfigureArchive,
    load_archive,
)
from keycluster.cluster.schema.region.backups import load_recovery_key
from keycluster.cluster.schema.region.clock import applied_time, load_clock
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.types import ClusterTime, LogIndex, NodeId
from keycluster.cluster.wire.errors import KmsError
from keycluster.node.common.concurrency.actors import ActorSpec, OnFailure
from keycluster.node.common.object_stores.directory_archive import open_archive
from keycluster.node.kms.config import ArchiveConfig
from keycluster.node.kms.upkeep.archive import names
from keycluster.node.kms.upkeep.archive.destination import ChainFault, Destination
from keycluster.node.kms.upkeep.archive.rollback import ROLLED_BACK, find_late_rollback
from keycluster.node.kms.upkeep.archive.segment_writer import WAIT_S_MIN, LogSource, SegmentWriter
from keycluster.node.kms.upkeep.archive.snapshot_writer import SnapshotWriter
from keycluster.node.kms.upkeep.archive.status import ArchiverCondition, has_settings
from keycluster.node.kms.upkeep.archive.upkeep import ChainChecker, prune
from keycluster.node.kms.upkeep.backup.own_keys import find_key
from keycluster.node.kms.upkeep.backup.producer import BackupProducer, current_recovery_key
from keycluster.node.kms.upkeep.consensus.interface import Consensus
from keycluster.node.kms.upkeep.consensus.table_watcher import TableWatcher

DOUBT_EVERY_S: Final = 3_600.0
"""The minimum interval between the extra snapshots that are taken when nodes disagree about the state.

A node with a wrong state causes another disagreement at each of its restarts.
"""
CHECK_EVERY_S: Final = 300.0
REREAD_S: Final = 10.0
LEASE_WAIT_S: Final = 3.0
"""The time for which a follower waits for a serving lease before it skips a requested check of the archive.

`doctor` names a node that has no lease.
"""
PRUNE_EVERY_S: Final = 3_600.0
STAND_IN_S: Final = 60.0
"""The time for which a snapshot is overdue before a node other than the leader takes it."""
GAP_S: Final = 6.0
"""The time that a node waits for others to archive log entries that its own log no longer has.

After that, it restarts the archive with a new snapshot.
"""
LOOK_EVERY_S: Final = 5.0
RETRY_S: Final = 0.25
STORE_RETRY_S_MAX: Final = 2.0
SNAPSHOT_RETRY_S_MAX: Final = 60.0
FAULT_SHOWN_S: Final = 24 * 3_600.0

log = structlog.get_logger(__name__)


class Archiver:
    """Writes, checks and prunes the archive.

    It runs on nodes with the `[archive]` setting.
    """

    def __init__(
        self,
        config: ArchiveConfig,
        source: LogSource,
        *,
        node: NodeId,
        copy: Path,
        consensus: Consensus,
        keyring: Keyring,
        environment: Environment,
    ) -> None:
        """Sets up the writers that upload snapshots and log segments to the archive.

        `copy` is the path of a temporary file that holds a copy of the replicated state during a snapshot. Raises
        `ObjectStoreUnfit` if the configured store can't be used.
        """
        self._config = config
        self._consensus = consensus
        self._keyring = keyring
        self._started = environment.clock.wall()
        self._diverged_upto = source.diverged_upto
        self._doubtful_upto, self._doubted_at = LogIndex(0), -inf
        self._helpers = environment.helpers
        self._checker = ChainChecker(environment.helpers)
        self._entropy = entropy = environment.entropy
        store = open_archive(config.objects, environment)
        self.destination = Destination(store, place=str(config.objects), node=node, consensus=consensus, log=source.log)
        self._watcher = TableWatcher(Table.REGION, Table.RECOVERY_KEY)
        self._segments = SegmentWriter(
            self.destination, source, consensus=consensus, keyring=keyring, entropy=entropy, on_fault=self._check_soon
        )
        self._producer = BackupProducer(
            region=keyring.region,
            path=copy,
            consensus=consensus,
            keyring=keyring,
            entropy=entropy,
            disk=environment.disk,
        )
        self._snapshots = SnapshotWriter(
            self.destination, self._segments, producer=self._producer, consensus=consensus, entropy=entropy
        )
        consensus.subscribe(self._watcher)
        consensus.subscribe(self._segments)
        consensus.watch_entries(self._segments.note_applied)
        consensus.watch_entries(self._note_acknowledgement)
        self._failure: str | None = None
        self._repaired: tuple[ChainFault, float] | None = None
        self._repair_backoff = Backoff(first_s=RETRY_S, longest_s=CHECK_EVERY_S)
        self._own_key: str | None = None  # The region's key that encrypted a part of the chain at the last check.
        self._checked_snapshot = ""  # The id of the chain's snapshot at that time.
        self._check_at = -inf
        self._checked: trio.Event | None = None  # For the callers of `check_now` that wait for the next step.
        self._requested_at = -inf
        self._rereads = False  # Whether the next check is a requested one.
        self._prune_at = -inf
        self._snapshot_at = -inf  # The earliest time for the next attempt.
        self._snapshot_failure: str | None = None
        self._snapshot_backoff = Backoff(first_s=2 * RETRY_S, longest_s=SNAPSHOT_RETRY_S_MAX)
        self._overdue: tuple[object, float] | None = None  # The position that needs a snapshot, and since when.

    def actors(self) -> list[ActorSpec]:
        return [
            ActorSpec("archive segments", self._segments.run, OnFailure.RESTART),
            ActorSpec("archive snapshots", self._run, OnFailure.RESTART),
        ]

    def condition(self) -> ArchiverCondition:
        is_recent = self._repaired is not None and trio.current_time() - self._repaired[1] < FAULT_SHOWN_S
        return ArchiverCondition(
            self._config,
            lag_s=self._segments.lag_s,
            failure=self._segments.failure or self._failure or self._snapshot_failure,
            repaired=self._repaired[0].value if self._repaired is not None and is_recent else None,
            own_key=self._own_key,
        )

    def store_in_use(self) -> ObjectStore | None:
        """Returns None if the region archives to another place than this node is configured for."""
        return None if self.destination.archive() is None else self.destination.store

    async def check_now(self) -> None:
        """Checks immediately that the object store has the latest snapshot and all later log segments.

        Returns once the result is available in `self.condition`. The call has no timeout, so the caller must set one.
        It downloads the snapshot, and then spends up to `REREAD_S` seconds downloading segments.

        The Raft leader first uploads a segment, to test the bucket's current permissions and encryption even if the
        region is idle.

        A follower needs a read lease from the leader, to be sure that it knows of the latest uploads. It skips the
        check if it gets none within `LEASE_WAIT_S`.
        """
        if self.destination.is_leader:
            await self._segments.flush()
        if self._checked is None:
            self._checked, self._requested_at = trio.Event(), trio.current_time()
        self._watcher.ring()
        await self._checked.wait()

    def _note_acknowledgement(self, entries: Sequence[Entry]) -> None:
        """Only the node that repaired the archive warns of that, and the operator may have called another."""
        tags = (tag_of(entry.payload[STAMP_BYTES:]) for entry in entries if entry.kind is EntryKind.COMMAND)
        if self._repaired is not None and any(tag == AcknowledgeFork.__struct_config__.tag for tag in tags):
            self._repaired = None

    def _check_soon(self) -> None:
        self._check_at = -inf
        self._watcher.ring()

    async def _run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        backoff = Backoff(first_s=RETRY_S, longest_s=STORE_RETRY_S_MAX)
        while True:
            try:
                wait_s = await self._step_and_notify()
            except ObjectStoreFailed as error:
                if self._failure != str(error):
                    log.warning("can't use the archive", place=self.destination.place, reason=str(error))
                self._failure = str(error)
                await trio.sleep(backoff.take())
            else:
                backoff.reset()
                await self._watcher.wait(max(wait_s, WAIT_S_MIN))

    async def _step_and_notify(self) -> float:
        """Runs one step of the archiver's work, and wakes the callers of `check_now` that were waiting when it began.

        Returns the time until the next step.
        """
        may_serve = self._consensus.may_serve()
        if not may_serve and (self.destination.is_leader or trio.current_time() < self._requested_at + LEASE_WAIT_S):
            # A busy node's lease lapses for moments. If that ended the wait, `doctor` would pass an unread archive.
            return RETRY_S / 5
        checked, self._checked = self._checked, None
        if checked is not None:
            self._check_at, self._rereads = -inf, True
        try:
            return await self._step() if may_serve else RETRY_S / 5
        finally:
            if checked is not None:
                checked.set()  # `_run` notes a failure before any waiting task runs.

    async def _step(self) -> float:
        """Runs the archive's most urgent job, such as a snapshot or a check.

        Returns the seconds until the next call.
        """
        # No snapshot is in progress between steps, so a copy of the state exists only if its erasure has failed. It
        # would keep deleted keys until this node's next snapshot, which may never come.
        if self._producer.may_have_copy:
            await self._producer.discard()
        view = self._consensus.view
        if self._needs_configuration():
            return 0 if await self._configure(None) else RETRY_S
        archive = self.destination.archive()
        if archive is None or load_recovery_key(view) is None:
            return LOOK_EVERY_S
        return await self._keep_chain(archive)

    async def _keep_chain(self, archive: ArchiveRecord) -> float:
        view, chain = self._consensus.view, archive.chain
        if chain is None or not self._segments.has_entries_after(chain.end):
            # The log may have outrun the archive during an outage that began with a rollback.
            if chain is not None and await self._notes_rollback(archive):
                return RETRY_S
            wait_s = GAP_S if chain is not None and len(view.membership.members) > 1 else 0
            return await self._snapshot_after(wait_s, archive, begins_chain=True)
        try:
            if (fault := await self._check(archive, chain)) is not None:
                # Any fault: if the disks are old enough, the lost region has pruned the chain's end.
                if await self._notes_rollback(archive):
                    return RETRY_S
                return await self._repair(fault, archive)
        except ObjectStoreFailed:
            if self._is_snapshot_due(chain):  # Otherwise one unreadable object would stop all later snapshots.
                await self._snapshot_after(0, archive, begins_chain=False)
            raise
        if self._is_snapshot_due(chain):
            return await self._snapshot_after(0, archive, begins_chain=False)
        self._overdue = self._snapshot_failure = None
        return LOOK_EVERY_S

    async def _notes_rollback(self, archive: ArchiveRecord) -> bool:
        """Returns whether the archive proves a rollback, which this node has then tried to record.

        Only the leader decides. A follower's own restart doesn't show that the others were down too.
        """
        if not self.destination.is_leader:
            return False
        try:
            key = current_recovery_key(self._consensus.view, self._keyring)
        except KmsError:
            return False
        found = await find_late_rollback(self.destination, archive, key=key, started=self._started)
        is_current = self._consensus.may_serve() and self.destination.archive() == archive  # It knows all own uploads.
        if found is not None and is_current and await self.destination.record(found):
            log.error(ROLLED_BACK, log_ends=found.after, archive_reaches=found.archived)
        return found is not None

    def _is_snapshot_due(self, chain: ArchiveChain) -> bool:
        # A member with a wrong state may have written the snapshot, or the digests of later segments.
        diverged, now = self._diverged_upto(), trio.current_time()
        if diverged is not None and diverged > self._doubtful_upto and now - self._doubted_at >= DOUBT_EVERY_S:
            self._doubtful_upto, self._doubted_at = diverged, now
        age = abs(applied_time(self._consensus.view) - chain.snapshot.time)
        return chain.snapshot.index <= self._doubtful_upto or age >= SNAPSHOT_EVERY_NS

    def _needs_configuration(self) -> bool:
        """Whether this node should copy its settings for the archive to the replicated state.

        Any node may store the first settings, which starts archiving. If the nodes' settings differ, the Raft leader's
        settings win. Up to release 0.6.0, a leader could store that new keys don't wait. Only a leader undoes that,
        because a follower and such a leader would overwrite each other without end.
        """
        archive = load_archive(self._consensus.view)
        if archive is None or not archive.timeline:
            return True
        return self.destination.is_leader and not (archive.is_strict and has_settings(archive, self._config))

    async def _configure(self, fault: ChainFault | None) -> bool:
        view = self._consensus.view
        archive = load_archive(view)
        timeline = "" if archive is None or fault is ChainFault.DIVERGED else archive.timeline
        command = ConfigureArchive(
            epoch=LogIndex(0) if archive is None else archive.epoch,
            place=self.destination.place,
            is_strict=True,
            keep_days=self._config.keep_days,
            timeline=timeline
            or names.new_timeline(self._consensus.cluster_time() or applied_time(view), self._entropy),
            discards_chain=fault is not None,
        )
        return await self.destination.record(command)

    async def _check(self, archive: ArchiveRecord, chain: ArchiveChain) -> ChainFault | None:
        """Runs the periodic check that the object store has the archived objects which the replicated state lists.

        Does nothing until the check is due. Returns the fault that it found, if any. The leader deletes old objects
        only after the store has passed this check.
        """
        now, is_leader = trio.current_time(), self.destination.is_leader
        if now < self._check_at and chain.snapshot.id == self._checked_snapshot:
            return None
        fault = await self.destination.check_end(archive, chain)
        if fault is None and is_leader:
            fault = await self._checker.check(self.destination.timeline(archive), chain)
        if fault is None and self._rereads:  # At every node: during an election, none may be the leader.
            until = trio.current_time() + REREAD_S
            fault = await ChainChecker(self._helpers).check(self.destination.timeline(archive), chain, until=until)
        if fault is not None:
            return fault
        await self.destination.note_successor(archive)
        await self.destination.note_abandoned_writes(archive)
        await self._check_encryption(archive, chain, self._checker.encryption_keys if is_leader else set())
        self._failure, self._check_at, self._rereads = None, now + CHECK_EVERY_S, False
        self._checked_snapshot = chain.snapshot.id
        if is_leader and now >= self._prune_at:
            self._prune_at = now + PRUNE_EVERY_S
            await self._prune(archive, chain)
        return None

    async def _check_encryption(self, archive: ArchiveRecord, chain: ArchiveChain, known: set[str]) -> None:
        """Records whether the archive's server-side encryption depends on a KMS key in the region being backed up.

        Such an archive would be unreadable once the region is lost. The check covers the KMS keys of the newest
        archived object. It also covers `known`, the KMS keys that were found on objects checked earlier.
        """
        timeline, view = self.destination.timeline(archive), self._consensus.view
        if chain.segment is not None and chain.end > chain.snapshot.index:
            newest = [names.segment_name(chain.segment)]
        else:
            newest = await timeline.first_names(names.snapshot_directory(chain.snapshot), count=1)
        current = await timeline.encryption_keys(newest)
        own = {key for key in current | known if find_key(view, key)}
        self._own_key = min(own, default=None)
        if own and not own & current:  # The bucket's setting was corrected, but the chain still needs older objects.
            self._doubtful_upto = max(self._doubtful_upto, chain.end)
            self._snapshot_at = trio.current_time() + self._repair_backoff.take()
        else:
            self._repair_backoff.reset()

    async def _repair(self, fault: ChainFault, archive: ArchiveRecord) -> float:
        """Restarts a damaged archive from a new snapshot, if this node is the Raft leader.

        A follower only reports the fault, because the follower's view of the object store may be wrong. Returns the
        seconds until the archiver should run again.
        """
        if not self.destination.is_leader:
            self._failure = fault.value
            return LOOK_EVERY_S
        current = self.destination.archive()
        if current is None or current.epoch != archive.epoch or not await self._configure(fault):
            self._failure = fault.value
            return RETRY_S
        log.error("the archive begins again with a snapshot", place=self.destination.place, reason=fault.value)
        self._repaired = None if fault is ChainFault.DIVERGED else (fault, trio.current_time())
        # A store that damages every new object must not be filled with snapshots.
        self._snapshot_at = trio.current_time() + self._repair_backoff.take()
        return 0

    async def _prune(self, archive: ArchiveRecord, chain: ArchiveChain) -> None:
        """Deletes the archived objects that are older than the retention period.

        A forward jump of the clock would make objects look older than they are. So the time skipped by a jump counts
        towards an object's age only after an operator has confirmed the jump.
        """
        region, clock = load_region(self._consensus.view), load_clock(self._consensus.view)
        if region is None or clock is None or clock.running_ns < archive.prunes_from or not self._consensus.may_serve():
            return
        before = ClusterTime(min(clock.proven_time(region.founded), clock.median) - archive.keep_days * DAY)
        timeline = self.destination.timeline(archive)
        try:
            removed = await prune(self.destination.store, timeline, chain, before=before)
        except ObjectStoreFailed as error:  # The operator may have withheld the permission.
            log.info("can't prune the archive", place=self.destination.place, reason=str(error))
        else:
            if removed:
                log.info("archive pruned", place=self.destination.place, objects=removed)

    async def _snapshot_after(self, wait_s: float, archive: ArchiveRecord, *, begins_chain: bool) -> float:
        """Uploads a due snapshot to the archive, unless another node does so within a delay.

        The delay is `wait_s` seconds on the Raft leader, and `STAND_IN_S` on other nodes. It starts again whenever
        another node advances the archive. The call doesn't sleep during the delay: it returns the seconds after which
        it should be called again.
        """
        now, chain = trio.current_time(), archive.chain
        position = archive.epoch, chain and chain.snapshot, begins_chain and chain and chain.end
        if self._overdue is None or self._overdue[0] != position:
            self._overdue = position, now
        due = max(self._overdue[1] + (wait_s if self.destination.is_leader else STAND_IN_S), self._snapshot_at)
        if now < due:
            return min(due - now, 2 * RETRY_S)
        # Copying the state is expensive, so first see whether the store responds.
        await self.destination.probe(archive)
        self._failure = None
        try:
            if await self._snapshots.take(archive, begins_chain=begins_chain):
                self._snapshot_failure = None
                self._snapshot_backoff.reset()
                return 0
        except (ObjectStoreFailed, KmsError) as error:
            log.warning("can't archive a snapshot", place=self.destination.place, reason=str(error))
            self._snapshot_failure = str(error)
        self._snapshot_at = trio.current_time() + self._snapshot_backoff.take()
        return 0
