"""Searches one page of an account's events, newest first, with bounded work.

A file's name bounds the time of its newest record, so files are read in the order of that bound, and an event is
returned once no unread file can have a newer one. A page ends when it is full or its time is up. Its `Cursor` holds all
the state of the search, so any node with the same store can continue it.
If the filters need links (`reading/links.py`), the first pages are empty until the node has found them.
"""

import heapq
import math
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from keycluster.cluster.schema.operations import CUSTODY_EVENTS
from keycluster.cluster.wire.trail import EventCount, LookupEventsResponse
from keycluster.node.audit.gaps import omissions_for
from keycluster.node.audit.lookup_messages import Search, SearchPage
from keycluster.node.audit_tools.lookup.account_files import AccountFiles
from keycluster.node.audit_tools.lookup.file_cache import FileCache, SplitFile, split_by_second
from keycluster.node.audit_tools.lookup.link_index import LinkIndexes
from keycluster.node.audit_tools.lookup.summaries import RECORDS_PER_STEP, Summaries
from keycluster.node.audit_tools.reading.callers import CallerGroup, add_to_group
from keycluster.node.audit_tools.reading.catalogue import UNLOGGED_WRITES, WRITES
from keycluster.node.audit_tools.reading.counted import CountedCalls
from keycluster.node.audit_tools.reading.events import Event, SeenEvents, decode_event, is_plain
from keycluster.node.audit_tools.reading.files import FILE_SPAN, DamagedFile, TrailFile
from keycluster.node.audit_tools.reading.filters import check_key_name, operations_named
from keycluster.node.audit_tools.reading.links import ExtendedQuery, needs_links
from keycluster.node.audit_tools.reading.parts import FileParts
from keycluster.node.audit_tools.reading.query import NEVER, Query, QueryFilter
from keycluster.node.audit_tools.reading.requests import asks_for_custody, describe, moment_of, query_of
from keycluster.node.audit_tools.reading.sources import FileTooLarge
from keycluster.node.audit_tools.reading.untraced import UntracedCalls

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
LINK_PAGES_MAX: Final = 300
"""The pages that a search spends on finding links, about two minutes. Then it continues with those that it has."""
LINKS_UNFINISHED_TEXT: Final = (
    "Older sessions, alias changes and renames may be missing: the node hasn't read the whole trail yet. Search again."
)
SCOPED_TEXT: Final = (
    "Only successful custody changes were searched: this access key's scope doesn't allow reading an account's trail."
)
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
    split: tuple[str, str] | None = None
    """The tail of a file whose callers didn't all fit into a page, and the name of the last group that did."""
    asked_at: float = 0.0
    """The time of the first page. The links must be at least this recent."""
    link_pages: int = 0
    counted: int = 0
    """The `CountedCalls.total` of the files that were considered."""
    has_matched: bool = False
    has_untraced: bool = False
    """The `UntracedCalls.is_found` of the files that were considered."""
    slowest: tuple[int, str] | None = None
    """The first page's `Completeness.slowest`. Later pages don't go back for files that were delivered since."""


class _Match(NamedTuple):
    position: Position
    event: Event
    text: bytes


@dataclass(frozen=True, slots=True)
class Caches:
    summaries: Summaries = field(default_factory=Summaries)
    files: FileCache = field(default_factory=FileCache)
    links: LinkIndexes = field(default_factory=LinkIndexes)


@dataclass(slots=True)
class _Effort:
    """A page's deadline, and the bytes that it has read."""

    deadline: float
    work: int = 0

    def is_over(self) -> bool:
        return self.work >= WORK_MIN and time.monotonic() >= self.deadline


def search_page(files: AccountFiles, caches: Caches, search: Search, *, seconds: float) -> SearchPage:
    """Returns the page after the search's cursor. Raises `NeverMatches`, OSError and `SourceFailed`."""
    request, effort = search.request, _Effort(time.monotonic() + seconds)
    first = Cursor(asked_at=search.now, slowest=search.completeness.slowest)
    cursor = msgspec.json.decode(search.cursor, type=Cursor) if search.cursor else first
    query = query_of(request)
    if query.key:
        check_key_name(query.key)
    try:
        extended = _extend(files, caches, search, query, cursor, effort=effort)
        if extended is None:
            until = min(search.now, cursor.returned[0], QueryFilter(query).last)
            waiting = msgspec.json.encode(replace(cursor, link_pages=cursor.link_pages + 1))
            return SearchPage(LookupEventsResponse(events=(), searched_until=float(until)), waiting.decode())
        counted = CountedCalls(extended.query, cursor.counted)
        counted.are_possible &= not search.needs_all_files  # The AWS API can't report them.
        untraced = UntracedCalls(extended.query, is_found=cursor.has_untraced)
        page = _Page(files, caches, QueryFilter(extended.query), cursor, effort, counted=counted, untraced=untraced)
        if request.interval_seconds:
            found = page.counts(request.interval_seconds)
        else:
            found = page.callers() if request.group_by_caller else page.events(request.max_results or 1)
    finally:
        files.source.expect(())
    extended.is_caller_known |= search.is_caller_known or cursor.has_matched or _has_matches(found.response)
    extended.was_always_valid = search.was_always_valid
    if not query.custody:  # Custody changes aren't limited to an account.
        extended.check_reach(accounts=(files.account,), regions=(files.region,))
    start = None if found.cursor else files.start()
    complete_until, slowest_node = cursor.slowest or (None, None)
    response = replace(
        found.response,
        notes=tuple(extended.notes),
        omissions=(
            *extended.omissions,
            *untraced.omissions,
            *counted.omissions,
            *_custody_omissions(search, query),
            *omissions_for(request, search.completeness.gaps),
        ),
        complete_until=None if complete_until is None else float(complete_until),
        slowest_node=slowest_node,
        trail_start=start.timestamp() if start is not None and query.period.begin < start else None,
    )
    return SearchPage(response, found.cursor)


def _custody_omissions(search: Search, query: Query) -> Iterator[str]:
    names_only_custody = bool(query.operation) and operations_named(query.operation) <= CUSTODY_EVENTS
    if search.is_scoped and (not names_only_custody or query.refused or query.error):
        yield SCOPED_TEXT
    since = search.custody_since
    if (search.request.start_time or 0) < since and asks_for_custody(search.request):
        when = (
            "until the region's upgrade is complete"
            if since == math.inf
            else f"before the region's upgrade at {moment_of(math.ceil(since)):%Y-%m-%d %H:%M:%S} UTC"
        )
        yield (
            f"Custody changes may be missing {when}. Search the files of all accounts, with "
            "`keycluster audit query PLACE --custody`."
        )


def _has_matches(response: LookupEventsResponse) -> bool:
    return bool(response.events or response.counts or response.callers)


def _extend(
    files: AccountFiles, caches: Caches, search: Search, query: Query, cursor: Cursor, *, effort: _Effort
) -> ExtendedQuery | None:
    """Returns None if the page's time is up before the links are complete."""
    if not needs_links(query):
        return ExtendedQuery(query)
    index, is_unfinished = caches.links.of(files.account), cursor.link_pages >= LINK_PAGES_MAX
    for size in (
        () if is_unfinished else index.refresh(files, caches.summaries, asked_at=cursor.asked_at, now=search.now)
    ):
        effort.work += LISTING_WORK if size is None else FILE_WORK + size
        if effort.is_over():
            return None
    extended = index.links.extend(query, accounts=(files.account,), alias_key=search.alias_key)
    if is_unfinished:
        extended.omissions.append(LINKS_UNFINISHED_TEXT)
    if index.unreadable:
        extended.omissions.append(
            f"Sessions, alias changes and renames in damaged files are missing: {index.unreadable:,} files."
        )
    return extended


class _Page:
    def __init__(
        self,
        files: AccountFiles,
        caches: Caches,
        wanted: QueryFilter,
        cursor: Cursor,
        effort: _Effort,
        *,
        counted: CountedCalls,
        untraced: UntracedCalls,
    ) -> None:
        self._files = files
        self._summaries = caches.summaries
        self._wanted = wanted
        self._cursor = cursor
        self._effort = effort
        self._opener = _Opener(caches.files, effort)
        self._reader = _Reader(self._opener, wanted, cursor.returned[0], files.account)
        self._counted = counted
        self._counted_filter = QueryFilter(counted.query)
        self._untraced = untraced
        self._untraced_filter = QueryFilter(untraced.query)
        self._listed = cursor.listed
        self._new_files = self._list()
        self._next = next(self._new_files, None)
        """The newest file that the search hasn't considered yet."""

    def _list(self) -> Iterator[TrailFile]:
        listed = self._files.named(self._listed) if self._listed else None
        last = moment_of(self._wanted.last + _SPAN_S) if listed is None else listed.newest
        first, after = moment_of(self._wanted.first), "" if listed is None else self._listed
        for day in self._files.by_day(first.date(), last.date()):
            self._effort.work += LISTING_WORK
            new = [file for file in day if first <= file.newest and (not after or self._files.tail(file) < after)]
            self._files.source.expect(
                file.name
                for file in new
                if self._may_match(file) or self._may_have_counted(file) or self._may_have_untraced(file)
            )
            yield from new

    def _take_next(self, file: TrailFile) -> str:
        """Returns the file's tail. A search takes each file once, so this also notes its counted and untraced calls."""
        if self._may_have_counted(file):
            reader = _Reader(self._opener, self._counted_filter, NEVER, self._files.account)
            for second, matches in reader.matches(file, lambda: self._wanted.first):
                for match in matches:
                    self._counted.add(match.event, second)
        if self._may_have_untraced(file):
            reader = _Reader(self._opener, self._untraced_filter, NEVER, self._files.account)
            for _, matches in reader.matches(file, lambda: NEVER if self._untraced.is_found else self._wanted.first):
                for match in matches:
                    self._untraced.add(match.event)
        self._listed, self._next = self._files.tail(file), next(self._new_files, None)
        return self._listed

    def _may_match(self, file: TrailFile, wanted: QueryFilter | None = None) -> bool:
        summary = self._summaries.get(file)
        if summary is None:
            return file.oldest.timestamp() <= self._wanted.last + 1
        return summary.may_match(wanted or self._wanted)

    def _may_have_counted(self, file: TrailFile) -> bool:
        is_own = file.account == self._files.account
        return is_own and self._counted.are_possible and self._may_match(file, self._counted_filter)

    def _may_have_untraced(self, file: TrailFile) -> bool:
        return self._untraced.is_looking and self._may_match(file, self._untraced_filter)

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
            if (has_advanced or newest > bound) and self._effort.is_over():
                break
            if (file := self._next) is not None and self._next_bound() == bound:
                tail, has_advanced = self._take_next(file), True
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
        return self._result(
            LookupEventsResponse(events=events), replace(self._cursor, returned=returned, unfinished=unfinished)
        )

    def counts(self, interval: int) -> SearchPage:
        records, errors = Counter[int](), Counter[int]()
        while (file := self._next) is not None:
            self._take_next(file)
            for second, count, failed in self._counts_in(file, interval) if self._may_match(file) else ():
                records[second - second % interval] += count
                errors[second - second % interval] += failed
            if self._effort.is_over() or len(records) >= INTERVALS_MAX:
                break
        counts = tuple(
            EventCount(start_time=float(start), events=records[start], errors=errors[start])
            for start in sorted(records, reverse=True)
        )
        return self._result(LookupEventsResponse(events=(), counts=counts), self._cursor)

    def callers(self) -> SearchPage:
        groups, seen, room = dict[str, CallerGroup](), SeenEvents(), PAGE_BYTES_MAX
        split = self._cursor.split
        while start := split or (self._next and (self._take_next(self._next), "")):
            (tail, after), split = start, None
            for name, group in sorted(self._groups_in(self._files.named(tail), seen).items()):
                if name <= after:
                    continue
                if name in groups:
                    room -= max(0, len(group.text) - len(groups[name].text))
                else:
                    room -= 2 * len(group.text)  # The response repeats parts of the record.
                if groups and room < 0:
                    split = tail, after
                    break
                if groups.setdefault(name, group) is not group:
                    groups[name].merge(group)
                after = name
            if split is not None or self._effort.is_over():
                break
        callers = tuple(group.described() for group in groups.values())
        return self._result(LookupEventsResponse(events=(), callers=callers), replace(self._cursor, split=split))

    def _groups_in(self, file: TrailFile | None, seen: SeenEvents) -> dict[str, CallerGroup]:
        groups: dict[str, CallerGroup] = {}
        if file is not None and self._may_match(file):
            seen.turn_to(file)
            for second, matches in self._reader.matches(file, lambda: self._wanted.first):
                for match in reversed(matches):
                    if seen.is_first(match.event):
                        add_to_group(groups, match.event, second, match.text)
        return groups

    def _counts_in(self, file: TrailFile, interval: int) -> Sequence[tuple[int, int, int]]:
        """Returns times, each with a number of matching records and of errors among them."""
        wanted, summary = self._wanted, self._summaries.get(file)
        is_inside = summary is not None and wanted.first <= summary.oldest and file.newest.timestamp() < wanted.last + 1
        counts_all = wanted.is_unfiltered and file.account == self._files.account
        if summary is not None and is_inside and counts_all and interval % 60 == 0:
            shown = (
                (start, count - reads * wanted.hides_console_reads, errors)
                for start, count, errors, reads in summary.minutes
            )
            return [minute for minute in shown if minute[1]]
        return [
            (
                second,
                sum(one.event.calls for one in matches),
                sum(one.event.calls for one in matches if one.event.error_code),
            )
            for second, matches in self._reader.matches(file, lambda: wanted.first)
            if matches
        ]

    def _result(self, response: LookupEventsResponse, cursor: Cursor) -> SearchPage:
        split = cursor.split and self._files.named(cursor.split[0])
        until = max(self._next_bound(), *cursor.unfinished.values(), int(split.newest.timestamp()) if split else -1)
        has_matched = cursor.has_matched or _has_matches(response)
        cursor = replace(
            cursor,
            listed=self._listed,
            counted=self._counted.total,
            has_matched=has_matched,
            has_untraced=self._untraced.is_found,
        )
        searched_until = None if until < 0 else float(min(until, self._wanted.last))
        response = replace(response, searched_until=searched_until, unreadable_files=len(self._opener.unreadable))
        return SearchPage(response, "" if until < 0 else msgspec.json.encode(cursor).decode())

    def _newest(self, file: TrailFile, count: int) -> list[_Match]:
        """Returns the file's newest matches that haven't been returned yet, in descending order."""
        found: dict[Position, _Match] = {}
        first = self._wanted.first

        def earliest() -> int:
            return first

        for _, matches in self._reader.matches(file, earliest):
            found.update((match.position, match) for match in matches if match.position < self._cursor.returned)
            if len(found) >= count:
                found = dict(heapq.nlargest(count, found.items()))
                first = min(found)[0]
        return [match for _, match in heapq.nlargest(count, found.items())]


class _Opener:
    """Opens a page's files, and counts the work."""

    def __init__(self, cache: FileCache, effort: _Effort) -> None:
        self.cache = cache
        self.unreadable: set[str] = set()
        self._effort = effort
        self._latest: tuple[str, FileParts] | None = None
        """Several readers open a file in turn, and it is decompressed once."""

    def open(self, file: TrailFile) -> SplitFile | FileParts:
        """Raises OSError and `DamagedFile`."""
        if self._latest is not None and self._latest[0] == file.name:
            return self.cache.get(file) or self._latest[1]
        self._latest = None
        self._effort.work += FILE_WORK
        if (cached := self.cache.get(file)) is not None:
            self._effort.work += cached.size
            return cached
        parts = file.parts(self.cache.file_bytes_max)
        self._effort.work += parts.size
        self._latest = file.name, parts
        return parts


class _Reader:
    """Finds one filter's matches in files, up to the second `last`."""

    def __init__(self, opener: _Opener, wanted: QueryFilter, last: int, account: str) -> None:
        self._account = account
        self._opener = opener
        self._wanted = wanted
        self._last = last

    def matches(self, file: TrailFile, earliest: Callable[[], int]) -> Iterator[tuple[int, list[_Match]]]:
        """Yields the file's matches in batches, each with its second, and decodes them only then. Raises OSError.

        Seconds before `earliest()` are skipped. The newest tend to come first, so that the caller can raise it soon.
        """
        try:
            for split in self._splits(file, earliest):
                for second in sorted(self._seconds_in(split), reverse=True):
                    if second < earliest():
                        break
                    yield from ((second, self._visible(file, some)) for some in self._matches_at(split, second))
        except FileNotFoundError:  # Retention has deleted it.
            return
        except (DamagedFile, FileTooLarge):
            self._opener.unreadable.add(file.name)

    def _visible(self, file: TrailFile, matches: list[_Match]) -> list[_Match]:
        """Keeps, from the region's trail, only the custody changes that the operator's own trail lacks."""
        if file.account == self._account:
            return matches
        changes = (one for one in matches if one.event.is_custody_change)
        return [one for one in changes if one.event.user_identity.account_id != self._account]

    def _seconds_in(self, split: SplitFile) -> list[int]:
        last = min(self._wanted.last, self._last)
        return [second for second in split.by_second if self._wanted.first <= second <= last]

    def _matches_at(self, split: SplitFile, second: int) -> Iterator[list[_Match]]:
        wanted, records = self._wanted, split.by_second[second]
        for first in range(0, len(records), RECORDS_PER_STEP):
            texts: Iterable[bytes] = map(bytes, batch := records[first : first + RECORDS_PER_STEP])
            if wanted.has_words and split.is_plain:
                texts = filter(wanted.may_match, texts) if wanted.may_match(b"".join(batch)) else ()
            decoded = ((decode_event(text), text) for text in texts)
            yield [
                _Match(_position(one, second), one, text) for one, text in decoded if wanted.matches_at_any_time(one)
            ]

    def _splits(self, file: TrailFile, earliest: Callable[[], int]) -> Iterable[SplitFile]:
        """Returns the file, or its parts, if they can match. Raises OSError and `DamagedFile`."""
        parts = self._opener.open(file)
        if isinstance(parts, SplitFile):
            return [parts]
        if parts.whole is None:
            return self._split_parts(file, parts, earliest)
        return [self._opener.cache.split(file, parts.whole)] if self._may_contain(parts.whole) else []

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
