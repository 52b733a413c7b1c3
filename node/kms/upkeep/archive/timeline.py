"""Lists the snapshots and log segments in one timeline of the archive, and chains consecutive segments."""

from collections import defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final, override

import trio

from keycluster.cluster.environment import ObjectStore, ObjectStoreFailed
from keycluster.cluster.schema.region.archive import ArchivedSegment, ArchivedSnapshot
from keycluster.cluster.types import LogIndex
from keycluster.node.kms.upkeep.archive import names
from keycluster.node.kms.upkeep.archive.names import CHANGES, SNAPSHOTS, SnapshotPart
from keycluster.node.kms.upkeep.archive.segment import ENTRIES_MAX

PAGE_NAMES: Final = 1_000
REQUESTS_IN_FLIGHT: Final = 8


@dataclass(frozen=True, slots=True)
class ListedSnapshot:
    """An archived snapshot as a listing of the object store shows it. Some of its parts may be missing."""

    snapshot: ArchivedSnapshot
    parts: tuple[SnapshotPart, ...]

    @property
    def is_complete(self) -> bool:
        return all((part.number, part.total) == (number, len(self.parts)) for number, part in enumerate(self.parts, 1))


@dataclass(frozen=True, slots=True)
class SegmentPath:
    """The longest gapless sequence of archived Raft log segments that can be applied after a given log index."""

    segments: tuple[ArchivedSegment, ...]
    end: LogIndex
    branches: tuple[ArchivedSegment, ...] = ()
    """The first segment of each branch, if several copies of the region have continued the log after `end`."""

    @property
    def fork_text(self) -> str:
        first = " or ".join(map(names.segment_name, self.branches))
        return f"two copies of the region have continued this timeline: move the unwanted one's {first} aside"


@dataclass(frozen=True, slots=True)
class Timeline:
    """Lists the snapshots and Raft log segments in one timeline of the archive.

    Each restore or recovery of the region starts a new timeline. All methods may raise `ObjectStoreFailed`.
    """

    store: ObjectStore
    prefix: str
    """The timeline's path in the store: empty, or ending with `/`."""

    @override
    def __str__(self) -> str:
        return f"{self.store}/{self.prefix}".removesuffix("/")

    async def snapshots(self) -> list[ListedSnapshot]:
        """Returns the snapshots, oldest first."""
        parts: defaultdict[ArchivedSnapshot, list[SnapshotPart]] = defaultdict(list)
        async with aclosing(self._pages(SNAPSHOTS, "")) as pages:
            async for page in pages:
                for part in filter(None, map(names.parse_part, page)):
                    parts[part.snapshot].append(part)
        return [ListedSnapshot(snapshot, tuple(listed)) for snapshot, listed in parts.items()]

    async def segments(self, *, beyond: int = 0, count: int | None = None) -> list[ArchivedSegment]:
        """Lists, in order, the archived log segments that have entries after the log index `beyond`.

        The listing may stop early, once it has `count` segments.
        """
        found: list[ArchivedSegment] = []
        async with aclosing(self._pages(CHANGES, names.segments_from(max(0, beyond - ENTRIES_MAX)))) as pages:
            async for page in pages:
                found += [one for one in map(names.parse_segment, page) if one is not None and one.last > beyond]
                if count is not None and len(found) >= count:
                    break
        return found

    async def first_names(self, directory: str, *, after: str = "", count: int) -> list[str]:
        """Lists up to `count` archived objects in `directory`, starting after the name `after`.

        All names are relative to this timeline's own directory in the object store.
        """
        page = await self.store.names(self.prefix + directory, after=after and self.prefix + after, count=count)
        return [name.removeprefix(self.prefix) for name in page]

    async def encryption_keys(self, objects: Iterable[str]) -> set[str]:
        """Returns the KMS keys that the object store used for server-side encryption of the named archive objects."""
        keys = await ask_for_each(objects, lambda name: self.store.encryption_key(self.prefix + name))
        return set(filter(None, keys.values()))

    async def _pages(self, directory: str, after: str) -> AsyncGenerator[list[str]]:
        while page := await self.first_names(directory, after=after, count=PAGE_NAMES):
            yield page
            if len(page) < PAGE_NAMES:
                return
            after = page[-1]


async def find_timelines(store: ObjectStore) -> list[Timeline]:
    """Returns the timelines in an object store: the directories that hold a region's snapshots and log segments.

    Each restore or recovery of a region starts a new timeline. The store's root may be a whole archive, one region's
    directory, or a single timeline.
    """

    async def below(prefix: str) -> list[Timeline]:
        found = []
        for folder in await store.folders(prefix):
            name = folder.removeprefix(prefix).removesuffix("/")
            if not prefix and f"{name}/" in (SNAPSHOTS, CHANGES):
                timeline = Timeline(store, "")
                if await timeline.snapshots() or await timeline.segments(count=1):
                    return [timeline]
            elif names.TIMELINE.fullmatch(name):
                found.append(Timeline(store, folder))
            elif not prefix and names.REGION_DIRECTORY.fullmatch(name):
                found += await below(folder)
        return found

    return await below("")


def follow(index: LogIndex, segments: Sequence[ArchivedSegment]) -> SegmentPath:
    """Returns the longest unbroken chain of log segments that can be replayed on the state at the log index `index`.

    Segments can overlap, because several nodes may each upload one from the same log index. The region commits one of
    those uploads through Raft, and later segments continue only that one.
    """
    successors: defaultdict[tuple[str, int], list[ArchivedSegment]] = defaultdict(list)
    for segment in segments:
        successors[segment.after, segment.first].append(segment)
    candidates = [segment for segment in segments if segment.first <= index + 1 <= segment.last]
    return max(
        (_follow_from(index, siblings, successors) for siblings in _by_predecessor(candidates)),
        key=lambda path: path.end,
        default=SegmentPath((), index),
    )


def _by_predecessor(segments: Iterable[ArchivedSegment]) -> Iterable[list[ArchivedSegment]]:
    groups: defaultdict[str, list[ArchivedSegment]] = defaultdict(list)
    for segment in segments:
        groups[segment.after].append(segment)
    return groups.values()


def _follow_from(
    index: LogIndex, siblings: list[ArchivedSegment], successors: dict[tuple[str, int], list[ArchivedSegment]]
) -> SegmentPath:
    recorded: list[ArchivedSegment] = []
    furthest, depth = siblings[0], 0
    while siblings:
        continued = [one for one in siblings if (one.id, one.last + 1) in successors]
        if len(continued) > 1:
            return SegmentPath(tuple(recorded), recorded[-1].last if recorded else index, tuple(continued))
        longest = max(siblings, key=lambda one: one.last)
        if longest.last >= furthest.last:
            furthest, depth = longest, len(recorded)
        recorded += continued
        siblings = successors[continued[0].id, continued[0].last + 1] if continued else []
    return SegmentPath((*recorded[:depth], furthest), furthest.last)


async def ask_for_each[T](subjects: Iterable[str], ask: Callable[[str], Awaitable[T]]) -> dict[str, T]:
    """Asks the object store about `REQUESTS_IN_FLIGHT` subjects at a time. Raises the first `ObjectStoreFailed`."""
    left, found, failures = iter(subjects), dict[str, T](), list[ObjectStoreFailed]()

    async def work() -> None:
        try:
            for subject in left:
                found[subject] = await ask(subject)
        except ObjectStoreFailed as error:
            failures.append(error)

    async with trio.open_nursery() as nursery:
        for _ in range(REQUESTS_IN_FLIGHT):
            nursery.start_soon(work)
    if failures:
        raise failures[0]
    return found
