"""The spool: an on-disk queue that holds each audit record from the time of its response until it is delivered.

An *incarnation* is one run of one writer, and has its own numbered segments. A writer never appends to another's file,
so a crash can only leave a torn tail (`frames.py`).

Writes use group commit: records that arrive while the disk is busy share the next sync. The event loop never blocks on
the disk.

A failed write is retried in a new segment until it succeeds. Until then, the node serves no request.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from math import inf
from pathlib import Path
from typing import Final

import trio

from keycluster.cluster.environment import Disk
from keycluster.node.kms.audit.frames import encode_frame, parse_segment_name, segment_name
from keycluster.node.kms.audit.spool_capacity import DISK_FULL_TEXT, OTHERS, SpoolCapacity

SEGMENT_BYTES_MAX: Final = 16 << 20
KEPT_S_MAX: Final = 2.0
"""Maximum time that a response waits for its record. A disk that takes longer is considered hung."""
AGAIN_S: Final = 1.0
LINGER_S: Final = 0.05
"""The time for which records that no response waits for are collected, so that successive ones share a sync."""
GATHERING_TURNS: Final = 6
"""Event loop iterations for which a write waits to collect as many records as the previous write had.

Responses arrive from several connections, one per iteration, and a write costs as much CPU time as several responses.
"""
AHEAD_BYTES_MAX: Final = 64 << 10
"""Maximum zeros preallocated after the records. A sync takes half the time if the file doesn't grow."""
LARGE_SEGMENT_BYTES: Final = 16 * AHEAD_BYTES_MAX
"""Such a segment's zeros count as records, so that a start after a long outage doesn't read thousands of files."""
FREE_LOOK_S: Final = 1.0
FREE_BYTES_MIN: Final = 64 << 20
"""Free disk space that is reserved for Raft."""
HUNG_TEXT: Final = "The disk for this node's audit records isn't responding. Try another node of the region."
FAILED_TEXT: Final = "This node's audit records can't be written at the moment. Try another node of the region."

Judged = Callable[[str], None]
"""A callback after a sync. It receives the error message, or "" if the records are on disk."""


class RecordNotDurable(Exception):
    """A record couldn't be written in time, so its response must not be sent. The message is for the caller."""

    def __init__(self, message: str, written: trio.Event | None = None) -> None:
        super().__init__(message)
        self.written = trio.Event() if written is None else written
        """The record stays queued. This is set once a later attempt has written it."""


@dataclass(slots=True)
class _Batch:
    """The records for one write, and the callbacks that wait for it."""

    records: list[bytes] = field(default_factory=list)
    sizes: dict[str, int] = field(default_factory=dict)
    """Total record size by account, in bytes."""
    waiting: list[Judged] = field(default_factory=list)
    needed: trio.Event = field(default_factory=trio.Event)
    """Set once a response or a task waits for the records."""
    judged: trio.Event = field(default_factory=trio.Event)
    refusal: str = ""
    """The error message if the write failed, or "" if the records are on disk."""
    written: trio.Event = field(default_factory=trio.Event)
    """Set once the records are on disk, also after a refusal."""

    def judge(self, refusal: str = "") -> None:
        if not self.judged.is_set():
            self.refusal = refusal
            self.judged.set()
            self.waiting.reverse()
            while self.waiting:
                self.waiting.pop()(refusal)  # Popped, so that each response is freed once it is sent.


class Spool:
    """Writes the spool segments of one run of one process."""

    def __init__(
        self,
        folder: Path,
        *,
        incarnation: str,
        disk: Disk,
        room: SpoolCapacity | None = None,
        synced: bool = True,
        segment_bytes_max: int = SEGMENT_BYTES_MAX,
        is_first: bool = True,
    ) -> None:
        """Without `synced`, records survive a process crash but not a machine crash.

        `is_first` marks the first spool among a node's processes, which creates the directory and counts the existing
        segments.
        """
        self._is_first = is_first
        self.incarnation = incarnation
        self.room = room or SpoolCapacity()
        self._folder = folder
        self._disk = disk
        self._synced = synced
        self._segment_bytes_max = segment_bytes_max
        self._segment, self._offset, self._size = 0, 0, 0
        """The write position: segment number, offset in its file, and the file's size."""
        self._begin_segment()
        self._is_writing = self._is_cut = self._is_full = False
        self._looked_at = -inf
        self._batch = _Batch()
        self._under_way: tuple[_Batch, float] | None = None
        """The batch that is being written, and when the write started."""
        self._comes = trio.Event()
        self._begins = trio.Event()
        """Set when a write starts, to wake the watchdog."""

    @property
    def opened(self) -> int:
        """The number of the open segment. All earlier segments are closed."""
        return self._segment

    def put(self, account: str, record: bytes) -> None:
        """Queues a record. The caller must then use `kept` or `when_kept`."""
        batch = self._batch
        batch.records.append(record)
        batch.sizes[account] = batch.sizes.get(account, 0) + len(record)

    def when_kept(self, then: Judged, *, lingers: bool = False) -> None:
        """The callback form of `kept`, which needs no waiting task. Call it right after `put`.

        With `lingers`, the write may be put off for `LINGER_S`. The writer task calls `then`, and exits if it raises.
        """
        batch = self._batch
        self._comes.set()
        if not lingers:
            batch.needed.set()
        if batch.judged.is_set():
            then(batch.refusal)
        else:
            batch.waiting.append(then)

    async def kept(self) -> None:
        """Waits until all queued records are on disk. Raises `RecordNotDurable` if the write fails or times out."""
        batch = self._batch
        if not batch.records:
            return
        self._comes.set()
        batch.needed.set()
        await batch.judged.wait()
        if batch.refusal:
            raise RecordNotDurable(batch.refusal, batch.written)

    async def finish(self) -> None:
        """Waits until all queued records are written or have failed."""
        under_way = None if self._under_way is None else self._under_way[0]
        for batch in (under_way, self._batch):
            if batch is not None and batch.records:
                batch.needed.set()
                await batch.judged.wait()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Writes queued records until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch)
            if self._is_first:
                await self._disk.run(self._begin)
            task_status.started()
            before = 0
            while True:
                if self.room.trouble:
                    with trio.move_on_after(AGAIN_S):
                        await self._comes.wait()
                else:
                    await self._comes.wait()
                if not self._batch.needed.is_set():
                    with trio.move_on_after(LINGER_S):
                        await self._batch.needed.wait()
                for _ in range(GATHERING_TURNS):
                    if len(self._batch.records) >= before:
                        break
                    await trio.lowlevel.checkpoint()
                self._comes = trio.Event()
                batch, self._batch = self._batch, _Batch()
                before = len(batch.records)
                if batch.records or self.room.trouble:  # An empty batch probes whether the disk has recovered.
                    await self._bring(batch)

    def _begin(self) -> None:
        """Creates the directory, and counts segments from earlier runs against the spool's limit."""
        self._disk.make_folder(self._folder)
        for name in self._disk.list(self._folder):
            if parse_segment_name(name) is not None:
                self.room.take(name, OTHERS, self._written_to(self._folder / name))

    def _written_to(self, segment: Path) -> int:
        """Returns a segment's size without its trailing zeros."""
        size = self._disk.size(segment)
        if size > LARGE_SEGMENT_BYTES:
            return size
        tail = max(0, size - AHEAD_BYTES_MAX)
        try:
            return tail + len(self._disk.read_at(segment, tail, size - tail).rstrip(b"\0"))
        except OSError:  # Delivery reports unreadable files.
            return size

    async def _bring(self, batch: _Batch) -> None:
        """Writes a batch, retrying until it succeeds."""
        self._under_way = batch, trio.current_time()
        self._begins.set()
        while not await self._write(batch.records):
            batch.judge(self.room.trouble)
            await trio.sleep(AGAIN_S)
        self._under_way = None
        for account, size in batch.sizes.items():
            self.room.take(self._name, account, size)
        batch.written.set()
        batch.judge()

    async def _write(self, records: Sequence[bytes]) -> bool:
        """Returns whether the records reached the disk. If not, the next attempt uses a new segment."""
        if self._is_cut or self._offset >= self._segment_bytes_max:
            self._begin_segment()
        path, offset = self._path, self._offset
        frame = encode_frame(records)
        length = len(frame)
        if offset + length > self._size:
            frame += bytes(min(offset, AHEAD_BYTES_MAX))  # No preallocation at first: most segments stay small.
            self._size = offset + len(frame)

        def write_and_look() -> int:
            self._disk.append(path, offset, frame, synced=self._synced)
            return self._disk.free(self._folder)

        self._is_writing, free = True, None
        try:
            if trio.current_time() >= self._looked_at + FREE_LOOK_S:
                free = await self._disk.run(write_and_look)
            else:
                await self._disk.run_append(path, offset, frame, synced=self._synced)
        except OSError as error:
            self._offset, self._is_cut = max(1, offset), True  # The file may exist now, so treat the segment as used.
            self.room.report(f"{FAILED_TEXT} ({error.strerror or type(error).__name__})")
            return False
        finally:
            self._is_writing = False
        self._offset += length
        if free is not None:
            self._looked_at = trio.current_time()
            self._is_full = free < FREE_BYTES_MIN
        self.room.report(DISK_FULL_TEXT if self._is_full else "")
        return True

    async def _watch(self) -> None:
        """Watchdog: fails the waiting responses when a write hangs."""
        while True:
            if self._under_way is None:
                self._begins = trio.Event()
                await self._begins.wait()
            await trio.sleep(KEPT_S_MAX / 4)
            if self._under_way is not None and trio.current_time() - self._under_way[1] > KEPT_S_MAX:
                if not self.room.is_failing:
                    self.room.report(HUNG_TEXT)
                self._under_way[0].judge(self.room.trouble)
                self._batch.judge(self.room.trouble)

    def cut(self) -> int:
        """Closes the current segment, after the write in flight if there is one. Returns the first open segment's
        number."""
        if self._offset:
            self._is_cut = True
            if not self._is_writing:
                self._begin_segment()
        return self._segment

    async def close_segment(self) -> None:
        """Waits until the records of all responses so far are in closed segments, unless the disk hangs."""
        if self._batch.waiting:
            await self.finish()
        opened = self.cut()
        if self._is_writing and self._under_way is not None:
            await self._under_way[0].judged.wait()
            if self._segment == opened:
                self.cut()

    def _begin_segment(self) -> None:
        self._segment, self._offset, self._size, self._is_cut = self._segment + 1, 0, 0, False
        self._name = segment_name(self.incarnation, self._segment)
        self._path = self._folder / self._name
