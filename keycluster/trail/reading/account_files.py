"""Names one account's files in one region, and finds their days."""

from collections.abc import Iterable, Iterator
from datetime import UTC, date, datetime, timedelta
from typing import Final, override

from keycluster.cluster.schema.audit.journal import REGION_ACCOUNT
from keycluster.trail.reading.files import DATED, TrailFile, newest_in
from keycluster.trail.reading.finished_days import FinishedDays
from keycluster.trail.reading.sources import RECORDS, ROOT, Source, Span

_OF_REGION: Final = "@"
"""Ends the tail of a file in the region's trail."""


class AccountFiles:
    """One account's files in one region. A name's *tail*, `MINUTE_MARK.json.gz`, identifies and orders it."""

    def __init__(self, source: Source, region: str, account: str, *, uses_summaries: bool = False) -> None:
        """With `uses_summaries`, finished days aren't listed."""
        self.source = source
        self.region = region
        self.account = account
        self.folder = f"{ROOT}{account}/{RECORDS}/{region}/"
        self._start = f"{account}_{RECORDS}_{region}_"
        self.finished = FinishedDays(source, self.oldest_folder) if uses_summaries else None

    def named(self, tail: str) -> TrailFile | None:
        name = f"{self.folder}{tail[:4]}/{tail[4:6]}/{tail[6:8]}/{self._start}{tail}"
        newest = newest_in(name)
        return None if newest is None else TrailFile(self.source, name, newest)

    def tail(self, file: TrailFile) -> str:
        return file.name.rpartition(self._start)[2]

    @property
    def trails(self) -> list[AccountFiles]:
        """The trails that a search reads."""
        return [self]

    def day_folders(self, first: date, last: date) -> Iterator[str]:
        """Yields the days' directories in descending order. Raises OSError."""
        return self._days(self.folder, 3, self.day_folder(first), self.day_folder(last))

    def files_of(self, names: Iterable[str]) -> list[TrailFile]:
        return [TrailFile(self.source, name, newest) for name in names if (newest := newest_in(name))]

    def day_folder(self, day: date) -> str:
        return f"{self.folder}{day.isoformat().replace('-', '/')}/"

    def start(self) -> datetime | None:
        """Returns the start of the first day with files, if there is one. Raises OSError."""
        first, last = self.day_folder(DATED.date()), self.day_folder(date.max)
        for folder in self._days(self.folder, 3, first, last, reverse=False):
            if newest := next(filter(None, map(newest_in, self.source.names([Span(folder)]))), None):
                return datetime(newest.year, newest.month, newest.day, tzinfo=UTC)
        return None

    def oldest_folder(self) -> str:
        """Returns the directory of the day of `start`, or one that sorts after all days.

        The first directory won't do, because a versioned MinIO bucket still lists those whose files have expired.
        """
        return self.day_folder(start.date() if (start := self.start()) else date.max)

    def _days(self, folder: str, depth: int, first: str, last: str, *, reverse: bool = True) -> Iterator[str]:
        for inner in sorted(self.source.folders([folder]), reverse=reverse):
            if first[: len(inner)] <= inner <= last:
                yield from [inner] if depth == 1 else self._days(inner, depth - 1, first, last, reverse=reverse)


class OperatorFiles(AccountFiles):
    """An operator's account's files, merged with the region's. `folder` and `start` cover only the account."""

    def __init__(self, source: Source, region: str, account: str, *, uses_summaries: bool = False) -> None:
        super().__init__(source, region, account, uses_summaries=uses_summaries)
        self._regions = AccountFiles(source, region, REGION_ACCOUNT, uses_summaries=uses_summaries)

    @override
    def named(self, tail: str) -> TrailFile | None:
        return self._regions.named(tail.removesuffix(_OF_REGION)) if tail.endswith(_OF_REGION) else super().named(tail)

    @override
    def tail(self, file: TrailFile) -> str:
        return super().tail(file) if file.account == self.account else self._regions.tail(file) + _OF_REGION

    @property
    @override
    def trails(self) -> list[AccountFiles]:
        return [self, self._regions]


def before_day_of(moment: datetime) -> str:
    """Returns a tail that sorts before all files of this day, and after all earlier ones."""
    return f"{moment - timedelta(days=1):%Y%m%d}T2359Z_~.json.gz"
