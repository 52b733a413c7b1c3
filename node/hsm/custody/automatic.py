"""Stores a backup in a bucket or directory after each change (docs/hsm/backups.md, "Automatic backups").

Every HSM node writes its own series of backups, so no node has to be elected for the job. A restore merges the newest
backup of each node (`officer/stored_backups.py`). A node that lags or has a wrong clock therefore can't cause other
nodes' keys to be left out.
"""

import errno
import hashlib
import math
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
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
from keycluster.cluster.wire import hsm_features
from keycluster.cluster.wire.hsm import HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_custody import BackupState, SetBackupStore
from keycluster.cluster.wire.hsm_facts import Fact, FactKind
from keycluster.cluster.wire.hsm_officer import Health, ReadHealth
from keycluster.node.hsm.custody import backup_store
from keycluster.node.hsm.custody.backup_store import DAY_S, HOUR_S, ListedBackup
from keycluster.node.hsm.custody.coverage import BackupContents
from keycluster.node.hsm.custody.recovery_key import BACKUP_RECORDS, last_backup_s
from keycluster.node.hsm.custody.snapshots import SnapshotSource
from keycluster.node.hsm.state.log import HsmLog, NotLogged
from keycluster.node.hsm.state.log_files import LogEntry
from keycluster.node.hsm.state.member_reports import reported_version
from keycluster.node.hsm.state.peer_connections import PeerConnections
from keycluster.node.hsm.state.replicated_state import ReplicatedState
from keycluster.node.hsm.token.interface import TokenError
from keycluster.node.hsm_protocol.facts import content_of
from keycluster.node.settings.toml_file import ConfigError

SETTING: Final = BACKUP_RECORDS + b"store"
"""The name of the `OBJECT` record that holds the settings for automatic backups (`SetBackupStore`)."""
POLL_S: Final = 2.0
ROUND_S: Final = 20.0
"""The interval between checks of the backup store, and the shortest between backups.

It leaves time to repeat one failed attempt within a minute.
"""
RETRY_S: Final = 5.0
LATE_S: Final = 60.0
FIRST_ROUND_S_MAX: Final = 2 * POLL_S
"""The longest that a key's creation waits for the first backup after a start, if no other member has stored one."""
FIRST_ROUND_CHECK_S: Final = 0.25
CHORE_S_MAX: Final = 5.0
"""The time limit for each task that accompanies a periodic backup, apart from writing the backup itself."""
NOT_YET: Final = "no backup has been stored yet"
NOT_SHARED: Final = "the directory has no other member's backup, so it may be on this machine: mount a shared one"
OTHER_USER: Final = "permission denied: all members need the numeric user id that owns the directory, and this has %d"
FAILING_EVERYWHERE: Final = (
    "nothing was created, because automatic backups work at no member: repair them (`keycluster hsm backup status` "
    "shows the cause), or run `keycluster hsm backup off`"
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

    @property
    def setting(self) -> SetBackupStore:
        return SetBackupStore("") if self.record is None else content_of(self.record, SetBackupStore)


class AutomaticBackups:
    """The background task that writes, checks and deletes this HSM node's automatic backups. It is safe to restart."""

    def __init__(
        self,
        state: ReplicatedState,
        others: PeerConnections,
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
        self._others = others
        self._member_trouble = trouble
        self._log = hsm_log
        self._environment = environment
        self._open_store = open_store
        self._series = _Series(None)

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

    async def require_working(self) -> None:
        """Raises `HsmRefusal` if automatic backups are on, but work neither here nor at a member that this one reaches.

        Call it before creating anything permanent. Otherwise, during an outage of the store:
          1. A client creates a key, and encrypts with it for days.
          2. The cluster is lost, and with it a key that the officer expected in a backup within a minute.
        """
        until = trio.current_time() + FIRST_ROUND_S_MAX
        while not await self._is_off_or_working():
            if self._series.trouble != NOT_YET or trio.current_time() >= until:
                raise HsmRefusal(HsmCode.BACKUPS_FAILING, FAILING_EVERYWHERE)
            await trio.sleep(FIRST_ROUND_CHECK_S)

    async def _is_off_or_working(self) -> bool:
        series = self._current()
        if not series.setting.place or not series.trouble:
            return True
        # An older member can't be asked, and its backups may work.
        if any(reported_version(self._state, node) < hsm_features.BACKUP_GATE.since for node in self._others.reached):
            return True
        return any(each.has_automatic_backups for each in (await self._others.ask(ReadHealth(), Health)).values())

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
        task_status.started()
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
            return
        series.trouble, series.passed_at, series.verified_s = "", began, last.time_s
        self.snapshots.coverage.stored = last.contents
        if began - series.pruned_at >= HOUR_S and series is self._current():
            with trio.move_on_after(CHORE_S_MAX):
                series.warning = await self._prune(store, series.setting.keep_days)
                series.pruned_at = began

    def _is_outdated(self, last: _WrittenBackup) -> bool:
        records = self._state.store
        if any(self.snapshots.coverage.needs_backup(record) for _, record in records.after(last.place)):
            return True
        last.place = records.last_place
        # A daily backup proves that writes still work, and outruns a bucket's own expiry rule.
        return trio.current_time() - last.written_at >= DAY_S

    async def _write(self, store: ObjectStore, last: _WrittenBackup | None) -> _WrittenBackup:
        state, node = self._state, self._state.me.node
        earlier = (last and await self._list(store, node, start=last.name)) or await self._list(store, node)
        place = state.store.last_place
        snapshot = await self.snapshots.take(id_prefix=backup_store.id_prefix(state.chain.generation, earlier))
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
        return _WrittenBackup(name, len(content), digest, snapshot.contents, place, time // SECOND, trio.current_time())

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
