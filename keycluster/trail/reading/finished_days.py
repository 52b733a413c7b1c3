"""Takes a finished day's log files from its summary, without a listing (`node/kms/audit/summaries/late_files.py`).

A day is listed after all if its summary is unusable, or lacks a file that is marked as late. So is a trail's oldest
day: its files expire one by one, and before its summary.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import cache

from keycluster.node.kms.audit.summaries import layout
from keycluster.node.kms.audit.summaries.layout import folder_of
from keycluster.trail.reading.sources import Source, SourceFailed, Span
from keycluster.trail.reading.summaries import UNUSABLE, StoredSummary


class FinishedDays:
    """The finished days of one account in one region. It caches their marks, so it serves only one search or bill."""

    def __init__(self, source: Source, oldest: Callable[[], str]) -> None:
        """`oldest` returns the directory of the oldest day that has log files."""
        self.source = source
        self._oldest = cache(oldest)
        self._months: dict[str, dict[str, list[str]]] = {}
        """The names of each month's marks, by their day's directory of log files."""
        self._fails = False

    def summary_name(self, day_folder: str) -> str | None:
        """Returns the name of a day's fullest finished summary, unless the day must be listed. Raises OSError."""
        finished = list(filter(None, map(layout.summary_finished_by, self._marks(day_folder))))
        return max(finished) if finished and not self._fails and day_folder > self._oldest() else None

    def summary(self, day_folder: str) -> StoredSummary | None:
        """Returns a summary that covers all the day's log files, or None if the day must be listed. Raises OSError."""
        if (name := self.summary_name(day_folder)) is None:
            return None
        try:
            stored = StoredSummary(self.source, name)
        except UNUSABLE as error:
            self._fails = isinstance(error, SourceFailed)  # Each further summary could take a timeout.
            return None
        late = {mark for mark in self._marks(day_folder) if mark.endswith(layout.LATE)}
        return None if late and late.difference(map(layout.late_mark_name, stored.names)) else stored

    def _marks(self, day_folder: str) -> list[str]:
        month = folder_of(day_folder.removesuffix("/"))
        if month not in self._months:
            marks = defaultdict[str, list[str]](list)
            self._months[month] = {}
            with suppress(OSError):  # Credentials may allow listing only `AWSLogs/`.
                for name in self.source.names([Span(layout.summary_folder(month, layout.MARKS))]):
                    marks[layout.log_folder_of(name)].append(name)
                self._months[month] = marks  # Only now: half a listing may lack a late file's mark.
        return self._months[month].get(day_folder, [])


def finished_summaries(days: Mapping[str, FinishedDays]) -> Iterator[tuple[str, StoredSummary]]:
    """Yields `FinishedDays.summary` for each day's directory that has a summary, with prefetching."""
    names = {folder: name for folder, trail in days.items() if (name := trail.summary_name(folder))}
    for source in {days[folder].source for folder in names}:
        source.expect([name for folder, name in names.items() if days[folder].source == source])
    for folder in names:
        if (stored := days[folder].summary(folder)) is not None:
            yield folder, stored
