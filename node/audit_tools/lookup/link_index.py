"""Collects an account's `Links` from its whole trail. That can take several pages, so a node keeps them in memory."""

import math
from array import array
from collections.abc import Iterator
from contextlib import suppress
from datetime import date, timedelta
from typing import Final

from keycluster.node.audit.summaries.layout import DAY_SUMMARY, base_name, folder_of
from keycluster.node.audit_tools.lookup.account_files import AccountFiles, day_of_folder
from keycluster.node.audit_tools.lookup.paging import FILE_WORK, LISTING_WORK
from keycluster.node.audit_tools.reading.excerpts import FILES_PER_BATCH, UnreadableFiles
from keycluster.node.audit_tools.reading.files import DamagedFile, TrailFile, batched
from keycluster.node.audit_tools.reading.links import Links
from keycluster.node.audit_tools.reading.query import matching_records
from keycluster.node.audit_tools.reading.sources import FileTooLarge
from keycluster.node.audit_tools.reading.summaries import UNUSABLE, StoredSummary, Summary, SummaryReader, day_summaries
from keycluster.node.audit_tools.reading.summary_filter import SummaryFilter

LISTED_DAYS: Final = 14
"""The newest days with files, which are always listed. An older day is taken from its summary without looking for late
files, because listing a year's files takes longer than all the rest of a search."""
ACCOUNT_BYTES_MAX: Final = 64 << 20
"""Enough for about 200,000 sessions. All accounts together get twice as much."""
_INDEX_BYTES: Final = 2_000
_FILE_BYTES: Final = 10
_FIRST_DAY: Final = date(1970, 1, 1)


class LinkIndex:
    """One account's links. A *pass* visits all of its days, newest first, and reads what is new."""

    def __init__(self, links: Links, *, uses_summaries: bool, skips_failures: bool = False) -> None:
        """With `skips_failures`, a file that the store fails to return counts as unreadable."""
        self.links = links
        self.unreadable = UnreadableFiles()
        self._retried: set[TrailFile] = set()
        """The files that this pass couldn't read, and that the one before it couldn't."""
        self._uses_summaries = uses_summaries
        self._skipped_error = OSError if skips_failures else FileTooLarge
        self._sections = SummaryFilter(links.query).sections
        self._read: dict[date, array[int]] = {}
        """The hashes of the names of each day's files that have been read, or of its summary if it isn't listed."""
        self._complete_at = -math.inf
        """The start of the last finished pass."""
        self._pass: tuple[float, date, int] | None = None
        """The start of the unfinished pass, its next day, and the number of days that it has visited."""

    @property
    def size(self) -> int:
        return _INDEX_BYTES + self.links.size + _FILE_BYTES * sum(map(len, self._read.values()))

    def refresh(self, files: AccountFiles, *, asked_at: float, now: float) -> Iterator[int]:
        """Reads the files that had been delivered at `asked_at`. Raises OSError.

        Yields the work of each step, in bytes. It may be abandoned and called again.
        """
        while not min(asked_at, now) <= self._complete_at <= now:  # The region's time may have been corrected.
            if self._pass is None:  # A damaged file may have been restored.
                self._retried, self.unreadable = set(self.unreadable.reasons), UnreadableFiles()
            begun, last, visited = self._pass = self._pass or (now, date.max, 0)
            for folder, summary in self._days(files, last):
                if (day := day_of_folder(folder)) is None:
                    continue
                if day < self.links.since:
                    break
                self._pass, read = (begun, day, visited), self._read.setdefault(day, array("q"))
                work = self._read_unlisted(files, summary, read) if summary and visited >= LISTED_DAYS else None
                if work is None:
                    yield from self._read_new(files, files.names_in(folder), read)
                visited += 1
                self._pass = begun, day - timedelta(days=1), visited
                yield LISTING_WORK + (work or 0)
            self._complete_at, self._pass = begun, None

    def _days(self, files: AccountFiles, last: date) -> Iterator[tuple[str, str]]:
        """Yields each day's directory, with the name of its fullest summary or ""."""
        month, summaries = "", dict[str, list[str]]()
        for folder in files.day_folders(_FIRST_DAY, last):
            if self._uses_summaries and month != folder_of(folder[:-1]):
                month = folder_of(folder[:-1])
                with suppress(*UNUSABLE):
                    summaries = day_summaries(files.source, month)
                unread = (one for one in summaries if one <= folder and day_of_folder(one) not in self._read)
                files.source.expect([summaries[one][0] for one in sorted(unread, reverse=True)])
            yield folder, summaries.get(folder, [""])[0]

    def _read_unlisted(self, files: AccountFiles, name: str, read: "array[int]") -> int | None:
        """Returns the work, or None unless the summary covers all files that its day had when it was merged."""
        if hash(name) in read:
            return 0
        try:
            stored, named = StoredSummary(files.source, name), DAY_SUMMARY.fullmatch(base_name(name))
            if named is None or len(stored.names) < int(named[1]):
                return None
            is_new = not set(read).issuperset(map(hash, stored.names))
            if is_new and not self._add_summary(stored.load(self._sections)):
                return None
        except UNUSABLE:
            return None
        read[:] = array("q", [hash(name)])
        return FILE_WORK * len(stored.names)

    def _read_new(self, files: AccountFiles, names: list[str], read: "array[int]") -> Iterator[int]:
        known = set(read)
        reader = SummaryReader(self._sections, UnreadableFiles(), uses_stored=self._uses_summaries)

        def without_summary(some: list[TrailFile], summaries: Iterator[Summary]) -> list[TrailFile]:
            covered = {name for summary in summaries if self._add_summary(summary) for name in summary.names}
            read.extend(map(hash, covered))
            return [file for file in some if file.name not in covered]

        new = files.files_of(name for name in names if hash(name) not in known)
        new = [file for file in new if file not in self.unreadable.reasons]
        uncovered = without_summary(new, reader.of_day(new))
        work = FILE_WORK * (len(new) - len(uncovered))
        for batch in batched(uncovered, FILES_PER_BATCH):
            left = without_summary(batch, reader.of_files(batch))
            files.source.expect([file.name for file in left])
            for file in left:
                size = self._add(file)
                if file not in self.unreadable.reasons:
                    read.append(hash(file.name))
                yield FILE_WORK + size
            yield FILE_WORK * (len(batch) - len(left))
        if work:
            yield work

    def _add_summary(self, summary: Summary) -> bool:
        """Returns False if it is invalid, so that its files must be read."""
        damaged = UnreadableFiles()
        for _ in summary.records(self.links.add, damaged):
            pass
        return not damaged.reasons

    def _add(self, file: TrailFile) -> int:
        try:
            parts = file.parts()
            if file in self._retried:  # Or each pass would add the links before the damage again.
                for part in parts:
                    matching_records(self.links.query, file, part)
            for part in parts:
                self.links.add(file, part)
        except FileNotFoundError:  # Retention has deleted it.
            return 0
        except (DamagedFile, self._skipped_error) as error:
            self.unreadable.cannot_read(file, getattr(error, "strerror", None) or str(error))
            return 0
        return parts.size


class LinkIndexes:
    """Indexes by account, least recently used first."""

    def __init__(self, account_bytes_max: int = ACCOUNT_BYTES_MAX) -> None:
        self._account_bytes_max = account_bytes_max
        self._indexes: dict[tuple[str, bool, bool], LinkIndex] = {}

    def of(self, account: str, *, with_sessions: bool, uses_summaries: bool) -> LinkIndex:
        """A search without summaries has an index of its own, which no forged summary has touched."""
        key = account, with_sessions, uses_summaries
        index = self._indexes.pop(key, None) or LinkIndex(
            Links(self._account_bytes_max, with_sessions=with_sessions), uses_summaries=uses_summaries
        )
        others = sum(other.size for other in self._indexes.values())
        while others > self._account_bytes_max:
            others -= self._indexes.pop(next(iter(self._indexes))).size
        self._indexes[key] = index
        return index
