"""Computes one page of a search's totals, by role or by interval, from summaries.

A page takes *steps* until its time is up. A step adds up either a day's summary, or a few files that it doesn't cover.
"""

from collections.abc import Iterator, Sequence
from copy import deepcopy
from hashlib import sha256
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.wire.trail import LookupEventsResponse
from keycluster.node.audit.summaries.positions import ChainRange, Positions
from keycluster.node.audit_tools.lookup import paging
from keycluster.node.audit_tools.lookup.paging import Effort, SplitStep, TotalsCursor
from keycluster.node.audit_tools.reading.account_files import AccountFiles, before_day_of
from keycluster.node.audit_tools.reading.callers import CallerPage
from keycluster.node.audit_tools.reading.counted import CountedCalls
from keycluster.node.audit_tools.reading.excerpts import FILES_PER_BATCH, UnreadableFiles
from keycluster.node.audit_tools.reading.files import FILE_SPAN, DamagedFile, TrailFile
from keycluster.node.audit_tools.reading.query import Query, QueryFilter
from keycluster.node.audit_tools.reading.requests import moment_of
from keycluster.node.audit_tools.reading.sources import FileTooLarge
from keycluster.node.audit_tools.reading.summaries import Summary, SummaryReader, by_folder
from keycluster.node.audit_tools.reading.totals import Totals

PENDING_MAX: Final = 400
"""A day summary that leaves more files uncovered isn't used, because their names wouldn't fit into a page's token."""
RANGES_MAX: Final = 250
"""The ranges of counted positions that a token has room for. Each run of a server process needs about one."""
ROW_WORK: Final = 200
"""The bytes that decoding a summary's row counts as."""


class TrailChanged(Exception):
    """A search can't continue, because its next page would count calls twice or not at all."""


class TotalsPage:
    def __init__(
        self,
        files: AccountFiles,
        query: Query,
        totals: Totals,
        cursor: TotalsCursor,
        effort: Effort,
        *,
        counted: CountedCalls,
        uses_summaries: bool,
    ) -> None:
        self.cursor = cursor
        self._files = files
        self._query = query
        self._totals = totals
        self._effort = effort
        self._counted = counted
        self._unreadable = UnreadableFiles()
        self._reader = SummaryReader(
            totals.sections, self._unreadable, period=query.period, uses_stored=uses_summaries, rows=totals.rows
        )
        self._reader.counted.update((day, Positions(ranges)) for day, ranges in cursor.positions.items())
        self._callers = CallerPage(paging.PAGE_BYTES_MAX)

    def response(self) -> LookupEventsResponse:
        """Advances `cursor`. The last page has no `searched_until`. Raises OSError and `TrailChanged`."""
        until = None
        for _ in self._steps():
            is_full = self.cursor.split is not None or len(self._totals.histogram.calls) >= paging.INTERVALS_MAX
            if is_full or self._effort.is_over():
                unread = self._named(self.cursor.pending or [self.cursor.listed])
                until = float(min(int(unread[0].newest.timestamp()) if unread else 0, QueryFilter.of(self._query).last))
                break
        return LookupEventsResponse(
            events=(),
            counts=self._totals.histogram.described(),
            callers=self._callers.described(),
            searched_until=until,
            unreadable_files=len(self._unreadable.reasons),
        )

    def _named(self, tails: Sequence[str]) -> list[TrailFile]:
        return [file for tail in tails if (file := self._files.named(tail))]

    def _steps(self) -> Iterator[None]:
        """Yields after each step. It mustn't be resumed after a step that was split."""
        yield from self._pending_steps()
        wanted, tail, listed = QueryFilter.of(self._query), self._files.tail, self.cursor.listed
        if listed and not self._named([listed]):  # The last day was the first of 1970.
            return
        last = self._named([listed])[0].newest if listed else moment_of(wanted.last) + FILE_SPAN
        for day in filter(None, self._files.by_day(moment_of(wanted.first).date(), last.date())):
            self._effort.work += paging.LISTING_WORK
            new = [file for file in day if not listed or tail(file) < listed]
            left = [file for file in new if file.may_have(self._query.period)]
            if len(new) == len(day) and self._day_step(day, left):
                yield
                yield from self._pending_steps()
                continue
            if self.cursor.split is not None:
                raise TrailChanged
            # Naming many files in the cursor saves the next pages from listing the day again.
            for first in range(0, len(left), PENDING_MAX):
                pending = list(map(tail, left[first : first + PENDING_MAX]))
                self.cursor = replace(self.cursor, listed=pending[-1], pending=pending)
                yield from self._pending_steps()

    def _day_step(self, day: list[TrailFile], in_period: list[TrailFile]) -> bool:
        """Returns False, and has no effect, if the day has no usable summary."""
        positions, counted = deepcopy(self._reader.counted), self._counted.total
        summaries = [summary for folder in by_folder(day) for summary in self._reader.of_day(folder)]
        covered = {name for summary in summaries for name in summary.names}
        pending = [self._files.tail(file) for file in in_period if file.name not in covered]
        if not summaries or len(pending) > PENDING_MAX:
            self._reader.counted = positions
            return False
        step = [sha256(" ".join(sorted(covered)).encode()).hexdigest()]
        if self.cursor.split is not None and self.cursor.split.step != step:  # The day has been merged again.
            raise TrailChanged
        for summary in summaries:
            self._add(summary)
        self.cursor = replace(self.cursor, listed=before_day_of(day[0].newest + FILE_SPAN))
        self._finish(step, replace(self.cursor, listed=before_day_of(day[0].newest), pending=pending), counted)
        return True

    def _pending_steps(self) -> Iterator[None]:
        while pending := self.cursor.pending:
            split, counted, done = self.cursor.split, self._counted.total, set[str]()
            files = self._named(split.step if split else pending[:FILES_PER_BATCH])
            for summary in self._reader.of_files(files):
                self._add(summary)
                done.update(summary.names)
            left = [file for file in files if file.name not in done]
            self._files.source.expect([file.name for file in left])
            for file in left:
                if done and split is None and self._effort.is_over():
                    break
                self._scan(file)
                done.add(file.name)
            step = [self._files.tail(file) for file in files if file.name in done]
            self._finish(step, replace(self.cursor, pending=[tail for tail in pending if tail not in step]), counted)
            yield

    def _scan(self, file: TrailFile) -> None:
        """Raises OSError, so that the client retries the page if the store fails."""
        try:
            parts = file.parts()
            for summary in self._reader.summarise(file, parts):
                self._add(summary)
            self._effort.work += parts.size
        except FileNotFoundError:  # Retention has deleted it.
            return
        except (DamagedFile, FileTooLarge) as error:
            self._unreadable.cannot_read(file, str(error))

    def _add(self, summary: Summary) -> None:
        self._totals.add(summary, self._unreadable)
        self._effort.work += paging.FILE_WORK * len(summary.header.files) + ROW_WORK * len(summary.reads.calls)

    def _finish(self, step: list[str], advanced: TotalsCursor, counted_before: int) -> None:
        """Moves the step's groups into the page. If they don't all fit, the next page repeats the step for the rest."""
        after = self._callers.add(self._totals.groups, self.cursor.split.after if self.cursor.split else "")
        self._totals.groups.clear()
        if after is None:
            self.cursor = replace(advanced, split=None, positions=self._recent_positions())
        else:
            self.cursor = replace(self.cursor, split=SplitStep(step, after))
            self._counted.total = counted_before

    def _recent_positions(self) -> dict[str, list[ChainRange]]:
        """Keeps the oldest day's ranges that grew last: a redelivered record is in a file of about the same time."""
        counted = self._reader.counted
        oldest = min((prefix.rpartition("_")[2] for prefix in counted), default="")
        prefixes = [prefix for prefix in counted if prefix.endswith(oldest)]  # An operator's search has two trails.
        ages = {one: age for ranges in self.cursor.positions.values() for age, one in enumerate(ranges)}
        recent = {
            prefix: sorted(counted[prefix], key=lambda one: ages.get(one, -1))[: RANGES_MAX // len(prefixes)]
            for prefix in prefixes
        }
        counted.clear()
        counted.update((prefix, Positions(ranges)) for prefix, ranges in recent.items())
        return recent
