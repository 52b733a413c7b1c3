"""The search engine of both `keycluster audit query PLACE` and `LookupEvents`.

It turns days into a stream of files with their matches. `time_order.py` sorts the matches, and `totals.py` adds them
up. A node's page is a slice of the same stream (`lookup/pages.py`).
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from datetime import datetime
from itertools import batched, groupby
from operator import attrgetter
from typing import Final

from keycluster.trail.reading.counted import CountedCalls
from keycluster.trail.reading.days import Day
from keycluster.trail.reading.events import Event
from keycluster.trail.reading.excerpts import FILES_PER_BATCH, ExcerptFinder, Excerpts
from keycluster.trail.reading.files import DamagedFile, Reporter, TrailFile
from keycluster.trail.reading.material_gaps import MaterialGaps
from keycluster.trail.reading.query import Query, matching_records
from keycluster.trail.reading.shared_calls import SharedCalls
from keycluster.trail.reading.sources import FileTooLarge
from keycluster.trail.reading.time_order import FileMatches, MatchedRecord
from keycluster.trail.reading.untraced import UntracedCalls

FILE_WORK: Final = 32 << 10
LISTING_WORK: Final = 128 << 10
"""The bytes that dealing with a file and listing a day count as."""


def _by_name(file: TrailFile) -> tuple[datetime, str]:
    return file.newest, file.name


class TrailSearch:
    """One search. Its streams may raise OSError and `SourceFailed`."""

    def __init__(
        self,
        query: Query,
        reporter: Reporter,
        *,
        uses_summaries: bool,
        account: str = "",
        shared: SharedCalls | None = None,
        searched: Collection[str] = (),
    ) -> None:
        """A search at a node names its `account`. A failure of the store then fails the page, which is retried.

        `searched` are the accounts whose trails the result covers, unless it covers all.
        """
        self.query = query
        self.reporter = reporter
        self.uses_summaries = uses_summaries
        self.counted = CountedCalls(query)
        self.untraced = UntracedCalls(query, searched)
        self.material_gaps = MaterialGaps(query, searched)
        self.work = 0
        """The bytes that the search has read, or their equivalent."""
        self.matched = 0
        self.newest: datetime | None = None
        """The end of the newest file so far that can have a record of the period."""
        self._account = account
        self._shared = shared
        self._finder = ExcerptFinder(
            lambda: (query, *self.counted.queries, *self.untraced.queries, *self.material_gaps.queries),
            uses_summaries=uses_summaries,
        )

    @property
    def omissions(self) -> list[str]:
        """The omissions that are known from the files read so far."""
        return [*self.untraced.omissions, *self.material_gaps.omissions, *self.counted.omissions]

    def by_file(
        self,
        days: Iterable[Day],
        *,
        newest_first: bool,
        is_new: Callable[[TrailFile], bool] = lambda _file: True,
        order: Callable[[TrailFile], tuple[datetime, str]] = _by_name,
    ) -> Iterator[FileMatches]:
        """Yields the new files that may have matches. `days` must be in the same order.

        So that a caller can stop soon, it also yields some files without matches. A day without new files gets a
        nameless file, dated at the day's start.
        """
        for _, of_date in groupby(days, attrgetter("date")):
            excerpts: Excerpts = {}
            for day in of_date:
                self.note_day(day)
                self.work += FILE_WORK * day.count
                found = self._finder.of_day(day).items()
                excerpts.update(pair for pair in found if pair[0].may_have(self.query.period) and is_new(pair[0]))
            if not excerpts:
                yield FileMatches(TrailFile(day.source, "", day.start), ())
            for batch in batched(sorted(excerpts, key=order, reverse=newest_first), FILES_PER_BATCH):
                yield from self._of_batch({file: excerpts[file] for file in batch})

    def note_day(self, day: Day) -> None:
        self.work += LISTING_WORK
        if self.newest is None or self.newest.date() <= day.date:
            self.newest = max(filter(None, (self.newest, day.newest_in(self.query.period))), default=None)

    def _of_batch(self, excerpts: Excerpts) -> Iterator[FileMatches]:
        excerpts |= self._finder.of_files([file for file, excerpt in excerpts.items() if excerpt is None])
        self.expect([file for file, excerpt in excerpts.items() if excerpt is None])
        for file, excerpt in excerpts.items():
            self.work += FILE_WORK
            yield FileMatches(file, () if excerpt == b"" else self._read(file, excerpt, self.matches))

    def again(self, files: list[TrailFile]) -> Iterator[FileMatches]:
        """Yields files that an earlier page has read, and whose counted and untraced calls it has noted."""
        self.expect(files)
        return (FileMatches(file, self._read(file, None, self._shown)) for file in files)

    def _read(
        self, file: TrailFile, excerpt: bytes | None, decode: Callable[[TrailFile, bytes], list[MatchedRecord]]
    ) -> Iterator[list[MatchedRecord]]:
        with self.reading(file):
            for part in file.parts() if excerpt is None else [excerpt]:
                yield decode(file, part)

    @contextmanager
    def reading(self, file: TrailFile) -> Iterator[None]:
        """Reports the file if the block can't read it."""
        self.reporter.reads(file)
        try:
            yield
        except DamagedFile as damage:
            self.reporter.cannot_read(file, str(damage))
        except OSError as error:
            if not self._account or isinstance(error, FileTooLarge):
                self.reporter.cannot_read(file, error.strerror or str(error))
            elif not isinstance(error, FileNotFoundError):  # Retention has deleted it.
                raise

    def matches(self, file: TrailFile, content: bytes) -> list[MatchedRecord]:
        """Returns the matches in a file's JSON, and notes the calls that the search may miss. Raises `DamagedFile`."""
        if self.is_own(file):
            self.counted.add_file(file, content)
            self.untraced.add_file(file, content)
            self.material_gaps.add_file(file, content)
        records = self._shown(file, content)
        self.material_gaps.add_matches(one.event for one in records)
        return records

    def _shown(self, file: TrailFile, content: bytes) -> list[MatchedRecord]:
        records = matching_records(self.query, file, content)
        self.work += len(content)
        self.matched += len(records)
        return self.shown(file, records)

    def shown(self, file: TrailFile, records: list[MatchedRecord]) -> list[MatchedRecord]:
        """Returns the file's matching records that are part of the result."""
        if not self.is_own(file):  # An operator gets the region's custody changes that their own trail lacks.
            changes = (one for one in records if one.event.is_custody_change)
            return [one for one in changes if one.event.user_identity.account_id != self._account]
        return records if self._shared is None else [one for one in records if self.shows(one.event)]

    def is_own(self, file: TrailFile) -> bool:
        return not self._account or file.account == self._account

    def shows(self, event: Event) -> bool:
        """Whether a matching record of a searched account is part of the result."""
        return self._shared is None or not self._shared.is_redundant(event)

    @staticmethod
    def expect(files: list[TrailFile]) -> None:
        """Lets each file's source prefetch it."""
        for source in {file.source for file in files}:
            source.expect([file.name for file in files if file.source == source])
