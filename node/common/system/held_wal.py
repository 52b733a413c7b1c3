"""Puts back a write-ahead log that was deleted while SQLite has it open (decisions/damage.md).

SQLite keeps writing to the deleted file, so a crash would lose every commit since the last checkpoint. Stopping is no
remedy, because such a clean-up is usually run on all nodes. Reopening would need all readers to pause. So the content
is copied back, and SQLite's descriptors are pointed at the copy. It holds no lock on a WAL.
"""

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import structlog

from keycluster.node.common.system import operating_system

log = structlog.get_logger(__name__)


class RealHeldWal:
    """Implements `HeldWal`. `rename` is `Disk.rename`."""

    def __init__(self, database: Path, rename: Callable[[Path, Path], None]) -> None:
        self._database, self._identity, self._rename = database, database.stat(), rename
        self._path = database.with_name(f"{database.name}-wal")
        self._file = self._path.open("rb", buffering=0)
        self._name = self._current_name()

    def _current_name(self) -> str:
        # Not stat: that may wait for the disk, and would make the next sync write the inode too.
        link = f"/proc/self/fd/{self._file.fileno()}"
        return os.readlink(link) if operating_system.IS_LINUX else ""  # `Path` takes longer than the call.

    def is_lost(self) -> bool:
        return not self._file.closed and self._current_name() != self._name

    def restore(self) -> None:
        # If the directory was replaced by a copy, this WAL doesn't belong to its database. A start-up check names that.
        if not self._is_database_in_place():
            return
        unfinished = self._path.with_name(f"{self._path.name}.new")
        try:
            with open(os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as copy:
                self._file.seek(0)
                shutil.copyfileobj(self._file, copy)
            self._rename(unfinished, self._path)
        finally:
            unfinished.unlink(missing_ok=True)  # A partial copy would keep the disk's last free space.
        self.follow()
        log.warning("a write-ahead log was deleted, and is restored: never delete these files", path=str(self._path))

    def follow(self) -> None:
        if not (self._is_database_in_place() and self._path.exists()):
            return
        lost = os.fstat(self._file.fileno())
        with self._path.open("r+b", buffering=0) as restored:
            for descriptor in operating_system.open_descriptors():
                if operating_system.is_descriptor_of(descriptor, lost):
                    os.dup2(restored.fileno(), descriptor, inheritable=False)
        # The directory may have been moved behind a link. If the new file is gone already, it must count as lost.
        self._name = self._current_name().removesuffix(" (deleted)")

    def _is_database_in_place(self) -> bool:
        return self._database.exists() and os.path.samestat(self._database.stat(), self._identity)

    def close(self) -> None:
        self._file.close()
