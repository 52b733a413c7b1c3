"""Delivers what the spool holds, in the background: packs each closed segment into files, puts these into the object
store, and only then forgets the segment.

    audit/<incarnation>.heads    the last record that was packed for each account: the next segment's chains go on there

The region is told of the files before the segment is forgotten: it signs their hashes, and never what it reads from the
store.

Each step may be the last one before a crash. Packing the same segment again gives the same files, so at worst a file
is stored twice.

Whatever fails is tried again, with longer and longer pauses. Meanwhile the spool grows, and this process holds one
segment at most for each process of the node. Answers wait for the spool alone.

Packing a full segment takes a core for seconds, and would delay answers. So it gets only idle time, unless the spool
falls behind. The spools of several processes are packed side by side: one core couldn't keep up with them.
"""

import zlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from math import inf
from operator import attrgetter, itemgetter
from pathlib import Path
from typing import Final

import msgspec
import structlog
import trio
from msgspec import Struct

from keycluster.cluster.environment import Disk, HelperFailed, Helpers, ObjectStore, ObjectStoreFailed, ObjectTaken
from keycluster.cluster.types import ClusterTime
from keycluster.node.audit import packing
from keycluster.node.audit.frames import Damage, parse_segment_name, read_segment, records_in, segment_name
from keycluster.node.audit.packing import ChainHead, PackedFile, PackRequest, PackResult
from keycluster.node.audit.spool import Spool

EVERY_S: Final = 300.0
"""CloudTrail delivers about as often."""
LOOK_S: Final = 5.0
"""How often it looks whether a segment is full, and how much the spool holds."""
RETRY_FIRST_S: Final = 1.0
RETRY_LONGEST_S: Final = 60.0

PACKING_S_MAX: Final = 120.0
IDLE_PACKING_S_MAX: Final = 30.0
BEHIND_BYTES: Final = 64 << 20
"""With more in the spools, packing doesn't wait for idle time. That is a quarter of what one account may have there."""
BEHIND_LOOK_S: Final = 0.5
STORE_S_MAX: Final = 120.0
"""For one file, whatever the store's own deadlines are."""
ANNOUNCE_S_MAX: Final = 60.0
FILES_AT_ONCE: Final = 4
NAMES_MAX: Final = 4
"""How many names a file is given if others have them. A store that says so of each is broken."""

HEADS_SUFFIX: Final = ".heads"
_CHECKSUM_BYTES: Final = 4
_FRAME_HEAD_BYTES: Final = 12
_FRAME_LENGTH: Final = slice(4, 8)

Announce = Callable[[Sequence[PackedFile]], Awaitable[None]]
"""Tells the region of files that are in the store. Returns once it knows them."""

Segment = tuple[str, int]
"""Its incarnation and number."""

log = structlog.get_logger(__name__)


async def _tell_nobody(_files: Sequence[PackedFile]) -> None:
    return


@dataclass(frozen=True, slots=True)
class DeliveryStatus:
    """What operators should know of one node's delivery."""

    spooled_bytes: int
    """Records on this node's disk that aren't in the object store yet."""
    oldest: ClusterTime | None
    """The time of the oldest of them; None if there are none, or if it isn't known."""
    trouble: str | None
    """What is wrong, in a line; None if nothing is."""
    minimal_records: int = 0
    """Records since the node's start that couldn't be rendered, and were delivered in a minimal form."""


class _Heads(Struct, frozen=True, array_like=True):
    segment: int = 0
    """The last one that was packed."""
    heads: dict[str, ChainHead] = {}


class _SegmentBlocked(Exception):
    """This segment can't be delivered now, whatever the store does. The text says why."""


class Delivery:
    """One node's."""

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
        every_s: float = EVERY_S,
        others: Callable[[], Mapping[str, int]] = dict,
    ) -> None:
        """`folder` and `disk` are the spool's. `every_s`: the longest time that a segment stays open.

        `others`: `Spool.opened` of the node's other processes that live, by incarnation. They cut their spools
        themselves.
        """
        self._others = others
        self._others_delivered = others()
        """What it said when the last round began."""
        self._cut_at = 0, inf
        """The spool's open segment, and when it is to be closed."""
        self._spool = spool
        self._region, self._node = region, node
        self._folder = folder
        self._store = store
        self._disk = disk
        self._helpers = helpers
        self._announce = announce
        self._every_s = every_s
        self._turn = trio.Lock()
        self._hurry, self._round_ended = trio.Event(), trio.Event()
        """Somebody waits for a round that hasn't begun yet, and the end of that round."""
        self._is_hurried = False
        self._trouble: str | None = None
        self._spooled_bytes = self._minimal_records = 0
        self._begins: dict[Segment, int] = {}
        """The first record's time in the first segment of each incarnation."""
        self._packed: dict[str, PackResult] = {}
        """Files by their segment's name, while the store doesn't take them: packing costs more than trying again."""

    def status(self) -> DeliveryStatus:
        """As of a few seconds ago."""
        known = [ClusterTime(time) for time in self._begins.values() if time]
        trouble = self._trouble or self._store.warning
        return DeliveryStatus(self._spooled_bytes, min(known, default=None), trouble, self._minimal_records)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Delivers until cancelled. What earlier lives of this node left comes first."""
        task_status.started()
        pause = RETRY_FIRST_S
        while True:
            ended, self._is_hurried = self._round_ended, self._hurry.is_set()
            self._hurry, self._round_ended = trio.Event(), trio.Event()
            try:
                is_delivered = await self._deliver_before(self._spool.opened)
            finally:
                ended.set()
            if is_delivered:
                pause = RETRY_FIRST_S
                await self._until_due()
            else:
                await self._look_for(pause)
                pause = min(2 * pause, RETRY_LONGEST_S)

    async def deliver(self) -> bool:
        """Delivers all records that are on the disk by now. Returns whether that worked."""
        return await self._deliver_before(self._spool.cut())

    async def flush(self) -> bool:
        """As `deliver`, but `run` does the work, without waiting for idle time. Cancelling doesn't stop it."""
        await self._spool.close_segment()
        self._hurry.set()
        await self._round_ended.wait()
        return self._trouble is None

    @property
    def failure(self) -> str | None:
        """Why the last round failed; None if it didn't."""
        return self._trouble

    async def count_records(self) -> int:
        """The records in all spools of the node. Reads all of their segments. Raises OSError."""

        def count(segment: Segment) -> int:
            return records_in(self._disk.read(self._folder / segment_name(*segment)) or b"")

        return sum([await self._disk.run(partial(count, segment)) for segment in await self._scan_spool()])

    async def _until_due(self) -> None:
        """Returns once a segment is closed: because it is full, or here because of its age."""
        if self._cut_at[0] != self._spool.opened:
            self._cut_at = self._spool.opened, trio.current_time() + self._every_s
        opened, until = self._cut_at
        while self._spool.opened == opened and self._others() == self._others_delivered and not self._hurry.is_set():
            left = until - trio.current_time()
            if left <= 0:
                self._spool.cut()
                self._cut_at = 0, inf
                return
            await self._look_for(min(left, LOOK_S))

    async def _look_for(self, seconds: float) -> None:
        """Waits this long or until `flush` is called, and keeps the facts for `status` up to date."""
        until = trio.current_time() + seconds
        while (left := until - trio.current_time()) > 0:
            with trio.move_on_after(min(left, LOOK_S)):
                await self._hurry.wait()
                return
            with suppress(OSError):  # The next round names it.
                await self._scan_spool()

    async def _deliver_before(self, opened: int) -> bool:
        """Delivers this spool's segments before `opened`, and all others that are closed. Returns whether it could."""
        async with self._turn:
            self._others_delivered = self._others()
            try:
                trouble = await self._try_all(opened)
                await self._disk.run(partial(self._forget_ended, {self._spool.incarnation, *self._others()}))
                await self._scan_spool()
            except OSError as error:
                trouble = f"the audit spool can't be read: {error}"
            self._report(trouble)
            return trouble is None

    async def _try_all(self, opened: int) -> str | None:
        """Returns what went wrong, or None. After a failure of the store it begins no other segment."""
        chains = groupby(await self._scan_spool(), key=itemgetter(0))
        left = iter([list(segments) for _, segments in chains])
        of_store, of_segments = list[str](), list[str]()

        async def deliver_chains() -> None:
            for segments in left:
                for incarnation, number in segments:
                    is_own = incarnation == self._spool.incarnation
                    if of_store or number >= (opened if is_own else self._others().get(incarnation, inf)):
                        break
                    try:
                        await self._deliver_one(incarnation, number)
                    except ObjectStoreFailed as failure:
                        of_store.append(f"{self._store} takes no audit records: {failure}")
                    except (_SegmentBlocked, OSError) as failure:
                        name = segment_name(incarnation, number)
                        of_segments.append(f"audit records in {name} can't be delivered: {failure}")
                        break  # A chain goes on where it ended, so later segments have to wait.

        async with trio.open_nursery() as nursery:
            for _ in range(self._at_once):
                nursery.start_soon(deliver_chains)
        return next(iter(of_store + of_segments), None)

    @property
    def _at_once(self) -> int:
        return 1 + len(self._others())

    def _report(self, trouble: str | None) -> None:
        """Logs when trouble begins and when it is over."""
        if trouble is not None and self._trouble is None:
            log.warning(trouble)
        if trouble is None and self._trouble is not None:
            log.info("all audit records are delivered again", store=str(self._store))
        self._trouble = trouble

    async def _scan_spool(self) -> list[Segment]:
        """All segments that are left, in order. Brings the facts for `status` up to date."""
        segments, self._begins = await self._disk.run(self._survey)
        self._spooled_bytes = sum(self._spool.room.taken_by(segment_name(*segment)) for segment in segments)
        return segments

    def _survey(self) -> tuple[list[Segment], dict[Segment, int]]:
        names = self._disk.list(self._folder)
        segments = sorted(segment for segment in map(parse_segment_name, names) if segment is not None)
        first = {incarnation: (incarnation, number) for incarnation, number in reversed(segments)}
        return segments, {place: self._begins.get(place) or self._begin_of(place) for place in first.values()}

    def _begin_of(self, segment: Segment) -> int:
        """The time of its first record; 0 if that isn't known."""
        path = self._folder / segment_name(*segment)
        length = int.from_bytes(self._disk.read_at(path, 0, _FRAME_HEAD_BYTES)[_FRAME_LENGTH])
        part = next(read_segment(self._disk.read_at(path, 0, _FRAME_HEAD_BYTES + length)), None)
        # A frame without records is the spool's trial whether its disk is well again.
        return 0 if not part or isinstance(part, Damage) else part[0].time

    async def _deliver_one(self, incarnation: str, number: int) -> None:
        """Raises `ObjectStoreFailed`, `_SegmentBlocked` or OSError. Then nothing is forgotten."""
        run, disk = self._disk.run, self._disk
        segment = self._folder / segment_name(incarnation, number)
        place = self._folder / f"{incarnation}{HEADS_SUFFIX}"
        before = _decode_heads(place, await run(partial(disk.read, place)))
        if number > before.segment:
            packed = self._packed.get(segment.name)
            if packed is None:
                content = await run(partial(disk.read, segment)) or b""
                question = PackRequest(self._region, self._node, incarnation, number, content, before.heads)
                packed = self._packed[segment.name] = await self._pack(question)
                del content, question
                self._packed = dict(list(self._packed.items())[-self._at_once :])
            await self._tell(await self._store_files(packed.files))
            await run(partial(disk.replace, place, _encode_heads(_Heads(number, packed.heads))))
            self._packed.pop(segment.name, None)
            if packed.minimal_records:
                self._minimal_records += packed.minimal_records
                log.warning("audit records were delivered in a minimal form", records=packed.minimal_records)
        await run(partial(disk.remove, segment))
        self._spool.room.give_back(segment.name)

    def _forget_ended(self, living: set[str]) -> None:
        """An earlier life's chains end with its last segment."""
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
            return packed
        raise _SegmentBlocked(f"packing them takes more than {PACKING_S_MAX:.0f} s")

    async def _pack_when_idle(self, question: bytes) -> bytes | None:
        """None if there isn't enough idle time, or if it has failed."""
        answer = None

        def can_wait() -> bool:
            return self._spool.room.total <= BEHIND_BYTES and not self._is_hurried and not self._hurry.is_set()

        async def give_up_when_behind(scope: trio.CancelScope) -> None:
            while can_wait():  # noqa: ASYNC110  # To be told would cost each write something.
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
        """Puts some at a time into the store. After a failure it begins no other."""
        left, stored, failures = iter(files), list[PackedFile](), list[ObjectStoreFailed]()

        async def store_some() -> None:
            for file in left:
                try:
                    stored.append(await self._store_file(file))
                except ObjectStoreFailed as failure:
                    failures.append(failure)
                if failures:
                    return

        async with trio.open_nursery() as nursery:
            for _ in range(FILES_AT_ONCE):
                nursery.start_soon(store_some)
        if failures:
            raise failures[0]
        return sorted(stored, key=attrgetter("name"))

    async def _store_file(self, file: PackedFile) -> PackedFile:
        """Puts it into the store. Returns it with the name that it has there."""
        for attempt in range(NAMES_MAX):
            named = packing.renamed(file, attempt)
            try:
                await self._put(named)
            except ObjectTaken:
                log.warning(
                    "an audit file gets another name: its own is taken", store=str(self._store), name=named.name
                )
            else:
                return named
        raise ObjectStoreFailed(f"it has other objects under the names of new ones, such as {file.name}")

    async def _put(self, file: PackedFile) -> None:
        with trio.move_on_after(STORE_S_MAX):
            await self._store.create(file.name, file.content)
            return
        raise ObjectStoreFailed(f"no answer within {STORE_S_MAX:.0f} s")

    async def _tell(self, files: Sequence[PackedFile]) -> None:
        with trio.move_on_after(ANNOUNCE_S_MAX):
            await self._announce(files)
            return
        raise _SegmentBlocked(f"the region takes no note of them within {ANNOUNCE_S_MAX:.0f} s")


def _encode_heads(heads: _Heads) -> bytes:
    """With a checksum: damage that raised the segment's number would have segments removed that were never packed."""
    body = msgspec.msgpack.encode(heads)
    return _checksum(body) + body


def _decode_heads(path: Path, content: bytes | None) -> _Heads:
    if content is None:
        return _Heads()
    checksum, body = content[:_CHECKSUM_BYTES], content[_CHECKSUM_BYTES:]
    if checksum == _checksum(body):
        with suppress(msgspec.MsgspecError, UnicodeDecodeError):
            return msgspec.msgpack.decode(body, type=_Heads)
    log.warning("the chains of audit records begin anew: where they ended can't be read", file=str(path))
    return _Heads()


def _checksum(body: bytes) -> bytes:
    return zlib.crc32(body).to_bytes(_CHECKSUM_BYTES)
