"""Creates backups on a node, for clients to download part by part.

The node copies its latest state to a file next to its stores, verifies every row of the copy, and encrypts each part on
request. The copy retains data that the region may delete later, so it is erased within about a minute of the last read.

A failure while the copy is made and verified raises a `StoreError`, as it does for any snapshot. After that the copy is
expendable: if it is deleted, altered or unreadable, only its backup fails, and the node goes on serving.
"""

from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Final

import structlog
import trio

from keycluster.cluster.crypto.hierarchy import Generations, GenerationUnknown, Keyring
from keycluster.cluster.crypto.token import TokenInvalid
from keycluster.cluster.environment import Disk, Entropy
from keycluster.cluster.raft.messages import SnapshotMeta
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.backups import SetRecoveryKey, load_recovery_key
from keycluster.cluster.schema.region.clock import load_clock
from keycluster.cluster.schema.region.records import load_region, region_version
from keycluster.cluster.schema.region.rotation import load_generations
from keycluster.cluster.store.errors import store_errors
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.wire.errors import (
    ConflictException,
    KMSInternalException,
    LimitExceededException,
    NotFoundException,
)
from keycluster.node.common.identity.recovery_key import RecoveryKey
from keycluster.node.kms.upkeep.backup.format import PART_BYTES, PartCipher, begin_backup, read_head
from keycluster.node.kms.upkeep.consensus.interface import Consensus, NoSpaceForCopy, StateCopy
from keycluster.node.kms.upkeep.identity.domain_keys import lacking
from keycluster.node.kms.upkeep.identity.recovery_wraps import open_authentication_key, seal_recovery_key

KEPT_S: Final = 60.0
"""Time for which a backup is kept after its last read. Longer than a client takes to resume after a broken connection.
"""
LOOK_EVERY_S: Final = 10.0
ID_BYTES: Final = 16

log = structlog.get_logger(__name__)


@dataclass(slots=True)
class Backup:
    """The backup that clients can currently download from this node."""

    id: str
    head: bytes
    parts: int
    cipher: PartCipher
    checksums: tuple[bytes, ...]
    read_at: float
    is_read: bool = False
    """Whether the last part has been read."""


class BackupProducer:
    """Creates and serves this node's backups, one at a time: a copy may need as much disk space as the state itself."""

    def __init__(
        self,
        *,
        region: str,
        path: Path,
        consensus: Consensus,
        keyring: Keyring,
        entropy: Entropy,
        disk: Disk,
    ) -> None:
        """`path` is the file that receives the copy of the state."""
        self._region = region
        self._path = path
        self._consensus = consensus
        self._keyring = keyring
        self._entropy = entropy
        self._disk = disk
        self._backup: Backup | None = None
        self._may_have_copy = False
        """Whether the file may exist. It can without a backup, after `begin` or an erasure has failed."""
        self._turn = trio.Lock()
        """Locks the copy of the state. The cleanup also takes this lock, so conflicts are detected by `_beginning`."""
        self._beginning = trio.Lock()

    def seal(self, key: RecoveryKey, *, replaces: bytes) -> SetRecoveryKey:
        """Builds the command that sets `key` as the region's recovery key. See `seal_recovery_key`."""
        in_use = [generation.number for generation in load_generations(self._consensus.view)]
        generations = tuple(held for held in self._keyring.export() if held[0] in in_use)
        return seal_recovery_key(key, generations, replaces=replaces, keyring=self._keyring, entropy=self._entropy)

    async def begin(self, *, with_region_id: bool = False, with_era: bool = False, with_fork: bool = False) -> Backup:
        """Starts a backup by copying the current state. Raises KmsError."""
        if self._beginning.locked() or (self._backup is not None and self._is_fetched(self._backup)):
            raise ConflictException("Another backup is being fetched from this node: try another node, or retry later")
        async with self._beginning, self._turn:
            await self._erase()
            if self._may_have_copy:
                raise KMSInternalException("This node can't erase its previous copy of the state. Try another node.")
            if not self._consensus.may_serve():
                raise KMSInternalException("This node can't serve at the moment. Try another node of the region.")
            view = self._consensus.view
            key, version, clock = current_recovery_key(view, self._keyring), region_version(view), load_clock(view)
            region = load_region(view)
            try:
                copy, generations = await self._copy()
            except NoSpaceForCopy:
                raise LimitExceededException(
                    "This node's disk has too little free space for a copy of the state: try another node"
                ) from None
            head, cipher = begin_backup(
                key,
                region=self._region,
                region_id=region.region_id if with_region_id and region is not None else "",
                era=clock.era if with_era and clock is not None else None,
                fork=region.fork if with_fork and region is not None else None,
                version=version,
                taken=ClusterTime(0) if clock is None else clock.time,
                snapshot=copy.snapshot,
                snapshot_bytes=copy.size,
                generations=generations,
                entropy=self._entropy,
            )
            backup_id = self._entropy.random_bytes(ID_BYTES).hex()
            self._backup = Backup(backup_id, head, read_head(head).parts, cipher, copy.checksums, trio.current_time())
            log.info("backup started", index=copy.snapshot.index, parts=self._backup.parts)
            return self._backup

    async def _copy(self) -> tuple[StateCopy, Generations]:
        """Copies the state and returns all domain keys with it, since the region may rotate them during the copy."""
        self._may_have_copy = True
        with self._keyring.pinned():
            copy = await self._consensus.copy_state(self._path)
            await self._consensus.settled(copy.snapshot.index)  # The copy may be ahead of the view and the keyring.
            view = self._consensus.view
            if view.applied_index < copy.snapshot.index or lacking(self._keyring, view):
                raise KMSInternalException("This node isn't up to date. Try another node of the region.")
            return copy, self._keyring.export()

    async def read(self, backup_id: str, number: int) -> bytes:
        """Returns one encrypted part of the backup. Repeated reads return the same bytes. Raises KmsError."""
        async with self._turn:
            backup = self._backup
            if backup is None or backup.id != backup_id or number >= backup.parts:
                raise NotFoundException("This node no longer has the backup: start a new one")
            backup.read_at = trio.current_time()
            backup.is_read = backup.is_read or number == backup.parts - 1
            plain, checksum = await self._read_copy(number)
            if checksum != backup.checksums[number]:  # Once encrypted, the damage would pass as authentic.
                await self._erase()
                log.error("the disk has altered a backup's verified copy of the state", path=str(self._path))
                raise KMSInternalException("This node's disk has damaged the backup. Try another node of the region.")
            return backup.cipher.seal(number, plain)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Erases the copy of the state once it has been downloaded or abandoned. Runs until cancelled."""
        task_status.started()
        while True:
            await trio.sleep(LOOK_EVERY_S)
            async with self._turn:
                if self._may_have_copy and (self._backup is None or not self._is_fetched(self._backup)):
                    await self._erase()

    @property
    def may_have_copy(self) -> bool:
        return self._may_have_copy

    async def discard(self) -> None:
        """Erases the copy of the state now. If that fails, `may_have_copy` stays true."""
        async with self._turn:
            await self._erase()

    def _is_fetched(self, backup: Backup) -> bool:
        """Whether a client is still downloading the backup."""
        return not backup.is_read and trio.current_time() - backup.read_at <= KEPT_S

    async def _read_copy(self, number: int) -> tuple[bytes, bytes]:
        """Returns one part of the copy, and its checksum. If the read fails, ends the backup and raises KmsError."""
        try:
            return await self._disk.run(lambda: _read_part(self._disk, self._path, number))
        except OSError as error:
            log.warning("can't read a backup's copy of the state", path=str(self._path), reason=str(error))
        await self._erase()
        raise KMSInternalException("This node can't read its copy of the state. Try another node of the region.")

    async def _erase(self) -> None:
        """Ends the backup and removes the copy. A failure is only logged, so that it hides no earlier error."""
        self._backup, self._may_have_copy = None, True
        try:
            await self._disk.run(lambda: self._disk.remove(self._path))
        except OSError as error:
            log.warning("can't erase a backup's copy of the state", path=str(self._path), reason=str(error))
        else:
            self._may_have_copy = False


def measure_copy(disk: Disk, path: Path, snapshot: SnapshotMeta) -> StateCopy:
    """Takes the size and the checksums of a copy of the state. Blocking. Raises `StoreError`."""
    with store_errors(path):
        size = disk.size(path)
        checksums = tuple(_read_part(disk, path, number)[1] for number in range(-(-size // PART_BYTES)))
    return StateCopy(snapshot, size, checksums)


def _read_part(disk: Disk, path: Path, number: int) -> tuple[bytes, bytes]:
    content = disk.read_at(path, number * PART_BYTES, PART_BYTES)
    return content, sha256(content).digest()


def current_recovery_key(view: StateReader, keyring: Keyring) -> RecoveryKey:
    """Returns the key to which backups are encrypted now. Raises KmsError."""
    record = load_recovery_key(view)
    if record is None:
        raise ConflictException("The region has no recovery key yet: first run `keycluster recovery-key create`")
    try:
        return RecoveryKey(record.public_key, open_authentication_key(record, keyring))
    except (TokenInvalid, GenerationUnknown) as error:
        raise KMSInternalException("", detail=f"the recovery key: {error}") from None
