"""Starts a search's stream at a cursor, and takes pages of events from it."""

from collections.abc import Iterator
from datetime import date, timedelta
from itertools import chain
from typing import Protocol

from msgspec.structs import replace

from keycluster.cluster.wire.trail import LookupEventsResponse, TrailEvent
from keycluster.trail.lookup import paging
from keycluster.trail.lookup.paging import Cursor, Effort
from keycluster.trail.reading.account_files import AccountFiles, before_day_of
from keycluster.trail.reading.days import Day
from keycluster.trail.reading.files import TrailFile
from keycluster.trail.reading.query import QueryFilter
from keycluster.trail.reading.requests import describe
from keycluster.trail.reading.search import TrailSearch
from keycluster.trail.reading.time_order import FileMatches, TimeOrder
from keycluster.trail.reading.trail_days import TrailDays


class Pages(Protocol):
    @property
    def is_cut(self) -> bool:
        """Whether the next page needs a new stream."""
        ...

    def next_page(self, limit: int, effort: Effort) -> tuple[LookupEventsResponse, Cursor]:
        """The last page has no `searched_until`. Raises OSError and `SourceFailed`."""
        ...


class Remainder:
    """The part of a search that follows a cursor."""

    def __init__(self, files: AccountFiles, search: TrailSearch) -> None:
        self.files = files
        self.search = search

    def days(self, listed: str) -> Iterator[Day]:
        """Yields the days that may have files before this tail, newest first. It lists nothing until then."""
        last = self.files.named(listed) if listed else None
        if listed and last is None:  # The last day was the first of 1970.
            return
        trail = TrailDays(self.files.trails, self.search.query.period)
        yield from self._each(
            trail, sorted((one for one in trail.days if not last or one <= last.newest.date()), reverse=True)
        )

    def day_of(self, tail: str) -> Iterator[Day]:
        """Yields each trail's day of the file with this tail."""
        dates = [file.newest.date() for file in self.named([tail])]
        return self._each(TrailDays(self.files.trails, self.search.query.period), dates)

    def _each(self, trail: TrailDays, dates: list[date]) -> Iterator[Day]:
        for day in trail.each(dates):
            # A misplaced file may be another account's, and no cursor could name it.
            yield day.only(lambda file: self.files.named(self.files.tail(file)) == file)

    def by_file(self, listed: str) -> Iterator[FileMatches]:
        tail = self.files.tail
        return self.search.by_file(
            self.days(listed),
            newest_first=True,
            is_new=lambda file: not listed or tail(file) < listed,
            order=lambda file: (file.newest, tail(file)),
        )

    def named(self, tails: list[str]) -> list[TrailFile]:
        return [file for tail in tails if (file := self.files.named(tail))]

    def listed_after(self, file: TrailFile) -> str:
        """Returns `Cursor.listed` for a file of `by_file`."""
        return self.files.tail(file) if file.name else before_day_of(file.newest)

    def searched_until(self, second: float) -> float:
        return float(min(int(second), QueryFilter.of(self.search.query).last))

    def noted(self, cursor: Cursor) -> Cursor:
        """Adds the findings of the files so far."""
        counted, untraced, gaps = self.search.counted, self.search.untraced, self.search.material_gaps
        return replace(
            cursor,
            counted=counted.total,
            has_untraced=untraced.is_found,
            has_guests=untraced.has_guests,
            has_unnamed_material=gaps.has_unnamed,
            has_foreign_key=gaps.has_foreign_key,
        )


class EventPages:
    def __init__(self, remainder: Remainder, cursor: Cursor, bytes_max: int) -> None:
        self._remainder = remainder
        self._cursor = cursor
        unfinished = remainder.named(sorted(cursor.unfinished, reverse=True))
        self._repeats = len(unfinished)
        by_file = chain(remainder.search.again(unfinished), remainder.by_file(cursor.listed))
        self._order = TimeOrder(by_file, newest_first=True, after=cursor.returned, bytes_max=bytes_max)

    @property
    def is_cut(self) -> bool:
        return self._order.is_cut

    def next_page(self, limit: int, effort: Effort) -> tuple[LookupEventsResponse, Cursor]:
        order, remainder, listed = self._order, self._remainder, self._cursor.listed
        while self._repeats:
            order.read()
            self._repeats -= 1
        events, room = list[TrailEvent](), paging.PAGE_BYTES_MAX
        while len(events) < limit:
            if (placed := order.peek()) is not None:
                room -= len(placed.record.text)
                if events and room < 0:
                    break
                events.append(describe(placed.record.event, order.pop().position[0], placed.record.text))
                continue
            # A page that has neither an event nor a new file would leave the cursor where it was.
            has_advanced = bool(events) or listed != self._cursor.listed
            if order.upcoming is None or order.is_cut or (has_advanced and effort.is_over(remainder.search.work)):
                break
            file = order.upcoming.file
            order.read()
            listed = remainder.listed_after(file)
            if order.upcoming is not None and order.upcoming.file.newest.date() < file.newest.date():
                # Another node needn't list the finished day again.
                listed = before_day_of(order.upcoming.file.newest + timedelta(days=1))
        order.peek()  # Skips the last event's duplicates.
        unfinished = {remainder.files.tail(file): second for file, second in order.unfinished().items()}
        cursor = replace(self._cursor, returned=order.last, listed=listed, unfinished=unfinished)
        self._cursor = remainder.noted(cursor)
        bounds = [*unfinished.values(), *([order.upcoming.file.newest.timestamp()] if order.upcoming else ())]
        until = remainder.searched_until(max(bounds)) if bounds else None
        return LookupEventsResponse(events=tuple(events), searched_until=until), self._cursor
