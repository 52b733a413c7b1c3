"""The unit in which searches and bills read a trail: one account's directory of one day.

A month of a thousand accounts has 27 million log files. Merely creating an object for each would take minutes, so a
finished day's summary stands for its files until they are needed.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, time
from functools import cached_property
from itertools import batched, chain, groupby
from operator import attrgetter

from keycluster.trail.reading.files import Period, TrailFile, newest_in
from keycluster.trail.reading.sources import Source
from keycluster.trail.reading.summaries import DAYS_AHEAD, StoredSummary, Summary, SummaryReader

Listing = StoredSummary | list[TrailFile]
"""A finished day's summary, or the files that were listed."""


@dataclass
class Day:
    date: date
    source: Source
    """One of the sources that have the day's directory."""
    listings: Sequence[Listing]
    """One listing for each source that has the directory."""

    @property
    def start(self) -> datetime:
        return datetime.combine(self.date, time.min, UTC)

    @property
    def finished(self) -> StoredSummary | None:
        """The summary that covers all of the day's files, if there is one."""
        first, *others = self.listings
        return None if others or isinstance(first, list) else first

    @property
    def count(self) -> int:
        return sum(len(one if isinstance(one, list) else one.header.files) for one in self.listings)

    @cached_property
    def files(self) -> list[TrailFile]:
        """Oldest first."""
        files = (one if isinstance(one, list) else one.files() for one in self.listings)
        return sorted(chain.from_iterable(files), key=attrgetter("newest", "name"))

    def newest_in(self, period: Period) -> datetime | None:
        """Returns the end of the newest file that can have a record of the period."""
        if self.finished is None:
            return max((file.newest for file in self.files if file.may_have(period)), default=None)
        ends = map(newest_in, sorted((file.name for file in self.finished.header.files), reverse=True))
        return next((end for end in ends if end and TrailFile(self.source, "", end).may_have(period)), None)

    def only(self, belongs: Callable[[TrailFile], bool]) -> Day:
        """Filters the listed files. A summary names only files that belong in its directory."""
        return self if self.finished else Day(self.date, self.source, [list(filter(belongs, self.files))])


def with_summaries_ahead(reader: SummaryReader, days: Iterable[Day]) -> Iterator[Day]:
    """Yields the same days, and lets the reader prefetch the summaries of the listed days."""
    for some in batched(days, DAYS_AHEAD):
        deque(reader.look_ahead(day.files for day in some if day.finished is None), maxlen=0)
        yield from some


def cover(reader: SummaryReader, days: Iterable[Day]) -> Iterator[Summary | TrailFile]:
    """Like `SummaryReader.cover`."""
    for is_listed, run in groupby(days, lambda day: day.finished is None):
        if is_listed:
            yield from reader.cover(file for day in run for file in day.files)
            continue
        for day in run:
            summary = day.finished and reader.of_finished(day.finished)
            yield from [summary] if summary else reader.cover(day.files)
