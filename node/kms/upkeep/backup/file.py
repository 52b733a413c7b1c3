"""Reads a backup file: parses its header, verifies its checksum, and opens it with the recovery key."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Final

from keycluster.cluster.environment import Disk, Entropy
from keycluster.cluster.versions import KNOWN
from keycluster.node.common.identity.recovery_key import OpenRecoveryKey
from keycluster.node.kms.upkeep.backup.format import (
    HASH_BYTES,
    PART_BYTES,
    PREFIX_BYTES,
    TAG_BYTES,
    BackupHead,
    BackupRefused,
    OpenedBackup,
    PartCipher,
    head_length,
    open_backup,
    read_head,
)

READ_BYTES: Final = 1 << 20

Progress = Callable[[int], None]
"""Progress callback: receives the number of bytes processed since the last call."""


def _untold(_count: int) -> None:
    pass


@dataclass(frozen=True, slots=True)
class BackupFile:
    """A backup file whose size and checksum have been verified. Create one with `read`."""

    path: Path
    beginning: bytes
    head: BackupHead

    @classmethod
    def read(cls, path: Path, disk: Disk, *, progress: Progress = _untold) -> BackupFile:
        """Verifies everything that can be verified without a key. Blocking. Raises `BackupRefused` or OSError."""
        prefix = disk.read_at(path, 0, PREFIX_BYTES)
        beginning = disk.read_at(path, 0, PREFIX_BYTES + head_length(prefix))
        size = disk.size(path)
        whole = len(beginning) + HASH_BYTES
        if size > whole:  # Otherwise the header may be truncated and can't be decoded.
            head = read_head(beginning)
            whole += head.snapshot_bytes + head.parts * TAG_BYTES
        if size != whole or size == len(beginning) + HASH_BYTES:
            raise BackupRefused(f"it is incomplete or has the wrong size ({size:,} bytes)")
        digest = sha256()
        for offset in range(0, size - HASH_BYTES, READ_BYTES):
            content = disk.read_at(path, offset, min(READ_BYTES, size - HASH_BYTES - offset))
            digest.update(content)
            progress(len(content))
        if digest.digest() != disk.read_at(path, size - HASH_BYTES, HASH_BYTES):
            raise BackupRefused("it is damaged: its checksum doesn't match")
        return cls(path, beginning, head)

    def check_version(self) -> None:
        """Raises `BackupRefused` if the backup's region version is too new for this release to restore."""
        if self.head.version > KNOWN.newest:
            raise BackupRefused(
                f"it has region version {self.head.version}, which this release doesn't support: install a newer one"
            )

    def open(self, key: OpenRecoveryKey, *, disk: Disk, entropy: Entropy) -> OpenedBackup:
        """Unwraps the backup's secrets with the recovery key. Raises `BackupRefused`."""
        secrets, cipher = open_backup(self.beginning, key, entropy=entropy)
        return OpenedBackup(
            region=self.head.region,
            snapshot=secrets.snapshot,
            snapshot_bytes=self.head.snapshot_bytes,
            generations=secrets.generations,
            content=lambda: self._snapshot(cipher, disk),
        )

    def _snapshot(self, cipher: PartCipher, disk: Disk) -> Iterator[bytes]:
        offset = len(self.beginning)
        for number in range(self.head.parts):
            size = min(PART_BYTES, self.head.snapshot_bytes - number * PART_BYTES) + TAG_BYTES
            yield cipher.open(number, disk.read_at(self.path, offset, size))
            offset += size
