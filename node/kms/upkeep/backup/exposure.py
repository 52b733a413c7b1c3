"""Counts the keys and key materials that neither the archive nor the last verified backup has.

The replicated state has no index for this, so each node counts for itself: it scans the keys once, and then reads only
those that were written. A write only notes the key's id. If the archive gets the write soon, the key is never read.
"""

from collections.abc import Callable, Iterable
from itertools import islice, takewhile
from typing import Final, NamedTuple

import trio
from msgspec import Struct
from msgspec.structs import replace

from keycluster.cluster.schema.keys.records import BackingKey, KeyRecord
from keycluster.cluster.schema.records import StateReader, Table, decode_record, load
from keycluster.cluster.schema.region.archive import load_archive
from keycluster.cluster.schema.region.backups import load_current_backup
from keycluster.cluster.store.state import StateView
from keycluster.cluster.types import SECOND, ClusterTime, LogIndex
from keycluster.cluster.wire.admin import BackupExposure
from keycluster.node.common.concurrency.pacing import pause_scan, scan_page

PAGE_KEYS: Final = 64
PAUSE_S: Final = 0.025
"""The shortest pause after a page. It limits the tracker to about 2,500 written keys a second."""
DELAY_S: Final = 3.0
"""The time for which a written key is left unread, so that the archive can get it first."""
RECOUNT_S: Final = 600.0
"""The shortest interval between the scans that correct approximate totals."""
TRACKED_MAX: Final = 10_000
"""The unprotected keys that are tracked one by one. Any others are only summed."""
WRITTEN_MAX: Final = 50_000
"""The written keys that may wait to be read. Beyond that, a scan replaces them."""

_KEYS: Final = int(Table.KEYS)
_ACCOUNT_KEYS: Final = int(Table.ACCOUNT_KEYS)
_ACCOUNT_BYTES: Final = 12
_HORIZON_TABLES: Final = frozenset(map(int, (Table.ARCHIVE, Table.LAST_BACKUP, Table.RECOVERY_KEY)))


class Horizon(NamedTuple):
    """The newest point to which the region could be restored."""

    log_index: LogIndex
    time: ClusterTime
    unindexed: ClusterTime | None
    """The time of the last backup, if it was recorded without its index."""

    def covers(self, key: KeyRecord, material: BackingKey) -> bool:
        if material.index <= self.log_index:
            return True
        return self.unindexed is not None and _arrival(key, material) <= self.unindexed


def load_horizon(state: StateReader, *, counts_archive: bool) -> Horizon:
    archive, backup = load_archive(state), load_current_backup(state)
    index, time = (LogIndex(0), ClusterTime(0)) if backup is None else (backup.index, backup.taken)
    if counts_archive and archive is not None and archive.chain is not None:
        index, time = max(index, archive.chain.end), max(time, archive.time)
    return Horizon(index, time, None if backup is None or backup.index else backup.taken)


def _arrival(key: KeyRecord, material: BackingKey) -> ClusterTime:
    """Estimates when this region got the material. A replica's has the primary's date, and may arrive much later."""
    shared = key.multi_region
    is_received = shared is not None and not shared.is_primary and material is key.backing_keys[-1]
    return ClusterTime(max(material.created, key.created, shared.clock if shared and is_received else 0))


class Totals(Struct, frozen=True, gc=False):
    """The unprotected material of one or more keys."""

    keys: int
    materials: int
    oldest: ClusterTime
    first: LogIndex
    last: LogIndex

    def plus(self, other: Totals | None) -> Totals:
        if other is None:
            return self
        return Totals(
            self.keys + other.keys,
            self.materials + other.materials,
            min(self.oldest, other.oldest),
            min(self.first, other.first),
            max(self.last, other.last),
        )


def unprotected(key: KeyRecord, horizon: Horizon) -> Totals | None:
    """Returns the key's material beyond the horizon. A key in HSMs counts without material: a restore would lose it."""
    in_hsms = bool(key.custom_key_store_id)
    found = [one for one in key.backing_keys if (one.token or in_hsms) and not horizon.covers(key, one)]
    if not found:
        return None
    oldest = min(one.created for one in found)
    if key.multi_region is not None or key.imported is not None:  # Replicated and reimported material keeps its date.
        oldest = max(oldest, key.created, horizon.time)
    indices = [one.index for one in found]
    return Totals(1, 0 if in_hsms else len(found), oldest, min(indices), max(indices))


class ExposureTracker:
    """A `StateCache` of the unprotected keys. `run` keeps it up to date."""

    def __init__(self, view: StateView, counts_archive: Callable[[], bool] = lambda: True) -> None:
        self._view = view
        self._counts_archive = counts_archive
        self._horizon: Horizon | None = None
        self._woken = trio.Event()
        self._cursor: bytes | None = b""  # The last row that the scan has read, or None if it is complete.
        self._tracked: dict[bytes, Totals] = {}
        self._summed: Totals | None = None  # The keys that `_tracked` has no capacity for.
        self._is_approximate = False  # Whether a key in `_summed` may have been written since it was counted.
        self._previous: BackupExposure | None = None  # Reported during a scan that only corrects the totals.
        self._written: dict[bytes, LogIndex] = {}  # Unread keys, with the index of their last write, oldest first.
        self._created: set[bytes] = set()  # Those of them that were created or deleted.

    def invalidate(self, touched: Iterable[tuple[int, bytes]]) -> None:
        written, cursor, index = self._written, self._cursor, self._view.applied_index
        for table, row in touched:
            if table == _KEYS:
                if cursor is None or row <= cursor:
                    written.pop(row, None)
                    written[row] = index
            elif table == _ACCOUNT_KEYS:
                if cursor is None or row[_ACCOUNT_BYTES:] <= cursor:
                    self._created.add(row[_ACCOUNT_BYTES:])
            elif table in _HORIZON_TABLES:
                self._woken.set()
        if len(written) > WRITTEN_MAX:
            self._begin_scan(self._approximation())
        elif written:
            self._woken.set()

    def clear(self) -> None:
        self._begin_scan(None)

    def exposure(self) -> BackupExposure:
        """Returns the counts, which are absent while they are unknown. It first does one page of pending work."""
        self._step(self._view.applied_index)
        if self._cursor is not None:
            return self._previous or BackupExposure()
        if self._written or self._is_approximate:
            return self._approximation() or BackupExposure()
        return self._sum(is_approximate=False)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        recount_at = trio.current_time()
        while True:
            self._woken = trio.Event()
            upto = self._view.applied_index
            if self._cursor is None:
                await trio.sleep(DELAY_S)
            if self._is_approximate and trio.current_time() >= recount_at:
                self._begin_scan(self._approximation())
            is_scanning = self._cursor is not None
            while True:
                with scan_page():
                    if not self._step(upto):
                        break
                await pause_scan(PAUSE_S)
                if self._cursor is not None:  # Unread keys must not pile up during a long scan.
                    upto = self._view.applied_index
            if is_scanning:
                recount_at = trio.current_time() + RECOUNT_S
            if not self._written:
                with trio.move_on_at(recount_at) if self._is_approximate else trio.CancelScope():
                    await self._woken.wait()

    def _step(self, upto: LogIndex) -> bool:
        """Reads a page of the keys written up to that index, and one of the scan. Returns whether it read any."""
        horizon = self._follow_horizon()
        for row in self._written_upto(horizon.log_index, WRITTEN_MAX):
            self._count_written(row, None, may_have_shrunk=False)
        rows = self._written_upto(upto, PAGE_KEYS)
        for row in rows:
            key = load(self._view, Table.KEYS, row, KeyRecord)
            found = None if key is None else unprotected(key, horizon)
            self._count_written(row, found, may_have_shrunk=key is None or key.imported is not None)
        if self._cursor is None:
            return bool(rows)
        page = self._view.scan(Table.KEYS, after=self._cursor or None, limit=PAGE_KEYS)
        for row, stored in page:
            self._add(row, unprotected(decode_record(stored, KeyRecord), horizon))
        self._cursor = page[-1][0] if len(page) == PAGE_KEYS else None
        return True

    def _written_upto(self, index: LogIndex, limit: int) -> list[bytes]:
        due = takewhile(lambda item: item[1] <= index, self._written.items())
        return [row for row, _ in islice(due, limit)]

    def _count_written(self, row: bytes, found: Totals | None, *, may_have_shrunk: bool) -> None:
        """Counts a key again. It may have shrunk if it was deleted, or if its material is imported."""
        del self._written[row]
        is_known = self._tracked.pop(row, None) is not None or self._summed is None
        is_new = row in self._created and found is not None
        self._created.discard(row)
        if is_known or is_new:
            self._add(row, found)
        elif found is not None or may_have_shrunk:
            self._is_approximate = True
            if found is not None and self._summed is not None:  # The totals must outlast any horizon before this key.
                self._summed = self._summed.plus(replace(found, keys=0, materials=0))
            self._woken.set()

    def _add(self, row: bytes, found: Totals | None) -> None:
        if found is not None and len(self._tracked) < TRACKED_MAX:
            self._tracked[row] = found
        elif found is not None:
            self._summed = found.plus(self._summed)

    def _follow_horizon(self) -> Horizon:
        """Drops the keys that have become protected. Begins a scan if that can't be done from the totals."""
        old, new = self._horizon, load_horizon(self._view, counts_archive=self._counts_archive())
        self._horizon = new
        if old is None or (old.log_index, old.unindexed) == (new.log_index, new.unindexed):
            return new
        index, summed = new.log_index, self._summed
        self._previous = None
        if summed is not None and summed.last <= index:
            self._summed, self._is_approximate, summed = None, False, None
        if index < old.log_index or old.unindexed != new.unindexed or (summed is not None and summed.first <= index):
            self._begin_scan(None)
            return new
        self._tracked = {row: one for row, one in self._tracked.items() if one.last > index}
        for row, one in self._tracked.items():
            if one.first <= index:
                self._written.setdefault(row, self._view.applied_index)
        return new

    def _begin_scan(self, previous: BackupExposure | None) -> None:
        self._cursor, self._previous = b"", previous
        self._tracked, self._summed, self._is_approximate = {}, None, False
        self._written, self._created = {}, set()
        self._woken.set()

    def _approximation(self) -> BackupExposure | None:
        """Returns the present totals, or None rather than a zero that may be false."""
        if self._cursor is not None:
            return self._previous
        return self._sum(is_approximate=True) if self._tracked or self._summed else None

    def _sum(self, *, is_approximate: bool) -> BackupExposure:
        parts = [*self._tracked.values(), *filter(None, [self._summed])]
        return BackupExposure(
            keys=sum(one.keys for one in parts),
            materials=sum(one.materials for one in parts),
            oldest=min(one.oldest for one in parts) / SECOND if parts else None,
            approximate=is_approximate,
        )
