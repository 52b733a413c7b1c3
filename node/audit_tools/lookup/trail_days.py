"""Lists the files of all accounts and regions a few days at a time, for a search of files.

Three years have a million files. Listing them all first would take minutes, and hundreds of MiB.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from datetime import date
from typing import Final

from keycluster.node.audit_tools.lookup.account_files import AccountFiles, day_of_folder
from keycluster.node.audit_tools.reading.files import ALWAYS, FILE_SPAN, Period, TrailFile, batched, newest_in
from keycluster.node.audit_tools.reading.sources import RECORDS, Source, Span, spans_of

DAYS_TOGETHER: Final = 8
"""A bucket lists this many days concurrently."""
_FIRST_DAY: Final = date(1970, 1, 1)


def trails_in(sources: Sequence[Source]) -> Iterator[AccountFiles]:
    """Yields the files of each source, account and region. Raises OSError."""
    for source in sources:
        for span in spans_of(source, RECORDS):
            _, account, _, region, _ = span.prefix.split("/")
            yield AccountFiles(source, region, account)


class TrailDays:
    """The days whose files can have records of a period. The constructor and all methods may raise OSError."""

    def __init__(self, trails: Sequence[AccountFiles], period: Period) -> None:
        self.trails: set[AccountFiles] = set()
        """Those that have any of the days."""
        self._period = period
        self._folders = defaultdict[date, list[tuple[Source, str]]](list)
        last = min(period.end, ALWAYS.end - FILE_SPAN) + FILE_SPAN
        for trail in trails:
            for folder in trail.day_folders(max(period.begin.date(), _FIRST_DAY), last.date()):
                if day := day_of_folder(folder):
                    self._folders[day].append((trail.source, folder))
                    self.trails.add(trail)

    def __len__(self) -> int:
        return len(self._folders)

    def files(self, *, newest_first: bool, together: int = DAYS_TOGETHER) -> Iterator[TrailFile]:
        """Yields whole days, because a day summary is used only if all of its files are listed."""
        for days in batched(sorted(self._folders, reverse=newest_first), together):
            spans = defaultdict[Source, list[Span]](list)
            for source, folder in (place for day in days for place in self._folders[day]):
                spans[source].append(Span(folder))
            names = ((source, name) for source in spans for name in source.names(spans[source]))
            files = (TrailFile(source, name, newest) for source, name in names if (newest := newest_in(name)))
            yield from sorted(files, key=lambda file: (file.newest, file.name), reverse=newest_first)

    def newest_file(self) -> TrailFile | None:
        return next((file for file in self.files(newest_first=True, together=1) if file.may_have(self._period)), None)
