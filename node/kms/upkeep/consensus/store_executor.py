"""Runs blocking work on a node's stores, and retries it while their disk is full.

A write that runs out of space has no effect, because SQLite rolls back its transaction. So it is retried until there is
space. Meanwhile the node adds nothing to its log or state, and a leader transfers leadership, as it does if its disk
stalls. Audit records can't be written either, so no requests are served (`node/kms/audit/spool.py`).
"""

import errno
from collections.abc import Callable
from pathlib import Path
from typing import Final

import structlog
import trio

from keycluster.cluster.environment import Disk, Inodes
from keycluster.cluster.store.errors import DiskFull

TRY_AGAIN_S: Final = 1.0
LOW_BYTES: Final = 1 << 30
"""Operators are warned if less space than this is free."""
LOW_INODES: Final = 100_000
LOW_INODES_SHARE: Final = 10
"""They are also warned if fewer than `LOW_INODES` are free, and less than 1/`LOW_INODES_SHARE` of all."""


log = structlog.get_logger(__name__)


class StoreExecutor:
    """Runs store operations in a worker thread, and tracks the free space on the stores' disk."""

    def __init__(self, disk: Disk, folder: Path) -> None:
        self._disk = disk
        self._folder = folder
        self._free: int | None = None
        self._inodes = Inodes(0, 0)
        self._held_up = 0

    async def run[T](self, work: Callable[[], T]) -> T:
        """Runs `work` and returns its result, retrying while the disk is full. Any other error propagates."""
        try:
            return await self._disk.run(work)
        except (DiskFull, OSError) as error:
            if not is_for_lack_of_room(error):
                raise
        return await self._repeat(work)

    async def _repeat[T](self, work: Callable[[], T]) -> T:
        if not self._held_up:
            log.warning("the disk is full: this node can't write until space is freed", folder=str(self._folder))
        self._held_up += 1
        try:
            while True:
                await trio.sleep(TRY_AGAIN_S)
                try:
                    return await self._disk.run(work)
                except (DiskFull, OSError) as error:
                    if not is_for_lack_of_room(error):
                        raise
        finally:
            self._held_up -= 1
            if not self._held_up:
                log.info("the disk has free space again", folder=str(self._folder))

    async def measure(self) -> int:
        """Returns the number of free bytes on the disk, and remembers it and the inodes for `warning`."""
        free, self._inodes = await self.run(lambda: (self._disk.free(self._folder), self._disk.inodes(self._folder)))
        self._free = free
        return free

    @property
    def free_bytes(self) -> int | None:
        """The free space at the last `measure`, or None before the first."""
        return self._free

    def warning(self) -> str | None:
        """Returns a warning if the disk is full or nearly full, or None."""
        if self._inodes.free < min(LOW_INODES, self._inodes.total // LOW_INODES_SHARE):
            return (
                f"the disk of {self._folder} has only {self._inodes.free:,} inodes left, and without any this node "
                "can't serve requests: enlarge the disk, or delete other files, however small"
            )
        if self._held_up:
            return f"the disk of {self._folder} is full: this node can't serve requests until space is freed"
        if self._free is None or self._free >= LOW_BYTES:
            return None
        return f"the disk of {self._folder} has only {self._free >> 20:,} MiB left: free some space before it is full"


def is_for_lack_of_room(error: Exception) -> bool:
    return isinstance(error, DiskFull) or (isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT))
