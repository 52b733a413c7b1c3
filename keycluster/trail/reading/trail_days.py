"""Lists log files by day and on demand, for bills, links and searches of files.

Three years have a million files. Listing them all first would take minutes, and hundreds of MiB.
"""

import heapq
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from datetime import date
from itertools import batched, chain, groupby
from operator import attrgetter, itemgetter
from typing import Final

from keycluster.trail.reading.account_files import AccountFiles
from keycluster.trail.reading.days import Day, Listing
from keycluster.trail.reading.files import ALWAYS, FILE_SPAN, Period, TrailFile, newest_in
from keycluster.trail.reading.finished_days import FinishedDays, finished_summaries
from keycluster.trail.reading.sources import RECORDS, Source, Span, spans_of

FOLDERS_AHEAD: Final = 16
"""Days' directories that are listed together, or whose finished summaries are read together."""
_DEPTH: Final = 3
"""The levels of directories below a region's: year, month and day."""
_DATE_PATH: Final = re.compile(r"\d{4}/(?:\d\d/){0,2}", re.ASCII)
"""Matches those directories. Any other may have strays of any day."""

_Listed = tuple[tuple[int, str], Source, Listing]
"""The index of a day with its directory, and that directory's content in one source."""


def trails_in(sources: Sequence[Source], *, account: str = "", uses_summaries: bool = False) -> Iterator[AccountFiles]:
    """Yields the files of each source, account and region. Raises OSError."""
    for source in sources:
        for span in spans_of(source, RECORDS, account=account):
            _, its_account, _, region, _ = span.prefix.split("/")
            yield AccountFiles(source, region, its_account, uses_summaries=uses_summaries)


class TrailDays:
    """The days whose files can have records of a period. The constructor and all methods may raise OSError.

    A *stray* is a log file outside a day's directory, as in a copy made by hand. It belongs to the day in its name.
    """

    def __init__(self, trails: Sequence[AccountFiles], period: Period = ALWAYS) -> None:
        self.trails: set[AccountFiles] = set()
        """The trails that have any of the days."""
        self._period = period
        self._first, self._last = period.begin.date(), (min(period.end, ALWAYS.end - FILE_SPAN) + FILE_SPAN).date()
        self._folders = defaultdict[Source, dict[date, list[str]]](dict)
        self._finished = defaultdict[Source, dict[str, FinishedDays]](dict)
        self._strays = defaultdict[date, list[TrailFile]](list)
        for trail in trails:
            self._find_days(trail)
        self.days = set(self._strays).union(*self._folders.values())
        """A day's directory may be empty."""

    def _find_days(self, trail: AccountFiles) -> None:
        first, last = trail.day_folder(self._first), trail.day_folder(self._last)
        folders, strays = [trail.folder], list[str]()
        for _ in range(_DEPTH):
            entries = list(trail.source.folders(folders, with_files=True))
            strays += (one for one in entries if not one.endswith("/"))
            inner = (one for one in entries if one.endswith("/"))
            folders = [
                one
                for one in inner
                if first[: len(one)] <= one <= last or not _DATE_PATH.fullmatch(one, len(trail.folder))
            ]
        for folder in folders:
            if (day := _day_of(folder)) is None:
                strays += trail.source.names([Span(folder)])
            else:
                self._folders[trail.source].setdefault(day, []).append(folder)
                if trail.finished is not None:
                    self._finished[trail.source][folder] = trail.finished
                self.trails.add(trail)
        for file in trail.files_of(strays):
            if file.may_have(self._period):
                self._strays[file.newest.date()].append(file)
                self.trails.add(trail)

    def each(self, days: Sequence[date]) -> Iterator[Day]:
        """Yields these days' directories that have files, in the order of the days. A bucket is listed ahead.

        Days are whole, because a day summary is used only if all of its files are listed. Strays form one more.
        """
        strays: Iterator[_Listed] = (
            ((place, ""), files[0].source, files) for place, day in enumerate(days) if (files := self._strays.get(day))
        )
        merged = heapq.merge(strays, *(self._list(source, days) for source in self._folders), key=itemgetter(0))
        for (place, _), group in groupby(merged, itemgetter(0)):
            if found := [(source, listing) for _, source, listing in group if listing]:
                yield Day(days[place], found[0][0], [listing for _, listing in found])

    def _list(self, source: Source, days: Sequence[date]) -> Iterator[_Listed]:
        places = {one: place for place, day in enumerate(days) for one in sorted(self._folders[source].get(day, ()))}
        finished = self._finished[source]
        for folders in batched(places, FOLDERS_AHEAD):
            summaries = dict(finished_summaries({one: finished[one] for one in folders if one in finished}))
            listed = {one: list[TrailFile]() for one in folders if one not in summaries}
            left, folder = iter(listed), None
            for name in source.names([Span(one) for one in listed]):
                while folder is None or not name.startswith(folder):
                    folder = next(left)
                if newest := newest_in(name):
                    listed[folder].append(TrailFile(source, name, newest))
            for one in folders:
                yield (places[one], one), source, summaries.pop(one) if one in summaries else listed.pop(one)

    def files(self, *, newest_first: bool) -> Iterator[TrailFile]:
        for _, days in groupby(self.each(sorted(self.days, reverse=newest_first)), attrgetter("date")):
            files = sorted(chain.from_iterable(day.files for day in days), key=attrgetter("newest", "name"))
            yield from reversed(files) if newest_first else files

    def first_file(self, *, newest_first: bool) -> TrailFile | None:
        """Returns the first of `files` that can have a record of the period, without listing further days."""
        first = max if newest_first else min
        for day in sorted(self.days, reverse=newest_first):
            files = (file for one in self.each([day]) for file in one.files if file.may_have(self._period))
            if found := first(files, key=attrgetter("newest", "name"), default=None):
                return found
        return None


def _day_of(folder: str) -> date | None:
    try:
        return date.fromisoformat("-".join(folder.split("/")[-1 - _DEPTH : -1]))
    except ValueError:
        return None
