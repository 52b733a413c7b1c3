"""Searches one page of an account's events, newest first, with bounded work.

A file's name bounds the time of its newest record, so files are read in the order of that bound, and an event is
returned once no unread file can have a newer one. A page ends when it is full or its time is up. Its `Cursor` holds all
the state of the search, so any node with the same store can continue it.
"""

import heapq
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import date
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct

from keycluster.cluster.wire.trail import EventCount, LookupEventsRequest, LookupEventsResponse
from keycluster.node.audit.lookup_messages import SearchPage
from keycluster.node.audit_tools.lookup.file_cache import FileCache, SplitFile, split_by_second
from keycluster.node.audit_tools.lookup.matching import NEVER, EventFilter, describe, moment_of
from keycluster.node.audit_tools.lookup.summaries import RECORDS_PER_STEP, Summaries
from keycluster.node.audit_tools.reading.catalogue import UNLOGGED_WRITES, WRITES
from keycluster.node.audit_tools.reading.events import Event, decode_event, is_plain
from keycluster.node.audit_tools.reading.files import FILE_SPAN, DamagedFile, TrailFile, newest_in
from keycluster.node.audit_tools.reading.parts import FileParts
from keycluster.node.audit_tools.reading.sources import RECORDS, ROOT, FileTooLarge, Source, Span

PAGE_BYTES_MAX: Final = 400_000
"""The size of a page's records, unless one alone is larger. It keeps a response within a native frame."""
INTERVALS_MAX: Final = 2_000
"""A page of counts ends with the file in which it reaches this many intervals."""
WORK_MIN: Final = 4 << 20
"""The bytes that a page reads even if its time is up, so that a busy machine doesn't split up a small search."""
FILE_WORK: Final = WORK_MIN // 128
LISTING_WORK: Final = WORK_MIN // 32
"""The bytes that opening a file and listing a day count as."""
PARTS_KEPT: Final = 8
"""The parts of a large file that are in memory together."""
_SPAN_S: Final = int(FILE_SPAN.total_seconds())

Position = tuple[int, str, int, str]
"""The sort key of an event, which its duplicates share. It begins with the time in Unix seconds."""


class Cursor(Struct, frozen=True, array_like=True):
    returned: Position = (NEVER, "", 0, "")
    """All matching events from this position up have been returned."""
    listed: str = ""
    """The tail of the last file name that was considered. Only files that sort before it are new to the search."""
    unfinished: dict[str, int] = {}
    """The files with events still to return, by the tails of their names, with the time of the newest such event."""


class AccountFiles:
    """One account's files in one region. A name's *tail*, `MINUTE_MARK.json.gz`, identifies and orders it."""

    def __init__(self, source: Source, region: str, account: str) -> None:
        self.source = source
        self._folder = f"{ROOT}{account}/{RECORDS}/{region}/"
        self._start = f"{account}_{RECORDS}_{region}_"

    def named(self, tail: str) -> TrailFile | None:
        name = f"{self._folder}{tail[:4]}/{tail[4:6]}/{tail[6:8]}/{self._start}{tail}"
        newest = newest_in(name)
        return None if newest is None else TrailFile(self.source, name, newest)

    def tail(self, file: TrailFile) -> str:
        return file.name.rpartition(self._start)[2]

    def by_day(self, first: date, last: date) -> Iterator[list[TrailFile]]:
        """Yields each day's files. Days and files are in descending order, and listed on demand. Raises OSError."""
        for folder in self._days(self._folder, 3, f"{self._folder}{_path(first)}", f"{self._folder}{_path(last)}"):
            start = f"{folder}{self._start}{folder.removeprefix(self._folder).replace('/', '')}T"
            names = [name for name in self.source.names([Span(folder)]) if name.startswith(start)]
            yield [TrailFile(self.source, name, newest) for name in reversed(names) if (newest := newest_in(name))]

    def _days(self, folder: str, depth: int, first: str, last: str) -> Iterator[str]:
        for inner in sorted(self.source.folders([folder]), reverse=True):
            if first[: len(inner)] <= inner <= last:
                yield from [inner] if depth == 1 else self._days(inner, depth - 1, first, last)


def _path(day: date) -> str:
    return f"{day:%Y/%m/%d/}"


class _Match(NamedTuple):
    position: Position
    event: Event
    text: bytes


def search_page(
    files: AccountFiles,
    summaries: Summaries,
    request: LookupEventsRequest,
    cursor: str,
    *,
    seconds: float,
    cache: FileCache | None = None,
) -> SearchPage:
    """Returns the page after `cursor`. Raises `NeverMatches`, OSError and `SourceFailed`."""
    previous = msgspec.json.decode(cursor, type=Cursor) if cursor else Cursor()
    page = _Page(
        files,
        summaries,
        EventFilter(request),
        previous,
        deadline=time.monotonic() + seconds,
        cache=cache or FileCache(),
    )
    try:
        if request.interval_seconds:
            return page.counts(request.interval_seconds)
        return page.events(request.max_results or 1)
    finally:
        files.source.expect(())


class _Page:
    def __init__(
        self,
        files: AccountFiles,
        summaries: Summaries,
        wanted: EventFilter,
        cursor: Cursor,
        *,
        deadline: float,
        cache: FileCache,
    ) -> None:
        self._files = files
        self._summaries = summaries
        self._wanted = wanted
        self._cursor = cursor
        self._deadline = deadline
        self._cache = cache
        self._work = 0
        self._unreadable = 0
        self._listed = cursor.listed
        self._new_files = self._list()
        self._next = next(self._new_files, None)
        """The newest file that the search hasn't considered yet."""

    def _list(self) -> Iterator[TrailFile]:
        listed = self._files.named(self._listed) if self._listed else None
        last = moment_of(self._wanted.last + _SPAN_S) if listed is None else listed.newest
        first = moment_of(self._wanted.first)
        for day in self._files.by_day(first.date(), last.date()):
            self._work += LISTING_WORK
            new = [file for file in day if first <= file.newest and (listed is None or file.name < listed.name)]
            self._files.source.expect(file.name for file in new if self._may_match(file))
            yield from new

    def _take_next(self, file: TrailFile) -> None:
        self._listed, self._next = self._files.tail(file), next(self._new_files, None)

    def _may_match(self, file: TrailFile) -> bool:
        summary = self._summaries.get(file)
        if summary is None:
            return file.oldest.timestamp() <= self._wanted.last + 1
        return summary.may_match(self._wanted)

    def _is_over(self) -> bool:
        return self._work >= WORK_MIN and time.monotonic() >= self._deadline

    def _next_bound(self) -> int:
        """Returns the latest time that a record in a file that hasn't been considered can have, or -1."""
        return -1 if self._next is None else int(self._next.newest.timestamp())

    def events(self, limit: int) -> SearchPage:
        unfinished = dict(self._cursor.unfinished)
        found: dict[Position, _Match] = {}
        """The newest matches, at most `limit`."""
        taken: dict[str, list[Position]] = {}
        """The newest positions in each file that has matches: one more than a page can return."""
        has_advanced, oldest, newest = False, -1, -1
        while True:
            tail = max(unfinished, key=unfinished.__getitem__, default="")
            bound = max(unfinished.get(tail, -1), self._next_bound())
            if bound < 0 or (len(found) == limit and oldest > bound):
                break
            if (has_advanced or newest > bound) and self._is_over():
                break
            if (file := self._next) is not None and self._next_bound() == bound:
                tail, has_advanced = self._files.tail(file), True
                self._take_next(file)
            else:
                del unfinished[tail]
                file = self._files.named(tail)
            if file is not None and self._may_match(file) and (matches := self._newest(file, limit + 1)):
                taken[tail] = [match.position for match in matches]
                found.update((match.position, match) for match in matches)
                found = dict(heapq.nlargest(limit, found.items()))
                oldest, newest = min(found)[0], max(found)[0]
        page = _fitting([match for match in found.values() if match.position[0] > bound])
        returned = page[-1].position if page else self._cursor.returned
        for tail, positions in taken.items():
            if left := [position[0] for position in positions if position < returned]:
                unfinished[tail] = left[0]
        events = tuple(describe(match.event, match.position[0], match.text) for match in page)
        return self._result(LookupEventsResponse(events=events), Cursor(returned, self._listed, unfinished))

    def counts(self, interval: int) -> SearchPage:
        records, errors = Counter[int](), Counter[int]()
        while (file := self._next) is not None:
            self._take_next(file)
            for second, count, failed in self._counts_in(file, interval) if self._may_match(file) else ():
                records[second - second % interval] += count
                errors[second - second % interval] += failed
            if self._is_over() or len(records) >= INTERVALS_MAX:
                break
        counts = tuple(
            EventCount(start_time=float(start), events=records[start], errors=errors[start])
            for start in sorted(records, reverse=True)
        )
        return self._result(LookupEventsResponse(events=(), counts=counts), Cursor(listed=self._listed))

    def _counts_in(self, file: TrailFile, interval: int) -> Sequence[tuple[int, int, int]]:
        """Returns times, each with a number of matching records and of errors among them."""
        wanted, summary = self._wanted, self._summaries.get(file)
        is_inside = summary is not None and wanted.first <= summary.oldest and file.newest.timestamp() < wanted.last + 1
        if summary is not None and is_inside and wanted.matches_all and interval % 60 == 0:
            return summary.minutes
        return [
            (second, len(matches), sum(bool(match.event.error_code) for match in matches))
            for second, matches in self._matches(file, lambda: wanted.first)
            if matches
        ]

    def _result(self, response: LookupEventsResponse, cursor: Cursor) -> SearchPage:
        until = max(self._next_bound(), *cursor.unfinished.values(), -1)
        searched_until = None if until < 0 else float(min(until, self._wanted.last))
        response = msgspec.structs.replace(response, searched_until=searched_until, unreadable_files=self._unreadable)
        return SearchPage(response, "" if until < 0 else msgspec.json.encode(cursor).decode())

    def _newest(self, file: TrailFile, count: int) -> list[_Match]:
        """Returns the file's newest matches that haven't been returned yet, in descending order."""
        found: dict[Position, _Match] = {}
        first = self._wanted.first

        def earliest() -> int:
            return first

        for _, matches in self._matches(file, earliest):
            found.update((match.position, match) for match in matches if match.position < self._cursor.returned)
            if len(found) >= count:
                found = dict(heapq.nlargest(count, found.items()))
                first = min(found)[0]
        return [match for _, match in heapq.nlargest(count, found.items())]

    def _matches(self, file: TrailFile, earliest: Callable[[], int]) -> Iterator[tuple[int, list[_Match]]]:
        """Yields the file's matches in batches, each with its second, and decodes them only then. Raises OSError.

        Seconds before `earliest()` are skipped. The newest tend to come first, so that the caller can raise it soon.
        """
        try:
            for split in self._splits(file, earliest):
                for second in sorted(self._seconds_in(split), reverse=True):
                    if second < earliest():
                        break
                    yield from ((second, matches) for matches in self._matches_at(split, second))
        except FileNotFoundError:  # Retention has deleted it.
            return
        except (DamagedFile, FileTooLarge):
            self._unreadable += 1

    def _seconds_in(self, split: SplitFile) -> list[int]:
        last = min(self._wanted.last, self._cursor.returned[0])
        return [second for second in split.by_second if self._wanted.first <= second <= last]

    def _matches_at(self, split: SplitFile, second: int) -> Iterator[list[_Match]]:
        wanted, records = self._wanted, split.by_second[second]
        for first in range(0, len(records), RECORDS_PER_STEP):
            texts: Iterable[bytes] = map(bytes, batch := records[first : first + RECORDS_PER_STEP])
            if wanted.has_words and split.is_plain:
                texts = filter(wanted.may_match, texts) if wanted.may_match(b"".join(batch)) else ()
            decoded = ((decode_event(text), text) for text in texts)
            yield [_Match(_position(one, second), one, text) for one, text in decoded if wanted.matches(one)]

    def _splits(self, file: TrailFile, earliest: Callable[[], int]) -> Iterable[SplitFile]:
        """Returns the file, or its parts, if they can match. Raises OSError and `DamagedFile`."""
        self._work += FILE_WORK
        if (cached := self._cache.get(file)) is not None:
            self._work += cached.size
            return [cached]
        parts = file.parts(self._cache.file_bytes_max)
        self._work += parts.size
        if parts.whole is None:
            return self._split_parts(file, parts, earliest)
        return [self._cache.split(file, parts.whole)] if self._may_contain(parts.whole) else []

    def _split_parts(self, file: TrailFile, parts: FileParts, earliest: Callable[[], int]) -> Iterator[SplitFile]:
        """Yields the last parts first. They usually fill the page; otherwise the file is decompressed again."""
        newest: dict[int, int] = {}
        kept = deque[SplitFile](maxlen=PARTS_KEPT)
        for number, part in enumerate(parts):
            if self._may_contain(part) and (seconds := self._seconds_in(split := split_by_second(file, part))):
                newest[number] = max(seconds)
                kept.append(split)
        while kept:
            newest.popitem()
            yield kept.pop()
        if needed := {number for number, second in newest.items() if second >= earliest()}:
            yield from (split_by_second(file, part) for number, part in enumerate(parts) if number in needed)

    def _may_contain(self, content: bytes) -> bool:
        return not (self._wanted.has_words and is_plain(content)) or self._wanted.may_match(content)


def _position(event: Event, second: int) -> Position:
    """Within a second, one process's records keep their order. Writes come first, in the order of the log, because two
    nodes may each have recorded the same write."""
    chain, name = event.chain, f"{event.event_id} {event.event_name}"
    if chain.applied_at is not None:
        return second, "", chain.applied_at.microsecond, name
    if event.operation in WRITES and event.operation not in UNLOGGED_WRITES and not event.error_code:
        return second, "", 0, name
    return second, chain.incarnation, chain.number, name


def _fitting(matches: list[_Match]) -> list[_Match]:
    size = 0
    for count, match in enumerate(matches):
        size += len(match.text)
        if count and size > PAGE_BYTES_MAX:
            return matches[:count]
    return matches
