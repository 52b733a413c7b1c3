"""Lists an account's log files by day and on demand: merely listing years of them takes minutes."""

import heapq
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import date
from itertools import groupby

from keycluster.node.audit_tools.reading.files import DATED, TrailFile, newest_in
from keycluster.node.audit_tools.reading.sources import RECORDS, ROOT, Source, Span, spans_of


def regions_of(sources: Sequence[Source], account: str) -> list[str]:
    """Returns the regions in which the account has a trail. Raises OSError."""
    spans = (span for source in sources for span in spans_of(source, RECORDS, account=account))
    return sorted({span.prefix.split("/")[-2] for span in spans})


class AccountDays:
    """One account's dated files in one region, from all sources. The constructor and `files` raise OSError."""

    def __init__(self, sources: Sequence[Source], account: str, region: str) -> None:
        self._sources = sources
        self._folder = f"{ROOT}{account}/{RECORDS}/{region}/"
        self.days: set[date] = set()
        """The days that have a directory, which may be empty."""
        for source in sources:
            months = list(source.folders(list(source.folders([self._folder]))))
            for folder in source.folders(months):
                with suppress(ValueError):
                    if (day := date.fromisoformat(self._day_in(folder).replace("/", "-"))) >= DATED.date():
                        self.days.add(day)

    def files(self, days: Sequence[date]) -> Iterator[list[TrailFile]]:
        """Yields the files of each of these ascending days that has any, oldest first. A bucket is listed ahead."""
        spans = [Span(f"{self._folder}{day:%Y/%m/%d}/") for day in days if day in self.days]
        merged = heapq.merge(*(_files(source, spans) for source in self._sources), key=lambda file: file.name)
        return (list(files) for _, files in groupby(merged, lambda file: self._day_in(file.name)))

    def _day_in(self, name: str) -> str:
        return name.removeprefix(self._folder)[: len("YYYY/MM/DD")]


def _files(source: Source, spans: Sequence[Span]) -> Iterator[TrailFile]:
    return (TrailFile(source, name, newest) for name in source.names(spans) if (newest := newest_in(name)))
