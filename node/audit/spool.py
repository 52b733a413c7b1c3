"""The spool: records on this node's disk, from the moment before an answer leaves until its record is delivered.

One incarnation is one life of one writer, and has numbered segments of its own. A writer never goes on with another
one's file, so whatever a crash left at the end of one is a torn tail and nothing else (`frames.py`).

Answers that are ready while the disk is busy wait for the next write together: one sync serves them all. The event loop
never waits for the disk.

What couldn't be written is written again, into a new segment, until the disk takes it. Until then no answer leaves.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from math import inf
from pathlib import Path
from typing import Final

import trio

from keycluster.cluster.environment import Disk
from keycluster.node.audit.frames import encode_frame, parse_segment_name, segment_name
from keycluster.node.audit.spool_capacity import SpoolCapacity

SEGMENT_BYTES_MAX: Final = 16 << 20
EARLIER: Final = "earlier lives"
"""In the place of the account for records that this life hasn't written."""
KEPT_S_MAX: Final = 2.0
"""How long an answer waits for its record. A disk that takes longer is taken for hung."""
AGAIN_S: Final = 1.0
GATHERING_TURNS: Final = 6
"""For so many turns of the event loop a write waits until it has as many records as the one before. Answers come from
several connections, one a turn, and each write costs as much processor time as some of them."""
AHEAD_BYTES_MAX: Final = 64 << 10
"""Of zeros behind the records, for later ones. A file that doesn't grow is synced in half the time."""
FREE_LOOK_S: Final = 1.0
FREE_BYTES_MIN: Final = 64 << 20
"""The rest of the disk is Raft's."""
HUNG_TEXT: Final = "The disk for this node's audit records doesn't answer. Try another node of the region."
FAILED_TEXT: Final = "This node's audit records can't be written at the moment. Try another node of the region."
DISK_FULL_TEXT: Final = "The disk for this node's audit records is full. Try another node of the region."

Judged = Callable[[str], None]
"""Is told why answers mustn't leave. Empty: their records are on the disk."""


class RecordNotDurable(Exception):
    """A record isn't on the disk yet, so its answer mustn't leave. The text is for the caller."""


@dataclass(slots=True)
class _Batch:
    """What the next write brings to the disk."""

    records: list[bytes] = field(default_factory=list)
    sizes: dict[str, int] = field(default_factory=dict)
    """The bytes of each account's records."""
    waiting: list[Judged] = field(default_factory=list)
    judged: trio.Event = field(default_factory=trio.Event)
    refusal: str = ""
    """Why the answers mustn't leave. Empty if the records are on the disk."""

    def judge(self, refusal: str = "") -> None:
        if not self.judged.is_set():
            self.refusal = refusal
            self.judged.set()
            self.waiting.reverse()
            while self.waiting:
                self.waiting.pop()(refusal)  # Nothing keeps an answer once it is written.


class Spool:
    """The writer of one incarnation."""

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
        """Without `synced`, records survive the process but not the machine. The first spool of a node's processes
        makes the folder, and counts what is there."""
        self._is_first = is_first
        self.incarnation = incarnation
        self.room = room or SpoolCapacity()
        self._folder = folder
        self._disk = disk
        self._synced = synced
        self._segment_bytes_max = segment_bytes_max
        self._segment, self._offset, self._size = 0, 0, 0
        """Where the next records go: the number of the segment, the place in its file, and how long that is."""
        self._begin_segment()
        self._is_writing = self._is_cut = self._is_full = False
        self._looked_at = -inf
        self._batch = _Batch()
        self._under_way: tuple[_Batch, float] | None = None
        """What is being written, and since when."""
        self._comes = trio.Event()
        self._begins = trio.Event()
        """Set once there is something to watch."""

    @property
    def opened(self) -> int:
        """The number of the segment that is written to. All before it are closed."""
        return self._segment

    def put(self, account: str, record: bytes) -> None:
        """`kept` or `when_kept` must follow before the record's answer leaves."""
        batch = self._batch
        batch.records.append(record)
        batch.sizes[account] = batch.sizes.get(account, 0) + len(record)

    def when_kept(self, then: Judged) -> None:
        """As `kept`, right after `put`, without a task that waits. The writer calls `then`, and ends if that raises."""
        batch = self._batch
        if not batch.waiting:
            self._comes.set()
        if batch.judged.is_set():
            then(batch.refusal)
        else:
            batch.waiting.append(then)

    async def kept(self) -> None:
        """Returns once all records that were put before are on the disk. Raises `RecordNotDurable` if they can't be
        soon."""
        batch = self._batch
        if not batch.records:
            return
        self._comes.set()
        await batch.judged.wait()
        if batch.refusal:
            raise RecordNotDurable(batch.refusal)

    async def finish(self) -> None:
        """Returns once nobody waits for a record any more."""
        under_way = None if self._under_way is None else self._under_way[0]
        for batch in (under_way, self._batch):
            if batch is not None and batch.records:
                await batch.judged.wait()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Writes until cancelled."""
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
                for _ in range(GATHERING_TURNS):
                    if len(self._batch.records) >= before:
                        break
                    await trio.lowlevel.checkpoint()
                self._comes = trio.Event()
                batch, self._batch = self._batch, _Batch()
                before = len(batch.records)
                if batch.records or self.room.trouble:  # Without records it only tries whether the disk is well again.
                    await self._bring(batch)

    def _begin(self) -> None:
        """What earlier lives left needs room until it is delivered."""
        self._disk.make_folder(self._folder)
        for name in self._disk.list(self._folder):
            if parse_segment_name(name) is not None:
                self.room.take(name, EARLIER, self._written_to(self._folder / name))

    def _written_to(self, segment: Path) -> int:
        """Its size without the zeros at its end."""
        size = self._disk.size(segment)
        tail = max(0, size - AHEAD_BYTES_MAX)
        try:
            return tail + len(self._disk.read_at(segment, tail, size - tail).rstrip(b"\0"))
        except OSError:  # The delivery names a file that can't be read.
            return size

    async def _bring(self, batch: _Batch) -> None:
        """Writes a batch, however often that takes."""
        self._under_way = batch, trio.current_time()
        self._begins.set()
        while not await self._write(batch.records):
            batch.judge(self.room.trouble)
            await trio.sleep(AGAIN_S)
        self._under_way = None
        for account, size in batch.sizes.items():
            self.room.take(self._name, account, size)
        batch.judge()

    async def _write(self, records: Sequence[bytes]) -> bool:
        """Returns whether the records are on the disk. If not, the next attempt goes to a new segment."""
        if self._is_cut or self._offset >= self._segment_bytes_max:
            self._begin_segment()
        path, offset = self._path, self._offset
        frame = encode_frame(records)
        length = len(frame)
        if offset + length > self._size:
            frame += bytes(min(offset, AHEAD_BYTES_MAX))  # None for the first records: most segments stay small.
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
            self._offset, self._is_cut = max(1, offset), True  # Whatever came of it, the segment has begun.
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
        """Lets nobody wait for a disk that doesn't answer."""
        while True:
            if self._under_way is None:
                self._begins = trio.Event()
                await self._begins.wait()
            await trio.sleep(KEPT_S_MAX / 4)
            if self._under_way is not None and trio.current_time() - self._under_way[1] > KEPT_S_MAX:
                if not self.room.trouble:
                    self.room.report(HUNG_TEXT)
                self._under_way[0].judge(self.room.trouble)
                self._batch.judge(self.room.trouble)

    def cut(self) -> int:
        """Closes the present segment, at the next write if one is under way. Returns the first that isn't closed."""
        if self._offset:
            self._is_cut = True
            if not self._is_writing:
                self._begin_segment()
        return self._segment

    async def close_segment(self) -> None:
        """Returns once all records that were on the disk before are in closed segments, unless the disk hangs."""
        opened = self.cut()
        if self._is_writing and self._under_way is not None:
            await self._under_way[0].judged.wait()
            if self._segment == opened:
                self.cut()

    def _begin_segment(self) -> None:
        self._segment, self._offset, self._size, self._is_cut = self._segment + 1, 0, 0, False
        self._name = segment_name(self.incarnation, self._segment)
        self._path = self._folder / self._name
