"""Adds up a search's matches, by caller or by interval: from summaries if they suffice, or else from its records."""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import deepcopy
from functools import partial
from itertools import batched
from typing import Final

from keycluster.cluster.schema.operations import CUSTODY_EVENTS
from keycluster.cluster.wire.trail import CONSOLE_USER_AGENT, EventCount, LookupEventsRequest
from keycluster.node.kms.audit.summaries.builder import DAY_S
from keycluster.node.kms.audit.summaries.content import KEPT, Kind, Section
from keycluster.trail.reading.callers import CallerGroup, add_to_group, add_to_role
from keycluster.trail.reading.days import Day, with_summaries_ahead
from keycluster.trail.reading.events import Event, Identity, SeenEvents
from keycluster.trail.reading.excerpts import FILES_PER_BATCH
from keycluster.trail.reading.files import DATED, TrailFile
from keycluster.trail.reading.query import Query, QueryFilter, matching_records
from keycluster.trail.reading.search import FILE_WORK, TrailSearch
from keycluster.trail.reading.summaries import Summary, SummaryReader, by_folder
from keycluster.trail.reading.summary_filter import SummaryFilter, kind_query, prefilter_of
from keycluster.trail.reading.time_order import FileMatches, MatchedRecord

ROW_WORK: Final = 200
"""The bytes that decoding a summary's row counts as."""


class Histogram:
    def __init__(self, interval: int) -> None:
        self.interval = interval
        self.calls, self.errors = Counter[int](), Counter[int]()

    def add(self, second: int, calls: int, *, is_error: bool) -> None:
        start = second - second % self.interval
        self.calls[start] += calls
        self.errors[start] += calls * is_error

    def described(self) -> tuple[EventCount, ...]:
        return tuple(
            EventCount(start_time=float(start), events=self.calls[start], errors=self.errors[start])
            for start in sorted(self.calls, reverse=True)
        )


def _uses_minutes(query: Query, interval: int) -> bool:
    return interval > 0 and interval % 60 == 0 and query == kind_query(query)


class Totals:
    """Fills `histogram` if the request has an interval, and otherwise `groups`."""

    def __init__(self, search: TrailSearch, request: LookupEventsRequest) -> None:
        query, interval = search.query, request.interval_seconds or 0
        self.groups: dict[str, CallerGroup] = {}
        self.histogram = Histogram(interval)
        self.oldest_matches: dict[TrailFile, int] = {}
        """The time of each file's oldest matching record, apart from a summary's rows. The caller clears it."""
        self._search = search
        self._by_role = bool(request.group_by_role)
        self._filter = SummaryFilter.of(query)
        self._seen = SeenEvents()
        self._custody_changes: set[tuple[object, ...]] = set()
        """The region's trail has a copy of each, and may be read long before the operator's."""
        is_exact = _uses_minutes(query, interval) or (interval % DAY_S == 0 and self._filter.is_exact)
        self.are_in_summaries = search.uses_summaries and is_exact and (interval > 0 or self._by_role)
        """Whether `add_day` and `add_files` may be used. Otherwise it takes `add_matches`."""
        sections = self._filter.sections | {Section.OTHERS}  # That has the records of `CountedCalls`.
        if _uses_minutes(query, interval):
            sections = (sections - {Section.READS}) | {Section.MINUTES}
        rows = prefilter_of(map(SummaryFilter.of, (query, *search.untraced.queries)))
        self.reader = SummaryReader(
            sections, search.reporter, period=query.period, uses_stored=search.uses_summaries, rows=rows
        )

    def add_trail(self, days: Iterable[Day]) -> None:
        """Adds all of one account's days."""
        self._seen = SeenEvents()
        self.reader.counted.clear()
        if not self.are_in_summaries:
            for found in self._search.by_file(days, newest_first=True):
                self.add_matches(found)
                self.oldest_matches.clear()
            return
        for day in with_summaries_ahead(self.reader, days):
            _, left = self.add_day([day])
            for _ in self.add_files(left):
                pass
            self.oldest_matches.clear()

    def add_matches(self, found: FileMatches) -> None:
        for records in filter(None, found.parts):
            self._add_records(found.file, records)

    def skip_matches(self, found: FileMatches) -> None:
        """Notes that an earlier page has counted these, so that their duplicates aren't."""
        self._seen.turn_to(found.file)
        for records in found.parts:
            for record in records:
                self._is_first(record.event)

    def skip_day(self, day: Day, is_counted: Callable[[TrailFile], bool]) -> None:
        """Like `skip_matches`, for the records that the day's summary keeps of the files that were counted."""
        search = self._search
        reader = SummaryReader(self._filter.sections & KEPT, search.reporter)
        whole = None if day.finished is None else reader.of_finished(day.finished)
        for summary in [whole] if whole else (one for files in by_folder(day.files) for one in reader.of_day(files)):
            for file, records in summary.records(partial(matching_records, search.query), search.reporter):
                if is_counted(file):
                    self.skip_matches(FileMatches(file, [search.shown(file, records)]))

    def add_day(self, days: Sequence[Day], left_max: float = math.inf) -> tuple[list[Summary], list[TrailFile]]:
        """Adds the day summaries of one date, unless they leave too many files. Returns them, and the files left."""
        positions, summaries, left = deepcopy(self.reader.counted) if left_max < math.inf else None, [], []
        for day in days:
            self._search.note_day(day)
            if day.finished is not None and (whole := self.reader.of_finished(day.finished)):
                summaries.append(whole)
                continue
            covered = set[str]()
            for folder in by_folder(day.files):
                for summary in self.reader.of_day(folder):
                    summaries.append(summary)
                    covered.update(summary.names)
            left += self.in_period(file for file in day.files if file.name not in covered)
        if positions is not None and len(left) > left_max:
            self.reader.counted = positions
            return [], self.in_period(file for day in days for file in day.files)
        for summary in summaries:
            self._add_summary(summary)
        return summaries, left

    def in_period(self, files: Iterable[TrailFile]) -> list[TrailFile]:
        return [file for file in files if file.may_have(self._search.query.period)]

    def add_files(self, files: Iterable[TrailFile]) -> Iterator[list[TrailFile]]:
        """Adds the files in steps, and yields each step's files: a few with summaries, or one that was scanned."""
        for batch in batched(files, FILES_PER_BATCH):
            covered = set[str]()
            for folder in by_folder(batch):
                for summary in self.reader.of_files([file for file in folder if file.name not in covered]):
                    self._add_summary(summary)
                    covered.update(summary.names)
            left = [file for file in batch if file.name not in covered]
            self._search.expect(left)
            if covered:
                yield [file for file in batch if file.name in covered]
            for file in left:
                with self._search.reading(file):
                    parts = file.parts()
                    self._search.work += parts.size
                    for summary in self.reader.summarise(file, parts):
                        self._add_summary(summary)
                yield [file]

    def _add_summary(self, summary: Summary) -> None:
        search = self._search
        search.work += FILE_WORK * len(summary.header.files) + ROW_WORK * len(summary.reads.calls)
        if search.is_own(summary.file(summary.header.files[0].name)):
            self._add_minutes(summary)
            for row in self._filter.rows(summary):
                if search.shows(row.event):
                    self._add(row.event, row.first, row.last)
            for query in search.untraced.queries:
                for row in SummaryFilter.of(query).rows(summary):
                    search.untraced.add(query, row.event)

        def matches(file: TrailFile, content: bytes) -> list[MatchedRecord]:
            return search.matches(file, content) if file.may_have(search.query.period) else []

        for file, records in summary.records(matches, search.reporter):
            self._add_records(file, records)

    def _add_minutes(self, summary: Summary) -> None:
        for kind, by_minute in summary.minutes:
            example = _example_of(kind)
            if QueryFilter.of(self._search.query).matches_at_any_time(example) and self._search.shows(example):
                for minute, calls in by_minute.items():
                    self.histogram.add(minute, calls, is_error=bool(kind.error_code))

    def _add_records(self, file: TrailFile, records: list[MatchedRecord]) -> None:
        self._seen.turn_to(file)
        for record in records:
            event, second = record.event, int(record.time.timestamp())
            self.oldest_matches[file] = min(second, self.oldest_matches.get(file, second))
            if self._is_first(event):
                self._add(event, second, second, record.text)

    def _is_first(self, event: Event) -> bool:
        if event.chain.applied_at is None or event.operation not in CUSTODY_EVENTS:
            return self._seen.is_first(event)
        known = len(self._custody_changes)
        self._custody_changes.add((event.event_id, event.event_name, event.chain.applied_at))
        return len(self._custody_changes) > known

    def _add(self, event: Event, first: int, last: int, text: bytes = b"") -> None:
        if self.histogram.interval:
            self.histogram.add(last, event.calls, is_error=bool(event.error_code))
        elif self._by_role:
            add_to_role(self.groups, event, first, last)
        else:
            add_to_group(self.groups, event, last, text)


def _example_of(kind: Kind) -> Event:
    """Returns an event with the fields that a `kind_query` tests."""
    return Event(
        event_id="",
        event_time=DATED,
        event_name=kind.event_name,
        event_source=kind.event_source,
        recipient_account_id=kind.recipient_account_id,
        user_agent=CONSOLE_USER_AGENT if kind.is_console else None,
        error_code=kind.error_code,
        user_identity=Identity(kind.caller_account_id, type="AWSAccount" if kind.is_copy else ""),
        read_only=True,
    )
