"""Collects an account's `Links` from its whole trail. That can take several pages, so a node keeps them in memory."""

import math
from array import array
from collections.abc import Iterator, Sequence
from datetime import date
from itertools import batched, islice, takewhile
from typing import Final

from keycluster.trail.reading.account_files import AccountFiles
from keycluster.trail.reading.days import Day
from keycluster.trail.reading.excerpts import FILES_PER_BATCH, UnreadableFiles
from keycluster.trail.reading.files import DATED, DamagedFile, TrailFile
from keycluster.trail.reading.links import Links, SessionLinks
from keycluster.trail.reading.query import matching_records
from keycluster.trail.reading.requests import moment_of
from keycluster.trail.reading.search import FILE_WORK, LISTING_WORK
from keycluster.trail.reading.sources import FileTooLarge
from keycluster.trail.reading.summaries import DAYS_AHEAD, StoredSummary, Summary, SummaryReader
from keycluster.trail.reading.summary_filter import SummaryFilter
from keycluster.trail.reading.trail_days import TrailDays

LISTING_KEPT_S: Final = 3_600
"""Listing years of files takes longer than all the rest of a search. No node adds a record to a day that all nodes have
delivered, so such a day is listed again only after this time, for files that an operator has copied into it."""
ACCOUNT_BYTES_MAX: Final = 64 << 20
"""Enough for about 200,000 sessions. All accounts together get twice as much."""
_INDEX_BYTES: Final = 2_000
_FILE_BYTES: Final = 10


class LinkIndex:
    """One account's links. A *pass* lists its days, newest first, and reads the files that are new."""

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
        """The hashes of the names of each day's files that have been read, or of its finished summary."""
        self._listed_at: dict[date, float] = {}
        """The start of the pass that read a day, if all nodes had delivered that day by then."""
        self._complete_at = -math.inf
        """The start of the last finished pass."""
        self._pass: Iterator[int] = iter(())
        """The unfinished pass. It outlives a page, so that the listings in flight aren't lost."""

    @property
    def size(self) -> int:
        return _INDEX_BYTES + self.links.size + _FILE_BYTES * sum(map(len, self._read.values()))

    def refresh(self, files: AccountFiles, *, asked_at: float, now: float, delivered_until: float = 0) -> Iterator[int]:
        """Reads the files that had been delivered at `asked_at`. Raises OSError.

        Yields the work of each step, in bytes. It may be abandoned and called again. All nodes have delivered their
        records from before `delivered_until`.
        """
        # A search without summaries is for an investigation, so it doesn't rely on an earlier listing either.
        first_undelivered = moment_of(int(delivered_until)).date() if self._uses_summaries else date.min
        while not self._is_complete(asked_at, now):
            if (work := next(self._pass, None)) is not None:
                yield work
            elif not self._is_complete(asked_at, now):
                self._pass = self._new_pass(files, now, first_undelivered)

    def _is_complete(self, asked_at: float, now: float) -> bool:
        return min(asked_at, now) <= self._complete_at <= now  # The region's time may have been corrected.

    def _new_pass(self, files: AccountFiles, now: float, first_undelivered: date) -> Iterator[int]:
        self._retried, self.unreadable = set(self.unreadable.reasons), UnreadableFiles()  # One may have been restored.
        trail = TrailDays([files])
        due = [day for day in trail.days if not 0 <= now - self._listed_at.get(day, -math.inf) < LISTING_KEPT_S]
        listed = takewhile(lambda day: day.date >= self.links.since, trail.each(sorted(due, reverse=True)))
        reader = SummaryReader(self._sections, UnreadableFiles(), uses_stored=self._uses_summaries)

        while True:
            unread: list[tuple[Day, list[TrailFile]]] = []
            for day in islice(listed, DAYS_AHEAD):
                is_read = day.finished is not None and self._read_finished(reader, day.date, day.finished)
                unread.append((day, [] if is_read else self._unread(files.account, day.date, day.files)))
                # A page must be able to end here, because a slow store takes seconds for them all.
                yield LISTING_WORK + FILE_WORK * day.count * is_read
            if not unread:
                break
            for (day, _), new in zip(unread, reader.look_ahead(new for _, new in unread), strict=True):
                yield from self._read_new(reader, new, self._read.setdefault(day.date, array("q")))
                # A node that doesn't know the time delivers to 1970, so no day before `DATED` is ever finished.
                is_whole = all(file.newest.date() != day.date for file in self.unreadable.reasons)
                if DATED.date() <= day.date < first_undelivered and is_whole:
                    self._listed_at[day.date] = now
                else:
                    self._listed_at.pop(day.date, None)
        self._complete_at = now

    def _read_finished(self, reader: SummaryReader, day: date, stored: StoredSummary) -> bool:
        """Adds a day that no pass has begun, without looking at its files. Returns whether the day is now read."""
        read, mark = self._read.setdefault(day, array("q")), hash(stored.name)
        if not read and (summary := reader.of_finished(stored)) is not None and self._add_summary(summary):
            read.append(mark)
        return mark in read

    def _unread(self, account: str, day: date, files: list[TrailFile]) -> list[TrailFile]:
        """Returns the account's files that no pass has read, newest first."""
        known = set(self._read.setdefault(day, array("q")))
        return [file for file in reversed(files) if hash(file.name) not in known and file.account == account]

    def _read_new(self, reader: SummaryReader, new: list[TrailFile], read: array[int]) -> Iterator[int]:
        def without_summary(some: Sequence[TrailFile], summaries: Iterator[Summary]) -> list[TrailFile]:
            covered = {name for summary in summaries if self._add_summary(summary) for name in summary.names}
            read.extend(map(hash, covered))
            return [file for file in some if file.name not in covered]

        uncovered = without_summary(new, reader.of_day(new))
        work = FILE_WORK * (len(new) - len(uncovered))
        for batch in batched(uncovered, FILES_PER_BATCH):
            left = without_summary(batch, reader.of_files(batch))
            batch[0].source.expect([file.name for file in left])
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
        self._indexes: dict[tuple[str, SessionLinks, bool], LinkIndex] = {}

    def of(self, account: str, *, sessions: SessionLinks, uses_summaries: bool) -> LinkIndex:
        """A search without summaries has an index of its own, which no forged summary has touched."""
        key = account, sessions, uses_summaries
        index = self._indexes.pop(key, None) or LinkIndex(
            Links(self._account_bytes_max, sessions=sessions), uses_summaries=uses_summaries
        )
        others = sum(other.size for other in self._indexes.values())
        while others > self._account_bytes_max:
            others -= self._indexes.pop(next(iter(self._indexes))).size
        self._indexes[key] = index
        return index
