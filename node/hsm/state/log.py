"""An HSM node's own audit log. Every command and key use is on disk before its response is sent.

Writes use group commit: entries that arrive while the disk is busy share the next sync. While the disk fails or hangs,
no result is released, and the entries are retried in a new file until the write succeeds.

`log_retention.py` deletes old files. The hash chain that links the entries (`log_files.py`) isn't restarted by that.
"""

from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

import structlog
import trio

from keycluster.cluster.environment import Disk
from keycluster.node.hsm.state.log_files import (
    BEGINNING,
    LogEntry,
    LogFrame,
    encode_frame,
    file_name,
    parse_file_name,
    read_frames,
)

FILE_BYTES_MAX: Final = 16 << 20
KEPT_S_MAX: Final = 2.0
"""Maximum time that a response waits for its log entry. A disk that takes longer is considered hung."""
AGAIN_S: Final = 1.0
PART_BYTES_MAX: Final = 512 << 10
"""Maximum size of one page of the log that the officer reads."""

logger = structlog.get_logger(__name__)


class NotLogged(Exception):
    """A log entry couldn't be written in time, so the request's result must not be sent."""


@dataclass(slots=True)
class _Batch:
    entries: list[LogEntry] = field(default_factory=list)
    judged: trio.Event = field(default_factory=trio.Event)
    is_kept: bool = False

    def judge(self, *, is_kept: bool) -> None:
        if not self.judged.is_set():
            self.is_kept = is_kept
            self.judged.set()


class HsmLog:
    """Appends entries to an HSM node's audit log. Nothing else writes to the log's files."""

    def __init__(self, folder: Path, *, disk: Disk, file_bytes_max: int = FILE_BYTES_MAX) -> None:
        self._folder = folder
        self._disk = disk
        self._file_bytes_max = file_bytes_max
        self._number, self._offset = 1, 0
        self._batch = _Batch()
        self._under_way: tuple[_Batch, float] | None = None
        self._comes = trio.Event()
        self.head = BEGINNING
        self.head_file = 0
        """The number of the file with the last frame. Earlier files never change."""
        self.entries = 0
        self.counts: Counter[tuple[str, ...]] = Counter()
        """The number of entries since startup, by operation and outcome."""
        self.trouble = ""
        """The reason why the log can't be written, or ""."""

    def put(self, entry: LogEntry) -> None:
        """Queues a request's audit entry. Before responding, the caller must wait for the disk sync with `kept`."""
        self._batch.entries.append(entry)
        self.counts[entry.operation, entry.outcome] += 1

    async def kept(self) -> None:
        """Waits until all queued entries are on disk. Raises `NotLogged` if the write fails or times out."""
        batch = self._batch
        if not batch.entries:
            return
        self._comes.set()
        await batch.judged.wait()
        if not batch.is_kept:
            raise NotLogged(self.trouble or "the log's disk isn't responding")

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Writes queued entries until cancelled."""
        await self._disk.run(self._begin)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch)
            task_status.started()
            while True:
                await self._comes.wait()
                self._comes = trio.Event()
                batch, self._batch = self._batch, _Batch()
                if batch.entries:
                    await self._write_with_retries(batch)

    async def finish(self) -> None:
        """Waits until all queued entries are written or have failed."""
        for batch in (None if self._under_way is None else self._under_way[0], self._batch):
            if batch is not None and batch.entries:
                self._comes.set()
                await batch.judged.wait()

    async def read(self, name: str, offset: int) -> tuple[str, bytes, str, int]:
        """Reads a chunk of the audit log, from `offset` in the file `name`. An empty name selects the oldest file.

        Returns the name of the file that was read, the chunk, and the `name` and `offset` for the next call. An empty
        chunk marks the end of the log.
        """
        return await self._disk.run(partial(self._read, name, offset))

    # Writing.

    def _begin(self) -> None:
        """Finds the end of the hash chain in the files of earlier runs, and starts a new file."""
        self._disk.make_folder(self._folder)
        numbers = self.numbers()
        self._number = numbers[-1] + 1 if numbers else 1
        for number in reversed(numbers):
            if (last := self._last_frame(number)) is not None:
                self.head, self.head_file, self.entries = last.hash, number, last.sequence + len(last.entries)
                return

    def _last_frame(self, number: int) -> LogFrame | None:
        last = None
        for last in read_frames(self._disk.read(self._folder / file_name(number)) or b""):  # noqa: B007
            pass
        return last

    async def _write_with_retries(self, batch: _Batch) -> None:
        """Writes a batch, retrying until it succeeds."""
        self._under_way = batch, trio.current_time()
        frame = encode_frame(batch.entries, previous=self.head, sequence=self.entries)
        while not await self._write(frame):
            batch.judge(is_kept=False)
            await trio.sleep(AGAIN_S)
        self._under_way = None
        self.head = frame[-len(self.head) :]
        self.head_file = self._number
        self.entries += len(batch.entries)
        batch.judge(is_kept=True)

    async def _write(self, frame: bytes) -> bool:
        if self._offset >= self._file_bytes_max:
            self._begin_file()
        path = self._folder / file_name(self._number)
        try:
            await self._disk.run(partial(self._disk.append, path, self._offset, frame))
            self._offset += len(frame)
        except OSError as error:
            self._report(f"the log can't be written: {error.strerror or type(error).__name__}")
            self._begin_file()  # The current file's contents are now unknown.
            return False
        self._report("")
        return True

    def _begin_file(self) -> None:
        self._number, self._offset = self._number + 1, 0

    async def _watch(self) -> None:
        """Watchdog: fails the waiting requests when a write hangs."""
        while True:
            await trio.sleep(KEPT_S_MAX / 4)
            if self._under_way is not None and trio.current_time() - self._under_way[1] > KEPT_S_MAX:
                self._report(self.trouble or "the log's disk isn't responding")
                self._under_way[0].judge(is_kept=False)
                self._batch.judge(is_kept=False)

    def _report(self, trouble: str) -> None:
        if trouble != self.trouble:
            logger.warning("the log's state changed", trouble=trouble or "none")
            self.trouble = trouble

    # Reading.

    def _read(self, name: str, offset: int) -> tuple[str, bytes, str, int]:
        numbers = self.numbers()
        number = parse_file_name(name) if name else (numbers[0] if numbers else None)
        if number is None:
            return name, b"", name, offset
        path = self._folder / file_name(number)
        content = self._disk.read_at(path, offset, PART_BYTES_MAX) if number in numbers else b""
        later = [other for other in numbers if other > number]
        if content or not later:
            return file_name(number), content, file_name(number), offset + len(content)
        return self._read(file_name(later[0]), 0)

    def numbers(self) -> list[int]:
        """Lists the log's files. Blocking."""
        return [number for name in self._disk.list(self._folder) if (number := parse_file_name(name)) is not None]
