"""Delivers the spool in the background: packs the closed segments into files, uploads them, then deletes the segments.

    audit/<incarnation>.heads    each account's last packed record, from which the next segment's chains continue

The files are announced to the region before the segment is deleted. The region signs the announced hashes, never
anything that it reads back from the store.

A crash is safe at every step. Packing is deterministic (`batches.py`), so at worst a file is stored twice.

Failures are retried with exponential backoff. Meanwhile the spool grows, and this process keeps at most one segment in
memory for each of the node's processes. Responses wait only for the spool, never for delivery.

Packing a full segment takes a core for seconds and would delay responses, so it runs at idle priority unless delivery
falls behind. Several full segments are packed in parallel, because one core couldn't keep up.

If the store has created a file but its response was lost, the next attempt finds the file, compares it, and continues.
If a different file has the name, the records are stored under another name. A segment that can't be read or packed
holds back only the later segments of its chain. Of a damaged segment, the readable records are delivered, and the gap
shows in their sequence numbers.
"""

import zlib
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import inf
from operator import attrgetter
from pathlib import Path
from typing import Final

import msgspec
import structlog
import trio
from msgspec import Struct

from keycluster.cluster.backoff import Backoff
from keycluster.cluster.environment import Disk, HelperFailed, Helpers, ObjectStore, ObjectStoreFailed, ObjectTaken
from keycluster.cluster.types import ClusterTime
from keycluster.node.kms.audit import packing
from keycluster.node.kms.audit.batches import Batch, BatchFiles, Segment, due_batches, new_batches
from keycluster.node.kms.audit.frames import Damage, parse_segment_name, read_segment, records_in, segment_name
from keycluster.node.kms.audit.packing import ChainHead, Companion, PackedFile, PackedSummary, PackRequest, PackResult
from keycluster.node.kms.audit.region_marks import RegionMarker
from keycluster.node.kms.audit.spool import Spool
from keycluster.node.kms.audit.summaries.late_files import late_among
from keycluster.node.kms.audit.summaries.layout import file_summary_name, late_mark_name

EVERY_S: Final = 300.0
"""Default delivery interval, about the same as CloudTrail's."""
LOOK_S: Final = 5.0
"""Interval for checking whether a segment is full, and for measuring the spool."""
RETRY_FIRST_S: Final = 1.0
RETRY_LONGEST_S: Final = 60.0

PACKING_S_MAX: Final = 120.0
IDLE_PACKING_S_MAX: Final = 30.0
BEHIND_BYTES: Final = 64 << 20
"""Backlog above which packing stops waiting for idle time. It is below an account's share of the smallest spool."""
COUNTED_BYTES_MAX: Final = 64 << 20
BEHIND_LOOK_S: Final = 0.5
STORE_S_MAX: Final = 120.0
"""Timeout for uploading one file, regardless of the store's own timeouts."""
CUT_S_MAX: Final = 5.0
"""A process that takes longer to close its segment misses this delivery."""
ANNOUNCE_S_MAX: Final = 60.0
FILES_AT_ONCE: Final = 8
NAMES_MAX: Final = 4
"""Number of names to try for a file. A store that reports all of them as taken is broken."""

HEADS_SUFFIX: Final = ".heads"
_CHECKSUM_BYTES: Final = 4
_FRAME_HEAD_BYTES: Final = 12
_FRAME_LENGTH: Final = slice(4, 8)

Announce = Callable[[Sequence[PackedFile]], Awaitable[None]]
"""A callback that announces stored files to the region. It returns once the announcement is durable."""

OnStored = Callable[[Sequence[PackedFile], Sequence[PackedSummary]], object]
"""A callback that gets stored files, and their summaries, which aren't stored yet. It can't make delivery wait."""

log = structlog.get_logger(__name__)


async def _tell_nobody(_files: Sequence[PackedFile]) -> None:
    return


@dataclass(frozen=True, slots=True)
class DeliveryStatus:
    """The state of a node's delivery, for operators."""

    spooled_bytes: int
    """Size of the records on this node's disk that aren't in the object store yet."""
    oldest: ClusterTime | None
    """Time of the oldest undelivered record, or None if there is none or its time is unknown."""
    trouble: str | None
    """A one-line description of the current problem, or None."""
    minimal_records: int = 0
    """Number of records since startup that couldn't be rendered, and were delivered in a minimal form."""


class _Heads(Struct, frozen=True, array_like=True):
    segment: int = 0
    """Number of the last packed segment."""
    heads: dict[str, ChainHead] = {}


class _SegmentBlocked(Exception):
    """This segment can't be delivered now, for a reason other than the store. The message says why."""


class Delivery:
    """Delivers the audit spools of all of a node's processes to the object store."""

    def __init__(
        self,
        spool: Spool,
        *,
        region: str,
        node: str,
        folder: Path,
        store: ObjectStore,
        disk: Disk,
        helpers: Helpers,
        announce: Announce = _tell_nobody,
        on_stored: OnStored = lambda _files, _summaries: None,
        every_s: float = EVERY_S,
        others: Callable[[], Mapping[str, int]] = dict,
        cut_others: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """`folder` and `disk` are the spool's. `every_s` is the longest time that a segment stays open.

        `others` returns `Spool.opened` for each of the node's other running processes, by incarnation, and `cut_others`
        has them close those segments.
        """
        self._cut_others = cut_others
        self._batches = BatchFiles(folder, disk)
        self._alone: set[Segment] = set()
        """Segments that stay outside batches: their files may have been stored, or their batch couldn't be begun."""
        self._others = others
        self._others_delivered = others()
        """The open segment of each of the node's other processes, as of the start of the last delivery attempt."""
        self._opened_delivered = spool.opened
        """This process's open segment, as of the start of the last delivery attempt."""
        self._cut_at = inf
        """The time at which all processes close their segments."""
        self._spool = spool
        self._region, self._node = region, node
        self._folder = folder
        self._store = store
        self._disk = disk
        self._helpers = helpers
        self.losses = 0
        """The number of times that this process has found damaged records in a spool."""
        self._announce = announce
        self._on_stored = on_stored
        self._marker = RegionMarker(store, region)
        self._every_s = every_s
        self._turn = trio.Lock()
        self._hurry, self._round_ended = trio.Event(), trio.Event()
        """`flush` sets `_hurry` to request an immediate delivery; `_round_ended` is set when that attempt ends."""
        self._is_hurried = False
        self._trouble: str | None = None
        self._spooled_bytes = self._minimal_records = 0
        self._begins: dict[Segment, int] = {}
        """Time of the first record in the oldest segment of each process run (incarnation)."""
        self._packed: dict[Batch, PackResult] = {}
        """Packed files by their segments, cached while uploads fail, because repacking costs more than retrying."""

    def status(self) -> DeliveryStatus:
        """Returns the delivery status, which may be a few seconds old."""
        known = [ClusterTime(time) for time in self._begins.values() if time]
        trouble = self._trouble or self._store.warning
        return DeliveryStatus(self._spooled_bytes, min(known, default=None), trouble, self._minimal_records)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Delivers until cancelled, starting with the segments from earlier runs of this node."""
        task_status.started()
        backoff = Backoff(first_s=RETRY_FIRST_S, longest_s=RETRY_LONGEST_S)
        self._cut_at = trio.current_time() + self._every_s
        while True:
            if trio.current_time() >= self._cut_at:
                await self._cut_all()
            ended, self._is_hurried = self._round_ended, self._hurry.is_set()
            self._hurry, self._round_ended = trio.Event(), trio.Event()
            try:
                is_delivered = await self._deliver_before(self._spool.opened)
            finally:
                ended.set()
            if is_delivered:
                backoff.reset()
                await self._until_due()
            else:
                await self._look_for(backoff.take())

    async def deliver(self) -> bool:
        """Delivers all records that are on disk now. Returns whether that succeeded."""
        return await self._deliver_before(self._spool.cut())

    async def flush(self) -> bool:
        """Has `run` deliver all records now, at normal priority, and returns whether that succeeded.

        Cancelling this call doesn't stop the delivery.
        """
        await self._cut_all()
        self._hurry.set()
        await self._round_ended.wait()
        return self._trouble is None

    @property
    def failure(self) -> str | None:
        """The reason why the last delivery attempt failed, or None if it succeeded."""
        return self._trouble

    async def undelivered(self) -> list[str]:
        """Returns the names of the segments in all the node's spools, open ones included. Raises OSError."""
        names = await self._disk.run(partial(self._disk.list, self._folder))
        return [name for name in names if parse_segment_name(name) is not None]

    async def count_records(self) -> int:
        """Counts the records in all the node's spools. Raises OSError.

        Beyond `COUNTED_BYTES_MAX` it is an estimate, because reading an outage's gigabytes would delay the node's stop.
        """

        def count(segment: Segment) -> tuple[int, int]:
            content = self._disk.read(self._path(segment)) or b""
            return records_in(content), len(content)

        records, read, segments = 0, 0, await self._scan_spool()
        while segments and read < COUNTED_BYTES_MAX:
            found, size = await self._disk.run(partial(count, segments.pop()))
            records, read = records + found, read + size
        unread = sum(self._spool.room.taken_by(segment_name(*segment)) for segment in segments)
        return records + max(len(segments), records * unread // max(read, 1))

    async def _until_due(self) -> None:
        """Waits until a segment is closed because it is full, or until it is time to close all."""
        room = self._spool.room
        while (self._spool.opened, self._others()) == (self._opened_delivered, self._others_delivered):
            if room.total > room.account_max // 2:  # A small limit is reached before any segment is full.
                self._cut_at = min(self._cut_at, trio.current_time() + RETRY_FIRST_S)
            if (left := self._cut_at - trio.current_time()) <= 0 or self._hurry.is_set():
                return
            await self._look_for(min(left, LOOK_S))

    async def _cut_all(self) -> None:
        """Closes the segments of all processes at once, so that they form one batch."""
        self._cut_at = trio.current_time() + self._every_s
        with trio.move_on_after(CUT_S_MAX):
            async with trio.open_nursery() as nursery:
                if self._cut_others is not None:
                    nursery.start_soon(self._cut_others)
                await self._spool.close_segment()

    async def _look_for(self, seconds: float) -> None:
        """Waits this long or until `flush` is called, and refreshes the data for `status` meanwhile."""
        until = trio.current_time() + seconds
        while (left := until - trio.current_time()) > 0:
            with trio.move_on_after(min(left, LOOK_S)):
                await self._hurry.wait()
                return
            with suppress(OSError):  # The next round reports it.
                await self._scan_spool()

    async def _deliver_before(self, opened: int) -> bool:
        """Delivers this process's segments numbered below `opened`, and the closed segments of all other processes.

        Returns whether all were delivered.
        """
        async with self._turn:
            self._opened_delivered, self._others_delivered = opened, self._others()
            try:
                trouble = await self._try_all(opened)
                await self._disk.run(partial(self._forget_ended, {self._spool.incarnation, *self._others()}))
                await self._scan_spool()
            except OSError as error:
                trouble = f"the audit spool can't be read: {error}"
            self._report(trouble)
            return trouble is None

    async def _try_all(self, opened: int) -> str | None:
        """Delivers the closed segments, and returns the first error or None. Starts no more after the store fails."""
        found = await self._scan_spool()
        # After the listing, or a process that has just started would seem to have ended.
        open_ones = {**self._others(), self._spool.incarnation: opened}
        closed = [one for one in found if one[1] < open_ones.get(one[0], inf)]
        self._alone.intersection_update(closed)
        of_store, of_segments = list[str](), list[str]()

        async def deliver_some(left: Iterator[tuple[Batch, bool]]) -> None:
            for segments, is_batch in left:
                if of_store:
                    return
                try:
                    await self._deliver_one(segments, is_batch=is_batch)
                except ObjectStoreFailed as failure:
                    of_store.append(f"{self._store} can't store audit records: {failure}")
                except (_SegmentBlocked, OSError) as failure:
                    names = ", ".join(segment_name(*one) for one in segments)
                    of_segments.append(f"audit records in {names} can't be delivered: {failure}")
                    # Later segments continue these ones' hash chains, so they must wait.
                    closed[:] = (one for one in closed if one[0] not in dict(segments))
                else:
                    closed[:] = (one for one in closed if one not in segments)

        while closed and not of_store and (planned := await self._plan(closed, living=open_ones.keys())):
            async with trio.open_nursery() as nursery:
                for left in [iter(planned)] * self._at_once:
                    nursery.start_soon(deliver_some, left)
            if closed and not of_store and not of_segments:  # Catching up after an outage can take an hour.
                self._report(None)
                await self._scan_spool()
        return next(iter(of_store + of_segments), None)

    async def _plan(self, closed: Sequence[Segment], *, living: Collection[str]) -> list[tuple[Batch, bool]]:
        """Groups the oldest closed segment of each incarnation. Says of each group whether it is a batch."""
        oldest = {incarnation: (incarnation, number) for incarnation, number in reversed(closed)}
        batches, others = due_batches(await self._disk.run(self._batches.load), oldest.values())
        new = [one for one in others if one[0] in living and one not in self._alone]
        batches += new_batches(await self._disk.run(lambda: {one: self._disk.size(self._path(one)) for one in new}))
        alone = [one for one in others if one not in new]
        self._alone.update(alone)
        return [*((batch, True) for batch in batches), *(((one,), False) for one in alone)]

    @property
    def _at_once(self) -> int:
        return 1 + len(self._others())

    def _report(self, trouble: str | None) -> None:
        """Logs the start and the end of an outage."""
        if trouble is not None and self._trouble is None:
            log.warning(trouble)
        if trouble is None and self._trouble is not None:
            log.info("audit delivery has recovered", store=str(self._store))
        self._trouble = trouble

    async def _scan_spool(self) -> list[Segment]:
        """Lists the remaining segments in order, and refreshes the data for `status`."""
        segments, self._begins = await self._disk.run(self._survey)
        self._spooled_bytes = sum(self._spool.room.taken_by(segment_name(*segment)) for segment in segments)
        return segments

    def _survey(self) -> tuple[list[Segment], dict[Segment, int]]:
        names = self._disk.list(self._folder)
        segments = sorted(segment for segment in map(parse_segment_name, names) if segment is not None)
        first = {incarnation: (incarnation, number) for incarnation, number in reversed(segments)}
        return segments, {place: self._begins.get(place) or self._begin_of(place) for place in first.values()}

    def _begin_of(self, segment: Segment) -> int:
        """Returns the time of a segment's first record, or 0 if it is unknown."""
        path = self._path(segment)
        length = int.from_bytes(self._disk.read_at(path, 0, _FRAME_HEAD_BYTES)[_FRAME_LENGTH])
        part = next(read_segment(self._disk.read_at(path, 0, _FRAME_HEAD_BYTES + length)), None)
        # An empty frame is the spool's probe for whether its disk has recovered.
        return 0 if not part or isinstance(part, Damage) else part[0].time

    async def _deliver_one(self, segments: Batch, *, is_batch: bool) -> None:
        """Delivers and deletes segments. Keeps them if `ObjectStoreFailed`, `_SegmentBlocked` or OSError is raised."""
        run, disk = self._disk.run, self._disk
        before = {one: await run(partial(self._read_heads, one[0])) for one in segments}
        if unpacked := tuple(one for one in segments if one[1] > before[one].segment):
            # Heads are saved after the announcement. If only some were, the others are all that is left to do.
            is_announced = unpacked != segments
            try:
                packed = await self._packed_files({one: before[one] for one in unpacked}, is_batch=is_batch)
                if is_batch and not is_announced:
                    await run(partial(self._batches.save, segments))
            except _SegmentBlocked, OSError:
                self._alone.update(segments)  # One bad segment, or a full disk, must not keep all records here.
                self._packed.pop(unpacked, None)
                raise
            if not is_announced:
                stored = await self._store_files(packed.log_files)
                # A renamed file's summary would claim to cover the other file, which has the original name.
                names = {file_summary_name(file.name) for file in stored}
                self._on_stored(stored, [summary for summary in packed.summaries if summary.name in names])
                await self._tell(stored)
            self._alone.update(segments)  # One that can't be deleted would make its next batch seem announced.
            for (incarnation, number), heads in zip(unpacked, (packed.heads, *packed.companions_heads), strict=True):
                await run(partial(disk.replace, self._heads_path(incarnation), _encode_heads(_Heads(number, heads))))
            self._packed.pop(unpacked, None)
            if packed.minimal_records:
                self._minimal_records += packed.minimal_records
                log.warning("audit records were delivered in a minimal form", records=packed.minimal_records)
        if is_batch:
            await run(partial(self._batches.remove, segments))
        for segment in segments:
            await run(partial(disk.remove, self._path(segment)))
            self._spool.room.give_back(segment_name(*segment))

    async def _packed_files(self, before: Mapping[Segment, _Heads], *, is_batch: bool) -> PackResult:
        segments = tuple(before)
        if (packed := self._packed.get(segments)) is None:
            first, *rest = [
                Companion(one[0], await self._disk.run(partial(self._read_synced, self._path(one))), before[one].heads)
                for one in segments
            ]
            companions = tuple(rest) if is_batch else None
            packed = await self._pack(
                PackRequest(self._region, self._node, *segments[0], first.content, first.heads, companions)
            )
            self._packed = dict([*self._packed.items(), (segments, packed)][-self._at_once :])
        return packed

    def _path(self, segment: Segment) -> Path:
        return self._folder / segment_name(*segment)

    def _heads_path(self, incarnation: str) -> Path:
        return self._folder / f"{incarnation}{HEADS_SUFFIX}"

    def _read_heads(self, incarnation: str) -> _Heads:
        path = self._heads_path(incarnation)
        return _decode_heads(path, self._disk.read(path))

    def _read_synced(self, segment: Path) -> bytes:
        """Syncs a segment and reads it, so that it is packed into the same files after a power cut. Blocking.

        Its writer may have been killed before it synced the last frame. Suppose that frame were packed and stored, and
        the power failed before the announcement. The next run would pack other files, and `audit verify` would report
        the first ones every time, because no digest lists them.

        On a failing disk that can still happen. There it matters more that the records leave, so a failed sync is
        ignored, and the segment is read from the kernel's cache, which may have the only good copy.
        """
        with suppress(OSError):
            self._disk.sync(segment)
        return self._disk.read(segment) or b""

    def _forget_ended(self, living: set[str]) -> None:
        """Deletes the `.heads` files (hash chain positions) of exited processes whose segments are all delivered."""
        names = self._disk.list(self._folder)
        go_on = living | {place[0] for place in map(parse_segment_name, names) if place is not None}
        for name in names:
            if name.endswith(HEADS_SUFFIX) and name.removesuffix(HEADS_SUFFIX) not in go_on:
                self._disk.remove(self._folder / name)

    async def _pack(self, question: PackRequest) -> PackResult:
        with trio.move_on_after(PACKING_S_MAX):
            try:
                asked = await self._disk.run(partial(packing.encode_question, question))
                answer = await self._pack_when_idle(asked) or await self._helpers.run(packing.__name__, asked)
            except HelperFailed as failure:
                raise _SegmentBlocked(str(failure)) from None
            packed = msgspec.msgpack.decode(answer, type=PackResult)
            if packed.damaged_bytes:
                name = segment_name(question.incarnation, question.segment)
                log.warning("audit records are lost", segment=name, bytes=packed.damaged_bytes)
                self.losses += 1
            return packed
        raise _SegmentBlocked(f"packing them takes more than {PACKING_S_MAX:.0f} s")

    async def _pack_when_idle(self, question: bytes) -> bytes | None:
        """Packs at idle priority. Returns None if that fails, or if there isn't enough idle time."""
        answer = None

        def can_wait() -> bool:
            return self._spool.room.total <= BEHIND_BYTES and not self._is_hurried and not self._hurry.is_set()

        async def give_up_when_behind(scope: trio.CancelScope) -> None:
            while can_wait():  # noqa: ASYNC110  # Polls, because a notification would slow every write.
                await trio.sleep(BEHIND_LOOK_S)
            scope.cancel()

        if can_wait():
            with trio.move_on_after(IDLE_PACKING_S_MAX) as scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(give_up_when_behind, scope)
                    with suppress(HelperFailed):
                        answer = await self._helpers.run_when_idle(packing.__name__, question)
                    scope.cancel()
        return answer

    async def _store_files(self, files: Sequence[PackedFile]) -> list[PackedFile]:
        """Uploads the files, and marks those whose day is closed (`summaries/late_files.py`)."""
        await _in_time(partial(self._marker.mark, [file.name for file in files]))
        # Marking first isn't needed for the protocol, but covers a node that is lost for good just after an upload.
        marked = await self._mark_late([file.name for file in files])
        stored = sorted(await _upload_each(files, self._store_file), key=attrgetter("name"))
        await self._mark_late([file.name for file in stored if file.name not in marked])
        return stored

    async def _mark_late(self, names: Sequence[str]) -> set[str]:
        async def mark(name: str) -> None:
            with suppress(ObjectTaken):
                await _in_time(partial(self._store.create, late_mark_name(name), b""))

        late = await _in_time(partial(late_among, self._store, names))
        await _upload_each(late, mark)
        return set(late)

    async def _store_file(self, file: PackedFile) -> PackedFile:
        """Uploads a file, renaming it if its name is taken. Returns it with its final name."""
        for attempt in range(NAMES_MAX):
            named = packing.renamed(file, attempt)
            try:
                await _in_time(partial(self._store.create, named.name, named.content))
            except ObjectTaken:
                log.warning(
                    "renaming an audit file, because its name is taken", store=str(self._store), name=named.name
                )
            else:
                return named
        raise ObjectStoreFailed(f"other objects already have the names of new files, such as {file.name}")

    async def _tell(self, files: Sequence[PackedFile]) -> None:
        with trio.move_on_after(ANNOUNCE_S_MAX):
            await self._announce(files)
            return
        raise _SegmentBlocked(f"they couldn't be announced to the region within {ANNOUNCE_S_MAX:.0f} s")


async def _upload_each[T, R](items: Sequence[T], upload: Callable[[T], Awaitable[R]]) -> list[R]:
    """Runs a few uploads concurrently, and starts no more after a failure. The results are in any order."""
    left, results, failures = iter(items), list[R](), list[ObjectStoreFailed]()

    async def upload_some() -> None:
        for item in left:
            try:
                results.append(await upload(item))
            except ObjectStoreFailed as failure:
                failures.append(failure)
            if failures:
                return

    async with trio.open_nursery() as nursery:
        for _ in range(min(FILES_AT_ONCE, len(items))):
            nursery.start_soon(upload_some)
    if failures:
        raise failures[0]
    return results


async def _in_time[T](request: Callable[[], Awaitable[T]]) -> T:
    with trio.move_on_after(STORE_S_MAX):
        return await request()
    raise ObjectStoreFailed(f"no response within {STORE_S_MAX:.0f} s")


def _encode_heads(heads: _Heads) -> bytes:
    """Adds a checksum, because a corrupted segment number could cause unpacked segments to be deleted."""
    body = msgspec.msgpack.encode(heads)
    return _checksum(body) + body


def _decode_heads(path: Path, content: bytes | None) -> _Heads:
    if content is None:
        return _Heads()
    checksum, body = content[:_CHECKSUM_BYTES], content[_CHECKSUM_BYTES:]
    if checksum == _checksum(body):
        with suppress(msgspec.MsgspecError, UnicodeDecodeError):
            return msgspec.msgpack.decode(body, type=_Heads)
    log.warning("restarting the audit records' hash chains: their saved heads can't be read", file=str(path))
    return _Heads()


def _checksum(body: bytes) -> bytes:
    return zlib.crc32(body).to_bytes(_CHECKSUM_BYTES)
