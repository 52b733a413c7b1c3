"""The base of the actors that track something of which the replicated state has no index."""

from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import Final

import trio

DELAY_S: Final = 1.0
"""The time for which writes are collected, because one change may write a row several times."""
WRITTEN_MAX: Final = 50_000
"""The most changed rows that wait to be checked. Beyond that, all rows are scanned instead."""


class RowMonitor[Row](ABC):
    """Scans all rows at the start and after `clear`. In between, it checks only the rows that were written."""

    def __init__(self) -> None:
        self._written: set[Row] = set()
        self._needs_scan = True
        self._woken = trio.Event()

    @abstractmethod
    async def _scan(self) -> None: ...

    @abstractmethod
    async def _recheck(self, rows: Iterable[Row]) -> None: ...

    def _note_written(self, rows: Iterable[Row]) -> None:
        self._written.update(rows)
        if len(self._written) > WRITTEN_MAX:
            self.clear()
        elif self._written:
            self._woken.set()

    def clear(self) -> None:
        self._needs_scan, self._written = True, set()
        self._woken.set()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        self._needs_scan = True  # An earlier run may have failed halfway.
        task_status.started()
        while True:
            self._woken = trio.Event()
            if self._needs_scan:
                self._needs_scan = False
                await self._scan()
            written, self._written = self._written, set()
            await self._recheck(written)
            await self._woken.wait()
            await trio.sleep(DELAY_S)
