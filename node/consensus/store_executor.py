"""Runs the blocking work on a node's stores, and holds it up while their disk is full.

A write that finds no room has changed nothing: SQLite undoes its transaction. So it is tried again until there is room.
Meanwhile this node takes nothing more into its log or state, and a leader hands over, as with a disk that has stalled.
Audit records find no room either, so nothing is answered (`node/audit/spool.py`).
"""

import errno
from collections.abc import Callable
from pathlib import Path
from typing import Final, TypeVar

import structlog
import trio

from keycluster.cluster.environment import Disk
from keycluster.cluster.store.errors import DiskFull

TRY_AGAIN_S: Final = 1.0
LOW_BYTES: Final = 1 << 30
"""With less room than this, operators are warned."""

T = TypeVar("T")

log = structlog.get_logger(__name__)


class StoreExecutor:
    """One node's. `run` does a piece of work in a worker thread."""

    def __init__(self, disk: Disk, folder: Path) -> None:
        self._disk = disk
        self._folder = folder
        self._free: int | None = None
        self._held_up = 0

    async def run(self, work: Callable[[], T]) -> T:
        """Returns what `work` returns, once there is room for it. Raises any other error of it."""
        try:
            return await self._disk.run(work)
        except (DiskFull, OSError) as error:
            if not is_for_lack_of_room(error):
                raise
        return await self._repeat(work)

    async def _repeat(self, work: Callable[[], T]) -> T:
        if not self._held_up:
            log.warning("the disk is full: this node stores nothing until there is room", folder=str(self._folder))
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
                log.info("the disk has room again", folder=str(self._folder))

    async def measure(self) -> int:
        """Looks how many bytes are free, also for `warning`."""
        free = self._free = await self.run(lambda: self._disk.free(self._folder))
        return free

    @property
    def free_bytes(self) -> int | None:
        """As `measure` last found it; None before the first time."""
        return self._free

    def warning(self) -> str | None:
        """What operators should know of the disk. None if it has enough room."""
        if self._held_up:
            return f"the disk of {self._folder} is full: this node answers nothing until there is room"
        if self._free is None or self._free >= LOW_BYTES:
            return None
        return f"the disk of {self._folder} has only {self._free >> 20:,} MiB left: make room before it is full"


def is_for_lack_of_room(error: Exception) -> bool:
    return isinstance(error, DiskFull) or (isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT))
