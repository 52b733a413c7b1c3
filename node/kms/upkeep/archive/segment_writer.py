"""Uploads Raft log entries to the archive, in batches called segments, once all serving nodes have applied them.

Normally the leader uploads them. Any other node takes over once a write has waited for `STAND_IN_S`. So archiving
continues if the leader can't reach the object store, has no `[archive]` setting, or no longer has the entries.

Every entry causes a segment, unless it is *deferrable* (`Body.is_deferrable`). Those wait for the next segment.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from math import inf
from typing import Final

import structlog
import trio

from keycluster.cluster.backoff import Backoff
from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import Entropy, ObjectStoreFailed
from keycluster.cluster.raft.decisions import decode_decision
from keycluster.cluster.raft.messages import Entry, EntryKind, entry_bytes
from keycluster.cluster.schema.commands import STAMP_BYTES, tag_of
from keycluster.cluster.schema.operations import COMMANDS
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.archive import (
    ArchiveChain,
    ArchivedSegment,
    ArchiveRecord,
    RecordArchivedSegment,
)
from keycluster.cluster.schema.region.records import region_version
from keycluster.cluster.store.log import LogStore
from keycluster.cluster.types import LogIndex
from keycluster.cluster.wire.errors import KmsError
from keycluster.node.kms.upkeep.archive import names
from keycluster.node.kms.upkeep.archive.destination import Destination
from keycluster.node.kms.upkeep.archive.segment import (
    ENTRIES_BYTES_MAX,
    ENTRIES_MAX,
    SegmentContent,
    newest_stamp,
    seal_segment,
)
from keycluster.node.kms.upkeep.backup.producer import current_recovery_key
from keycluster.node.kms.upkeep.consensus.interface import Consensus

INTERVAL_S: Final = 1.0
"""The shortest time between segments, which limits the number of objects."""
URGENT_INTERVAL_S: Final = 0.05
"""The shortest time between segments while new key material waits for the archive, or there is a backlog."""
STAND_IN_S: Final = (2.0, 2.5)
DEFERRED_ENTRIES_MAX: Final = 720
"""The number of deferrable entries that cause a segment. An idle region's clock ticks reach it about hourly."""
DEFERRED_BYTES_MAX: Final = 256 << 10
"""The size of deferrable entries that causes a segment.

The next revocation is uploaded together with them, and must still arrive within five seconds on a slow connection.
"""
RETRY_S: Final = 0.1
RETRY_S_MAX: Final = 2.0
LOOK_EVERY_S: Final = 5.0
WAIT_S_MIN: Final = 0.001
SETTLED_S_MAX: Final = 3.0
READ_BYTES: Final = 256 << 10
"""The size of the slices in which the log is read, because reading blocks the event loop."""
DEFERRABLE_TAGS: Final = frozenset(body.__struct_config__.tag for body in COMMANDS if body.is_deferrable)

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class LogSource:
    """Gives the archiver access to this node's Raft log, and to the hash of the state at a log index.

    `purge_upto` returns the index up to which the node wants to compact its log.

    Nodes compare their state hashes to detect a corrupt replica. `diverged_upto` returns the index at which the latest
    mismatch was resolved, or None. A snapshot archived before that index may have come from the corrupt replica.
    """

    log: LogStore
    digest_at: Callable[[LogIndex], bytes | None]
    purge_upto: Callable[[], LogIndex]
    """Returns the index up to which the member wants to erase its log, and so waits for the archive."""
    diverged_upto: Callable[[], LogIndex | None]
    """Returns the log index at which the nodes' last disagreement about their state hashes ended, if there was one."""


class SegmentWriter:
    """Uploads new Raft log entries to the archive.

    The caller must subscribe it to state changes as a `StateCache`, and pass all applied entries to `note_applied`.
    """

    def __init__(
        self,
        destination: Destination,
        source: LogSource,
        *,
        consensus: Consensus,
        keyring: Keyring,
        entropy: Entropy,
        on_fault: Callable[[], None],
    ) -> None:
        """Creates the writer.

        `on_fault` is called if this node can't append to the archive without a gap, for example because it no longer
        has the Raft log entries that follow the last archived one.
        """
        self._destination = destination
        self._source = source
        self._consensus = consensus
        self._keyring = keyring
        self._entropy = entropy
        self._on_fault = on_fault
        self._stand_in_s = entropy.jitter().uniform(*STAND_IN_S)
        self.failure: str | None = None
        """The store's error at the last attempt, until the archive advances."""
        self._wanted = consensus.view.applied_index  # The newest entry that must be archived.
        self._key_written = self._wanted  # The newest entry that may have created key material.
        self._waiting: tuple[LogIndex, float] | None = None  # The oldest such entry that isn't archived, and its time.
        self._deferred_bytes = 0
        self._woken = trio.Event()
        self._voids: set[LogIndex] = set()
        self._scanned = LogIndex(0)  # The settled index at the last attempt. A backlog ends before it.

    @property
    def lag_s(self) -> float:
        """The age in seconds of the oldest write that isn't archived yet."""
        return 0.0 if self._waiting is None else trio.current_time() - self._waiting[1]

    def has_entries_after(self, index: LogIndex) -> bool:
        return self._source.log.first_index <= index + 1

    def invalidate(self, touched: Iterable[tuple[int, bytes]]) -> None:
        if any(table == Table.KEYS for table, _ in touched):
            self._key_written = self._consensus.view.applied_index
            # Tick and RecordArchivedSegment are deferrable, but can complete a rotation that waited for the archive.
            self.want(self._key_written)
            if self._destination.is_leader:
                self._woken.set()

    def note_applied(self, entries: Sequence[Entry]) -> None:
        wanted = self._wanted
        for entry in entries:
            self._deferred_bytes += entry_bytes(entry)
            if not _is_deferrable(entry) or self._deferred_bytes >= DEFERRED_BYTES_MAX:
                wanted, self._deferred_bytes = entry.index, 0
        self.want(wanted)  # Even if it is unchanged: these entries may have recorded the awaited segment.

    def clear(self) -> None:
        self.want(self._consensus.view.applied_index)

    def want(self, index: LogIndex) -> None:
        """Asks this writer to upload the Raft log up to `index` to the archive. It doesn't wait for the upload."""
        self._wanted = max(self._wanted, index)
        archive = self._destination.archive()
        end = 0 if archive is None or archive.chain is None else archive.chain.end
        if self._waiting is not None and self._waiting[0] <= end:
            self._waiting, self.failure = None, None
        if self._waiting is None and self._wanted > end:
            self._waiting = self._wanted, trio.current_time()
            self._woken.set()

    async def flush(self) -> None:
        """Waits until all applied Raft log entries are archived, or archiving them proves impossible.

        There is no timeout, so the caller must set one.
        """
        self.want(index := self._consensus.view.applied_index)
        while self.failure is None and self._destination.is_leader:
            archive = self._destination.archive()
            if archive is None or archive.chain is None or archive.chain.end >= index:
                return
            await trio.sleep(URGENT_INTERVAL_S)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        backoff, began = Backoff(first_s=RETRY_S, longest_s=RETRY_S_MAX), -inf
        while True:
            self._woken = trio.Event()
            wait_s = self._due_in_s(began)
            if wait_s > 0:
                with trio.move_on_after(max(wait_s, WAIT_S_MIN)):
                    await self._woken.wait()
                continue
            began = trio.current_time()
            if await self._try_segment():
                backoff.reset()
            else:
                await trio.sleep(backoff.take())

    def _due_in_s(self, began: float) -> float:
        """Returns the seconds until this node should upload the next Raft log segment, or check for new entries.

        `began` is the time at which the node's last attempt to upload began.
        """
        archive, view = self._destination.archive(), self._consensus.view
        if archive is None:
            return LOOK_EVERY_S
        if archive.chain is None:
            return INTERVAL_S / 10 if self._destination.is_leader else INTERVAL_S
        is_long = view.applied_index - archive.chain.end >= DEFERRED_ENTRIES_MAX
        self.want(view.applied_index if is_long else min(self._source.purge_upto(), view.applied_index))
        if self._waiting is None:
            return LOOK_EVERY_S
        if not self._destination.is_leader:  # It may become the leader meanwhile.
            return min(self._stand_in_s - self.lag_s, INTERVAL_S / 2)
        is_urgent = max(self._key_written, self._scanned) > archive.chain.end
        return began + (URGENT_INTERVAL_S if is_urgent else INTERVAL_S) - trio.current_time()

    async def _try_segment(self) -> bool:
        """Tries to archive the next log entries as one segment. Returns whether the archive has advanced."""
        archive = self._destination.archive()
        if archive is None or archive.chain is None or not await self._is_settled():
            return False
        if not self.has_entries_after(archive.chain.end):
            self._on_fault()
            return False
        try:
            await self._check_end(archive, archive.chain)
            return await self._write(archive, archive.chain)
        except (ObjectStoreFailed, KmsError) as error:
            if self.failure != str(error):
                log.warning("can't archive", place=self._destination.place, reason=str(error))
            self.failure = str(error)
            return False

    async def _check_end(self, archive: ArchiveRecord, chain: ArchiveChain) -> None:
        if (fault := await self._destination.check_end(archive, chain)) is not None:
            self._on_fault()
            raise ObjectStoreFailed(fault.value)

    async def _is_settled(self) -> bool:
        """Waits until all serving nodes have applied the Raft log as far as this node has.

        Archive uploads are recorded in the log, so the wait ensures that those nodes know of the previous upload before
        this node starts the next. Returns False after a timeout, or if this node isn't allowed to serve requests.
        """
        with trio.move_on_after(SETTLED_S_MAX):
            await self._consensus.settled(self._consensus.view.applied_index)
            return self._consensus.may_serve()
        return False

    async def _write(self, archive: ArchiveRecord, chain: ArchiveChain) -> bool:
        content = await self._read(LogIndex(chain.end + 1))
        current = self._destination.archive()
        if content is None or current is None or current.chain is None or current.chain.end_id != chain.end_id:
            return False
        # The chain is unchanged, so the recovery key still is the one for these entries.
        view, entries = self._consensus.view, content.entries
        position = ArchivedSegment(names.new_id(self._entropy), chain.end_id, entries[0].index, entries[-1].index)
        sealed = seal_segment(
            content,
            origin=self._destination.origin(archive),
            position=position,
            snapshot=chain.snapshot,
            version=region_version(view),
            time=newest_stamp(entries),
            key=current_recovery_key(view, self._keyring),
            entropy=self._entropy,
        )
        await self._destination.create(archive, names.segment_name(position), sealed)
        self.failure = None
        return await self._destination.record(RecordArchivedSegment(position))

    async def _read(self, first: LogIndex) -> SegmentContent | None:
        """Reads the next batch of Raft log entries to archive, starting at the index `first`.

        Only entries that all serving nodes have applied are read. Returns None if there are none, or if they were
        compacted away.
        """
        stored, settled = self._source.log, self._consensus.settled_index
        with trio.move_on_after(SETTLED_S_MAX):
            while not self._destination.is_stored(settled):  # noqa: ASYNC110  # No event marks the end of that sync.
                await trio.sleep(URGENT_INTERVAL_S / 10)
            entries: list[Entry] = []
            end, bytes_left = LogIndex(min(settled + 1, first + ENTRIES_MAX)), ENTRIES_BYTES_MAX
            while bytes_left > 0 and (
                some := stored.entries(LogIndex(first + len(entries)), end, min(READ_BYTES, bytes_left))
            ):
                entries += some
                bytes_left -= sum(map(entry_bytes, some))
                await trio.lowlevel.checkpoint()
            if entries and await self._find_voids(first, settled):
                last = entries[-1].index
                voids = tuple(sorted(index for index in self._voids if index <= last))
                return SegmentContent(tuple(entries), voids, self._source.digest_at(last) or b"")
        return None

    async def _find_voids(self, first: LogIndex, settled: LogIndex) -> bool:
        """Collects in `_voids` the log indexes of commands cancelled because a majority failed to apply them.

        A restore must skip them too. A command is cancelled by a later `DECISION` entry, so this scans the log from
        `first` to `settled` for such entries. Returns False if the log was compacted during the scan.
        """
        self._voids = {index for index in self._voids if index >= first}
        self._scanned = max(self._scanned, LogIndex(first - 1))
        while self._scanned < settled:
            some = self._source.log.entries(LogIndex(self._scanned + 1), LogIndex(settled + 1), READ_BYTES)
            if not some:
                return False
            decisions = (decode_decision(entry) for entry in some if entry.kind is EntryKind.DECISION)
            self._voids.update(one.command for one in decisions if one.is_void and one.command >= first)
            self._scanned = some[-1].index
            await trio.lowlevel.checkpoint()
        return True


def _is_deferrable(entry: Entry) -> bool:
    if entry.kind is EntryKind.COMMAND:
        return tag_of(entry.payload[STAMP_BYTES:]) in DEFERRABLE_TAGS
    return entry.kind is EntryKind.LEADER
