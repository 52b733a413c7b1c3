"""Downloads archived snapshots and log segments, and checks that each one's header matches its name and directory."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import trio

from keycluster.cluster.environment import Disk, ObjectStoreFailed, ObjectTooLarge
from keycluster.cluster.schema.region.archive import ArchivedSegment
from keycluster.node.kms.upkeep.archive import names
from keycluster.node.kms.upkeep.archive.segment import SEGMENT_BYTES_MAX, SegmentHead, SegmentOrigin, read_segment_head
from keycluster.node.kms.upkeep.archive.timeline import ListedSnapshot, Timeline
from keycluster.node.kms.upkeep.backup.file import BackupFile, Progress
from keycluster.node.kms.upkeep.backup.format import HASH_BYTES, PART_BYTES, START_BYTES_MAX, TAG_BYTES, BackupRefused

READ_AHEAD: Final = 8
ATTEMPTS: Final = 3
OBJECT_BYTES_MAX: Final = START_BYTES_MAX + names.PARTS_PER_OBJECT * (PART_BYTES + TAG_BYTES) + HASH_BYTES


def named_origin(timeline: Timeline) -> tuple[str | None, str | None]:
    """Parses the region's id and the timeline's name from the path of a timeline, a directory of archived objects.

    A value that is missing from the path is returned as None, for example if the directory was copied under another
    name.
    """
    parent, _, name = str(timeline).rpartition("/")
    region = names.REGION_DIRECTORY.fullmatch(parent.rpartition("/")[2])
    return region and region[2], name if names.TIMELINE.fullmatch(name) else None


async def fetch_snapshot(
    timeline: Timeline, listed: ListedSnapshot, path: Path, disk: Disk, progress: Progress
) -> BackupFile:
    """Downloads an archived snapshot to `path`, and runs all integrity checks that need no decryption key.

    Raises `BackupRefused`, `ObjectStoreFailed` or OSError.
    """
    if not listed.is_complete:
        raise BackupRefused(f"it has only {len(listed.parts):,} of its {listed.parts[0].total:,} parts")
    offset = 0
    for part in listed.parts:
        content = await read_part(timeline, part)
        await disk.run(partial(disk.write_at, path, offset, content))
        offset += len(content)
        progress(1)
    file = await disk.run(partial(BackupFile.read, path, disk))
    if named_origin(timeline)[0] not in (None, file.head.region_id):
        raise BackupRefused(f"it belongs to {file.head.origin}")
    if file.head.index != listed.snapshot.index:
        raise BackupRefused(f"it is the snapshot of index {file.head.index}, under another one's name")
    return file


def checked_head(content: bytes, segment: ArchivedSegment, origin: SegmentOrigin | None) -> SegmentHead:
    """Parses an archived log segment's header, and checks that the object wasn't renamed or moved.

    The header must match `segment`, the log position in the object's name. If `origin` is given, the header must also
    name the same region and timeline as `origin`. Raises `BackupRefused` otherwise.
    """
    head = read_segment_head(content)
    if origin is not None and head.origin != origin:
        raise BackupRefused(f"it belongs to {head.origin}")
    if head.position != segment:
        raise BackupRefused(f"it has the entries {head.position.first} to {head.position.last}, under another name")
    return head


class SegmentDownload:
    """The download of one archived log segment, which may still be in progress."""

    def __init__(self, segment: ArchivedSegment) -> None:
        self.segment = segment
        self._result: bytes | BackupRefused | ObjectStoreFailed = b""
        self._is_done = trio.Event()

    async def content(self) -> bytes:
        """Waits for the segment. Raises `BackupRefused` or `ObjectStoreFailed`."""
        await self._is_done.wait()
        if isinstance(self._result, Exception):
            raise self._result
        return self._result

    async def run(self, timeline: Timeline) -> None:
        try:
            self._result = await read_segment(timeline, self.segment)
        except (BackupRefused, ObjectStoreFailed) as error:
            self._result = error
        self._is_done.set()


@asynccontextmanager
async def downloads(
    timeline: Timeline, segments: Sequence[ArchivedSegment]
) -> AsyncIterator[trio.MemoryReceiveChannel[SegmentDownload]]:
    """Yields a channel of the segments in their order, and reads up to `READ_AHEAD` of them concurrently."""
    send, receive = trio.open_memory_channel[SegmentDownload](READ_AHEAD - 1)

    async def start_all(nursery: trio.Nursery) -> None:
        with send:
            for segment in segments:
                download = SegmentDownload(segment)
                await send.send(download)
                nursery.start_soon(download.run, timeline)

    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(start_all, nursery)
            yield receive
            nursery.cancel_scope.cancel()
    except BaseExceptionGroup as group:
        if len(group.exceptions) != 1:
            raise
        raise group.exceptions[0] from None  # The block's own exception, since a download raises none.


async def read_part(timeline: Timeline, part: names.SnapshotPart) -> bytes:
    return await _read(timeline, names.part_name(part), OBJECT_BYTES_MAX)


async def read_segment(timeline: Timeline, segment: ArchivedSegment) -> bytes:
    return await _read(timeline, names.segment_name(segment), SEGMENT_BYTES_MAX)


async def _read(timeline: Timeline, name: str, bytes_max: int) -> bytes:
    """Returns the content of an archived object.

    Raises `BackupRefused` if this object is unusable, and `ObjectStoreFailed` if the store is unavailable.

    A store that verifies checksums reports a damaged object with the same error as an outage. So an object counts as
    damaged if reading it fails `ATTEMPTS` times, and another object can be read after each failure.
    """
    for _ in range(ATTEMPTS):
        try:
            found = await timeline.store.read(timeline.prefix + name, bytes_max=bytes_max)
        except ObjectTooLarge:
            raise BackupRefused("it is larger than any that a node writes") from None
        except ObjectStoreFailed as error:
            if not await _can_read_another(timeline, name):
                raise ObjectStoreFailed(f"{error}, at {name}") from None
            failure = str(error)
            continue
        if found is None:
            raise BackupRefused("it was deleted while the archive was read")
        return found.content
    raise BackupRefused(
        f"it is damaged, or its key or tier is unavailable: the store returns others, but here {failure}"
    )


async def _can_read_another(timeline: Timeline, name: str) -> bool:
    """Whether any archived object other than `name` is readable, to distinguish a damaged object from a store outage.

    It tries the oldest segments and snapshots, and raises `ObjectStoreFailed` if they can't even be listed.
    """
    for directory in (names.CHANGES, names.SNAPSHOTS):
        for other in await timeline.first_names(directory, count=2):
            with suppress(ObjectStoreFailed, ObjectTooLarge):
                if other != name and await timeline.store.read(timeline.prefix + other, bytes_max=OBJECT_BYTES_MAX):
                    return True
    return False
