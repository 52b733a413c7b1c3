"""Takes pages of totals from a search's stream.

A page takes *steps* until its time is up. A step adds up a day's summary, a few files' summaries, or one log file.
If its callers don't all fit, the step is *split*: a node that hasn't kept the stream repeats it for the rest.
"""

from collections.abc import Callable, Iterator
from functools import partial
from hashlib import sha256
from itertools import batched, chain, groupby
from operator import attrgetter
from typing import Final, NamedTuple

from msgspec.structs import replace

from keycluster.cluster.wire.trail import LookupEventsResponse
from keycluster.node.kms.audit.summaries.positions import ChainRange, Positions
from keycluster.trail.lookup import paging
from keycluster.trail.lookup.paging import Cursor, Effort, SplitStep, TotalsCursor
from keycluster.trail.lookup.streams import Remainder
from keycluster.trail.reading.account_files import before_day_of
from keycluster.trail.reading.callers import CallerPage
from keycluster.trail.reading.days import Day, with_summaries_ahead
from keycluster.trail.reading.files import FILE_SPAN, TrailFile
from keycluster.trail.reading.summaries import Summary
from keycluster.trail.reading.totals import Histogram, Totals

PENDING_MAX: Final = 400
"""A day summary that leaves more files uncovered isn't used, because their names wouldn't fit into a page's token."""
OVERLAPPING_MAX: Final = 100
"""The files with records that a later page could repeat, for which a token has room. Each node needs about two."""
RANGES_MAX: Final = 250
"""The ranges of counted positions that a token has room for. Each run of a server process needs about one."""


class TrailChanged(Exception):
    """A search can't continue, because its next page would count calls twice or not at all."""


class _Step(NamedTuple):
    done: Cursor
    split: Callable[[str], Cursor]
    """Returns the cursor within the step, given the name of the last group that was returned."""
    newest: float
    """No record of this step or a later one is after this time."""


class TotalPages:
    """Implements `streams.Pages`. It also raises `TrailChanged`."""

    is_cut = False

    def __init__(self, remainder: Remainder, totals: Totals, cursor: Cursor) -> None:
        self._remainder = remainder
        self._totals = totals
        self._cursor = cursor
        self._split: _Step | None = None
        # A search ends the way that it began, even if its links change.
        if cursor.totals is not None or (totals.are_in_summaries and not cursor.listed):
            self._at = cursor.totals or TotalsCursor()
            self._steps, self._after = self._summary_steps(), self._at.split.after if self._at.split else ""
        else:
            self._steps, self._after = self._record_steps(), cursor.split[1] if cursor.split else ""

    def next_page(self, limit: int, effort: Effort) -> tuple[LookupEventsResponse, Cursor]:
        totals, callers, until = self._totals, CallerPage(paging.PAGE_BYTES_MAX), None
        totals.histogram, cursor = Histogram(totals.histogram.interval), self._cursor
        while until is None and (step := self._split or next(self._steps, None)):
            after = callers.add(totals.groups, self._after)
            if after is None:
                totals.groups.clear()
                self._split, self._after = None, ""
                cursor = self._cursor = step.done
            else:
                self._split, self._after, cursor = step, after, step.split(after)
            is_full = after is not None or len(totals.histogram.calls) >= paging.INTERVALS_MAX
            if is_full or effort.is_over(self._remainder.search.work):
                until = self._remainder.searched_until(step.newest)
        counts = totals.histogram.described()
        return LookupEventsResponse(events=(), counts=counts, callers=callers.described(), searched_until=until), cursor

    def _record_steps(self) -> Iterator[_Step]:
        """The cursor names the files with matches that an older file could have too. Without them, a node that
        continues another's search would count a redelivered record twice."""
        remainder, overlapping = self._remainder, self._cursor.unfinished
        split = [self._cursor.split[0]] if self._cursor.split else []
        for found in remainder.search.again(remainder.named(sorted(overlapping.keys() - split, reverse=True))):
            self._totals.skip_matches(found)
        for found in chain(remainder.search.again(remainder.named(split)), remainder.by_file(self._cursor.listed)):
            listed, newest = remainder.listed_after(found.file), found.file.newest.timestamp()
            overlapping = {tail: second for tail, second in overlapping.items() if second <= newest}
            self._totals.add_matches(found)
            if (oldest := self._totals.oldest_matches.pop(found.file, None)) is not None:
                overlapping[listed] = oldest
            done = remainder.noted(replace(self._cursor, listed=listed, unfinished=overlapping, split=None))
            yield _Step(done, partial(_within_file, done), newest)

    def _summary_steps(self) -> Iterator[_Step]:
        remainder, reader, start = self._remainder, self._totals.reader, self._at
        reader.counted.update((day, Positions(ranges)) for day, ranges in start.positions.items())
        self._skip_counted()
        if start.split is not None and start.pending:
            files = [file for step in self._totals.add_files(remainder.named(start.split.step)) for file in step]
            yield self._files_step(files)
        yield from self._pending_steps()
        days = with_summaries_ahead(reader, remainder.days(start.listed))
        for _, of_date in groupby(days, attrgetter("date")):
            yield from self._day_steps(list(of_date), start.listed)
        if self._at.split is not None:
            raise TrailChanged

    def _skip_counted(self) -> None:
        """Recalls the records of earlier pages that a remaining file could repeat, such as the two of one write.

        `TotalsCursor.positions` does that only for the reads that summaries count.
        """
        remainder, pending = self._remainder, set(self._at.pending)
        for found in remainder.search.again(remainder.named(sorted(self._cursor.unfinished, reverse=True))):
            self._totals.skip_matches(found)
        if self._at.follows_summary and pending:
            for day in remainder.day_of(min(pending)):
                self._totals.skip_day(day, lambda file: remainder.files.tail(file) not in pending)

    def _day_steps(self, days: list[Day], listed: str) -> Iterator[_Step]:
        tail, start, summaries = self._remainder.files.tail, days[0].start, list[Summary]()
        if listed and listed < before_day_of(start + FILE_SPAN):  # An earlier page has begun this day.
            left = self._totals.in_period(file for day in days for file in day.files if tail(file) < listed)
        else:
            summaries, left = self._totals.add_day(days, PENDING_MAX)
        tails, split = sorted(map(tail, left), reverse=True), self._at.split
        if split is not None and split.step != _name_of(summaries):  # The day has been merged again.
            raise TrailChanged
        if summaries or not tails:
            self._at = replace(self._at, listed=before_day_of(start + FILE_SPAN))
            done = replace(self._at, listed=before_day_of(start), pending=tails, follows_summary=True)
            # `follows_summary` covers this day's records, whose files would be too many for a token.
            matches, midnight = self._totals.oldest_matches, start.timestamp()
            self._totals.oldest_matches = {file: second for file, second in matches.items() if second < midnight}
            yield self._step(done, partial(_name_of, summaries), (start + FILE_SPAN).timestamp())
            yield from self._pending_steps()
            return
        # Naming many files in the cursor saves another node from listing the day again.
        for pending in batched(tails, PENDING_MAX):
            self._at = replace(self._at, listed=pending[-1], pending=pending, follows_summary=False)
            yield from self._pending_steps()

    def _pending_steps(self) -> Iterator[_Step]:
        return map(self._files_step, self._totals.add_files(self._remainder.named(self._at.pending)))

    def _files_step(self, files: list[TrailFile]) -> _Step:
        tails, pending = list(map(self._remainder.files.tail, files)), self._at.pending
        newest = self._remainder.named(pending[:1])[0].newest
        done = replace(self._at, pending=[tail for tail in pending if tail not in tails])
        return self._step(done, lambda: tails, newest.timestamp())

    def _step(self, done: TotalsCursor, name: Callable[[], list[str]], newest: float) -> _Step:
        before, cursor = self._at, self._cursor

        def split(after: str) -> Cursor:
            return replace(cursor, totals=replace(before, split=SplitStep(name(), after)))

        self._at = replace(done, split=None, positions=self._recent_positions())
        after = replace(cursor, totals=self._at, unfinished=self._overlapping())
        return _Step(self._remainder.noted(after), split, newest)

    def _overlapping(self) -> dict[str, int]:
        """Returns `Cursor.unfinished` after the latest step."""
        remainder, matches = self._remainder, self._totals.oldest_matches
        found = self._cursor.unfinished | {remainder.files.tail(file): second for file, second in matches.items()}
        matches.clear()
        upcoming = remainder.named([*self._at.pending[:1], self._at.listed])
        bound = max((file.newest.timestamp() for file in upcoming), default=0)
        # A duplicate is most likely in a file of about the same time as the original.
        return dict(sorted(one for one in found.items() if one[1] <= bound)[:OVERLAPPING_MAX])

    def _recent_positions(self) -> dict[str, list[ChainRange]]:
        """Keeps the oldest day's ranges that grew last: a redelivered record is in a file of about the same time."""
        counted = self._totals.reader.counted
        oldest = min((prefix.rpartition("_")[2] for prefix in counted), default="")
        prefixes = [prefix for prefix in counted if prefix.endswith(oldest)]  # An operator's search has two trails.
        ages = {one: age for ranges in self._at.positions.values() for age, one in enumerate(ranges)}
        recent = {
            prefix: sorted(counted[prefix], key=lambda one: ages.get(one, -1))[: RANGES_MAX // len(prefixes)]
            for prefix in prefixes
        }
        counted.clear()
        counted.update((prefix, Positions(ranges)) for prefix, ranges in recent.items())
        return recent


def _within_file(done: Cursor, after: str) -> Cursor:
    return replace(done, split=(done.listed, after))


def _name_of(summaries: list[Summary]) -> list[str]:
    covered = sorted(name for summary in summaries for name in summary.names)
    return [sha256(" ".join(covered).encode()).hexdigest()]
