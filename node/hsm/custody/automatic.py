"""Stores a backup in a bucket or directory after each change (docs/hsm/backups.md, "Automatic backups").

Every HSM node writes its own series of backups, so no node has to be elected for the job. A restore merges the newest
backup of each node (`officer/stored_backups.py`). A node that lags or has a wrong clock therefore can't cause other
nodes' keys to be left out.

The creation of a key waits for a backup that has it (`ahead_of`). Other changes wait for the next periodic round.
"""

import errno
import hashlib
import math
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NoReturn
from uuid import UUID

import structlog
import trio

from keycluster.cluster.environment import (
    Bucket,
    Environment,
    ObjectStore,
    ObjectStoreFailed,
    ObjectStoreUnfit,
    ObjectTaken,
    ObjectTooLarge,
)
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.hsm import HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_custody import BackupState, SetBackupStore
from keycluster.cluster.wire.hsm_facts import Fact, FactKind
from keycluster.node.common.hsm_protocol.facts import content_of
from keycluster.node.common.settings.toml_file import ConfigError
from keycluster.node.hsm.custody import backup_store
from keycluster.node.hsm.custody.backup_store import DAY_S, HOUR_S, ListedBackup
from keycluster.node.hsm.custody.coverage import BackupContents
from keycluster.node.hsm.custody.recovery_key import BACKUP_RECORDS, last_backup_s
from keycluster.node.hsm.custody.snapshots import SnapshotSource
from keycluster.node.hsm.state.log import HsmLog, NotLogged
from keycluster.node.hsm.state.log_files import LogEntry
from keycluster.node.hsm.state.replicated_state import ReplicatedState
from keycluster.node.hsm.token.interface import TokenError

SETTING: Final = BACKUP_RECORDS + b"store"
"""The name of the `OBJECT` record that holds the settings for automatic backups (`SetBackupStore`)."""
POLL_S: Final = 2.0
ROUND_S: Final = 20.0
"""The interval between checks of the backup store, and the shortest between backups that no creation awaits.

It leaves time to repeat one failed attempt within a minute.
"""
RETRY_S: Final = 5.0
LATE_S: Final = 60.0
CREATION_S_MAX: Final = 30.0
"""The longest that the creation of a key waits for its backup."""
PAUSE_S_MAX: Final = 1.0
"""The longest pause between two backups that creations wait for."""
CHORE_S_MAX: Final = 5.0
"""The time limit for each task that accompanies a periodic backup, apart from writing the backup itself."""
NOT_YET: Final = "no backup has been stored yet"
NOT_SHARED: Final = "the directory has no other member's backup, so it may be on this machine: mount a shared one"
OTHER_USER: Final = "permission denied: all members need the numeric user id that owns the directory, and this has %d"
NOT_BACKED_UP: Final = (
    "nothing was created, because this member can't store a backup: repair the automatic backups (`keycluster hsm "
    "backup status` shows the cause), or run `keycluster hsm backup off`"
)
_FAILURES: Final = (ObjectStoreFailed, ObjectStoreUnfit, ObjectTaken, ConfigError, HsmRefusal, TokenError)

OpenStore = Callable[[Path | Bucket, Environment], ObjectStore]

log = structlog.get_logger(__name__)


def no_stores(place: Path | Bucket, _environment: Environment) -> NoReturn:
    raise ObjectStoreUnfit(f"{place} can't be reached from here")


@dataclass(slots=True)
class _WrittenBackup:
    name: str
    size: int
    digest: bytes
    contents: BackupContents
    place: int
    """The sequence number up to which this backup has all of the member's records that need a backup."""
    time_s: int
    written_at: float
    read_at: float = -math.inf
    is_outdated: bool = False


@dataclass(slots=True, eq=False)
class _Creation:
    records: tuple[Fact, ...]
    """The records that aren't stored yet."""
    attempted: trio.Event = field(default_factory=trio.Event)
    is_backed_up: bool = False


@dataclass(slots=True)
class _Series:
    """The progress of a member's automatic backups since their settings were last changed."""

    record: Fact | None
    store: ObjectStore | None = None
    last: _WrittenBackup | None = None
    trouble: str = NOT_YET
    warning: str = ""
    verified_s: int = 0
    """The creation time of the newest backup that has passed a check, in seconds since 1970."""
    passed_at: float = -math.inf
    due_at: float = -math.inf
    pruned_at: float = -math.inf
    interim: list[str] = field(default_factory=list)
    """The names of the backups that were written for creations since the last periodic round."""

    @property
    def setting(self) -> SetBackupStore:
        return SetBackupStore("") if self.record is None else content_of(self.record, SetBackupStore)


class AutomaticBackups:
    """The background task that writes, checks and deletes this HSM node's automatic backups. It is safe to restart."""

    def __init__(
        self,
        state: ReplicatedState,
        snapshots: SnapshotSource,
        *,
        trouble: Callable[[], str],
        hsm_log: HsmLog,
        environment: Environment,
        open_store: OpenStore,
    ) -> None:
        """Sets up this HSM node's automatic backups.

        `trouble` is a callback that returns the reason why the node can't serve requests, or "" if the node is healthy.
        """
        self.snapshots = snapshots
        self._state = state
        self._member_trouble = trouble
        self._log = hsm_log
        self._environment = environment
        self._open_store = open_store
        self._series = _Series(None)
        self._writing = trio.Lock()
        self._creations: list[_Creation] = []
        self._has_creation = trio.Event()

    def status(self) -> BackupState:
        series = self._current()
        return BackupState(
            keys_without_backup=self.snapshots.coverage.keys_without_backup(),
            exposed_keys=len(self.snapshots.fresh.exposed_keys()),
            place=series.setting.place,
            keep_days=series.setting.keep_days,
            trouble=series.setting.place and (self._member_trouble() or series.trouble),
            warning=series.warning,
            last_s=max(series.verified_s, last_backup_s(self._state.store.get) or 0),
            decrypt_only_keys=len(self.snapshots.fresh.decrypt_only_keys()),
        )

    # The `BackupGate` interface.

    def refuse_if_failing(self) -> None:
        series = self._current()
        if series.setting.place and series.trouble not in ("", NOT_YET):
            raise HsmRefusal(HsmCode.BACKUPS_FAILING, NOT_BACKED_UP)

    @asynccontextmanager
    async def ahead_of(self, *records: Fact) -> AsyncIterator[None]:
        # Safety rule 2. Otherwise a client encrypts with a new key, and the cluster is lost before the next round.
        # The backup comes first, because clients find a stored object even if its creation has failed:
        #   1. A client creates a key, the store has just gone away, and the client gets an error.
        #   2. It starts again, finds the key by its name, and encrypts with it for days.
        self.refuse_if_failing()
        creation = _Creation(records)
        self._creations.append(creation)
        try:
            if self._current().setting.place:
                self._has_creation.set()
                with trio.move_on_after(CREATION_S_MAX):
                    await creation.attempted.wait()
                if not creation.is_backed_up:
                    raise HsmRefusal(HsmCode.BACKUPS_FAILING, NOT_BACKED_UP)
            else:
                creation.attempted.set()
            yield
        finally:
            # Until now every backup has had the records, since a restore reads only the newest.
            self._creations.remove(creation)

    # The background task.

    def _current(self) -> _Series:
        """Refreshes and returns the status of this HSM node's automatic backups.

        The status starts afresh whenever the backup settings change. While backups are failing or a check of the backup
        store is overdue, this call also stops counting the keys in automatic backups as backed up.
        """
        if (record := self._state.store.get(FactKind.OBJECT, SETTING)) != self._series.record:
            self._series = _Series(record)
        series = self._series
        if not series.trouble and trio.current_time() - series.passed_at > LATE_S:
            series.trouble = f"no check of the store has finished for {LATE_S:.0f} s"
        if series.trouble:
            # The stored backups may be gone.
            self.snapshots.coverage.stored = BackupContents()
        return series

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._serve_creations)
            nursery.start_soon(self._run_rounds)
            task_status.started()

    async def _serve_creations(self) -> None:
        """Stores one backup for all creations that are waiting, and then one for those that have arrived meanwhile."""
        while True:
            self._has_creation = trio.Event()
            if all(each.attempted.is_set() for each in self._creations):
                await self._has_creation.wait()
            began = trio.current_time()
            with self._state.adoption_lock.connection():  # A backup must not outlast the state that it began with.
                async with self._writing:
                    await self._back_up_creations(self._current())
            # A backup takes longer the more keys there are. A series of creations must leave time to use them.
            await trio.sleep(min(trio.current_time() - began, PAUSE_S_MAX))

    async def _back_up_creations(self, series: _Series) -> None:
        waiting, before = [each for each in self._creations if not each.attempted.is_set()], series.last
        if before is not None and any(each.records for each in waiting):
            before.is_outdated = True
        is_backed_up = not waiting or not series.setting.place or await self._back_up(series)
        if series.last is not None and series.last is not before:
            series.interim.append(series.last.name)
        for creation in waiting:
            creation.is_backed_up = is_backed_up
            creation.attempted.set()

    async def _run_rounds(self) -> None:
        while True:
            await trio.sleep(POLL_S)
            series = self._current()
            if self._member_trouble() or trio.current_time() < series.due_at:
                continue
            series.due_at = trio.current_time() + ROUND_S
            with self._state.adoption_lock.connection():  # A round must not outlast the state that it began with.
                if series.setting.place:
                    await self._round(series)
                self._current()
                with suppress(HsmRefusal, TokenError):
                    await self.snapshots.fresh.release(self.snapshots.coverage.uncovered, seconds_max=CHORE_S_MAX)

    async def _round(self, series: _Series) -> None:
        began = trio.current_time()
        # Only the first member generates, even in a partition: two materials for each key could overflow the tokens.
        if all(self._state.me.node < node for node in self._state.others()):
            await self.snapshots.fresh.generate(seconds_max=CHORE_S_MAX)
        async with self._writing:
            if not await self._back_up(series):
                return
            # Each backup is whole, so a burst of creations would otherwise leave the square of its size.
            # The last one stays, because a restore may be reading it.
            surplus, series.interim = series.interim[:-1], []
        assert series.store is not None
        with trio.move_on_after(ROUND_S / 2), suppress(ObjectStoreFailed):  # `_prune` warns of failed deletions.
            for name in surplus:
                await series.store.remove(name)
        if began - series.pruned_at >= HOUR_S and series is self._current():
            with trio.move_on_after(CHORE_S_MAX):
                series.warning = await self._prune(series.store, series.setting.keep_days)
                series.pruned_at = began

    async def _back_up(self, series: _Series) -> bool:
        """Writes a backup unless the last one is current, and checks it. Returns whether the check has passed."""
        began = trio.current_time()
        try:
            place = backup_store.parse_store(series.setting.place)
            store = series.store = series.store or self._open_store(place, self._environment)
            if series.last is None or self._is_outdated(series.last):
                series.last = await self._write(store, series.last)
            last = series.last
            if not await self._is_intact(store, last):
                series.last = None
                raise ObjectStoreFailed(f"{last.name} is missing, damaged, or followed by another writer's")
            if isinstance(place, Path) and not await self._is_shared(store):
                raise ObjectStoreFailed(NOT_SHARED)
        except _FAILURES as error:
            trouble = OTHER_USER % os.geteuid() if str(error) == os.strerror(errno.EACCES) else str(error)
            if series.trouble != trouble:
                log.warning("automatic backups fail", place=series.setting.place, reason=trouble)
                series.due_at = trio.current_time() + RETRY_S
            series.trouble = trouble or type(error).__name__
            return False
        series.trouble, series.passed_at, series.verified_s = "", began, last.time_s
        self.snapshots.coverage.stored = last.contents
        return True

    def _is_outdated(self, last: _WrittenBackup) -> bool:
        records = self._state.store
        if last.is_outdated:
            return True
        if any(self.snapshots.coverage.needs_backup(record) for _, record in records.after(last.place)):
            return True
        last.place = records.last_place
        # A daily backup proves that writes still work, and outruns a bucket's own expiry rule.
        return trio.current_time() - last.written_at >= DAY_S

    async def _write(self, store: ObjectStore, last: _WrittenBackup | None) -> _WrittenBackup:
        state, node = self._state, self._state.me.node
        earlier = (last and await self._list(store, node, start=last.name)) or await self._list(store, node)
        place, pending = state.store.last_place, [record for each in self._creations for record in each.records]
        snapshot = await self.snapshots.take(pending, id_prefix=backup_store.id_prefix(state.chain.generation, earlier))
        name, time, parts = backup_store.name_of(snapshot.header), snapshot.header.created_at, []
        for part in snapshot.parts:
            parts.append(part)
            await trio.lowlevel.checkpoint()
        content = b"".join(parts)
        await store.create(name, content)
        self._log.put(LogEntry(time, node, "local", "", "StoreBackup", f"{store}/{name}", "", ""))
        with suppress(NotLogged):  # A full disk must not prevent a backup.
            await self._log.kept()
        digest = hashlib.sha256(content).digest()
        now = trio.current_time()
        # A pending record's creation may still fail, and a restore shouldn't bring that object back.
        return _WrittenBackup(
            name, len(content), digest, snapshot.contents, place, time // SECOND, now, is_outdated=bool(pending)
        )

    async def _is_intact(self, store: ObjectStore, last: _WrittenBackup) -> bool:
        """Whether this member's latest automatic backup, `last`, is still in the store and undamaged.

        Every call checks the store's listing. The content is read back only when the backup is new, and then hourly.
        """
        if [each.name for each in await self._list(store, self._state.me.node, start=last.name)] != [last.name]:
            return False
        if trio.current_time() - last.read_at < HOUR_S:
            return True
        with suppress(ValueError):
            key = UUID((await store.encryption_key(last.name) or "").rpartition("/")[2])
            if key.bytes in self._state.keys:
                raise ObjectStoreFailed(f"the bucket is encrypted with the key {key}, which is lost with this cluster")
        try:
            found = await store.read(last.name, bytes_max=last.size)
        except ObjectTooLarge:
            return False
        last.read_at = trio.current_time()
        return found is not None and hashlib.sha256(found.content).digest() == last.digest

    async def _is_shared(self, store: ObjectStore) -> bool:
        """Whether another HSM node, even a removed one, has written to this backup directory.

        If not, the network share is probably not mounted here, and the backups are going to this machine's own disk.
        """
        me = self._state.me
        own = backup_store.member_directory(me.cluster_id, me.node)
        return any(each != own for each in await store.folders(f"{me.cluster_id}/"))

    async def _prune(self, store: ObjectStore, keep_days: int) -> str:
        """Deletes the expired backups written by this HSM node or by removed nodes. Returns a warning, or ""."""
        peers = self._state.others()
        try:
            # A second clock must agree, or one that jumps ahead would delete the whole history.
            # An idle peer stores a backup only daily, so a deletion can be a day late.
            theirs = [each.time_s for node in peers for each in (await self._list(store, node))[-1:]]
            now_s = min(self._environment.clock.wall() / SECOND, max(theirs, default=0))
            for node in sorted(self._state.members().keys() - peers.keys()):
                for name in backup_store.expired(await self._list(store, node), now_s=now_s, keep_days=keep_days):
                    await store.remove(name)
        except ObjectStoreFailed as error:
            return f"expired backups can't be deleted: {error}"
        return ""

    async def _list(self, store: ObjectStore, node: str, *, start: str = "") -> list[ListedBackup]:
        directory = backup_store.member_directory(self._state.me.cluster_id, node)
        return await backup_store.list_backups(store, directory, start=start)
