"""Counts an account's usage in a month: its calls and its key-hours.

Calls come from the month's summaries (`call_counts.py`). Key-hours also need records from before the month
(`key_records.py`), and those days are read only as far as necessary. Everything that grows with the number of keys or
writes is kept in a scratch database.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime, timedelta
from functools import partial
from operator import attrgetter
from typing import Final, NamedTuple

import apsw

from keycluster.node.kms.audit.gaps import RESTORE, Gap, overlapping
from keycluster.node.kms.audit.summaries.content import Section
from keycluster.node.kms.config import DELIVER_SECONDS_MAX
from keycluster.trail.reading.account_files import AccountFiles
from keycluster.trail.reading.call_counts import CallCounts
from keycluster.trail.reading.days import Day, cover
from keycluster.trail.reading.events import Event, decode_events
from keycluster.trail.reading.files import (
    ALWAYS,
    DATED,
    FILE_SPAN,
    Period,
    Reporter,
    TrailFile,
    read_parts,
)
from keycluster.trail.reading.inventories import Inventory, ListedKey, Position
from keycluster.trail.reading.key_records import KeyRecords
from keycluster.trail.reading.lifecycles import Month, full_hour, next_hour
from keycluster.trail.reading.recorded_gaps import Incidents, absent_nodes, removal_gaps
from keycluster.trail.reading.restores import Restore
from keycluster.trail.reading.scratch import ScratchSeenEvents, SortedTable, open_scratch
from keycluster.trail.reading.sources import Source
from keycluster.trail.reading.summaries import Summary, SummaryReader
from keycluster.trail.reading.trail_days import TrailDays, trails_in

_FOR_KEYS: Final = frozenset({Section.LIFECYCLES, Section.INVENTORIES, Section.OTHERS})
"""`OTHERS` has the records of closures."""
_FOR_CALLS: Final = _FOR_KEYS | {Section.READS, Section.NAMES}
_TIME: Final = "%Y-%m-%d %H:%M UTC"


class Key(NamedTuple):
    """Identifies a key. `key_id` is empty for calls that didn't reach a key."""

    region: str
    key_id: str


class CallCount(NamedTuple):
    """The number of calls of one operation with one key."""

    key: Key
    operation: str
    calls: int
    refused: int
    """The number of those calls that were rejected."""


class KeyHours(NamedTuple):
    """The billable hours of one key."""

    key: Key
    created: datetime | None
    """The last creation before the month's end, or None if the key is older than the files."""
    rotations: int
    """Number of recorded rotations before the month's end."""
    hours: int


@dataclass(frozen=True, slots=True)
class Usage:
    """An account's usage in a month."""

    account: str
    month: Month
    until: datetime
    """The end of the month, or of the current hour if the month isn't over."""
    oldest: datetime | None
    """The time of the account's oldest file, if there is one."""
    calls: Iterable[CallCount]
    keys: Iterable[KeyHours]
    """`calls` and `keys` are sorted by key, and can be iterated repeatedly."""
    restores: Sequence[Restore] = ()
    """Restores before the month's end, and after the inventory from before the month if there is one."""
    has_inventory: bool = False
    has_earlier_inventory: bool = False
    """Whether the key-hours rest on an inventory, and on one from before the month."""
    omissions: Sequence[str] = ()
    """The gaps in the month's records, apart from unreadable files. With any, the numbers may be too low."""

    @property
    def key_hours(self) -> int:
        return sum(key.hours for key in self.keys)

    def remarks(self) -> Iterator[str]:
        """Yields caveats about the numbers, such as data that the files don't cover."""
        if self.oldest is None:
            yield f"there is no file of account {self.account}"
            return
        if self.until < self.month.end:
            yield f"the month isn't over: key-hours are counted until {self.until:{_TIME}}"
        if self.oldest > self.month.begin:
            yield f"the account's oldest file is of {self.oldest:{_TIME}}: calls from before, if any, are missing"
        for restore in self.restores:
            assumed = " (assumed: the last backup before it)" if restore.is_assumed else ""
            yield (
                f"{restore.region} was restored at {restore.time:{_TIME}} to its state of "
                f"{restore.backup_time:{_TIME}}{assumed}: from then on, keys count as that state has them"
            )
        if self.has_earlier_inventory:
            return
        if self.has_inventory:
            yield f"keys whose deletion was scheduled before the oldest file ({self.oldest:{_TIME}}) aren't counted"
            return
        older = sum(key.created is None for key in self.keys)
        yield (
            f"keys from before the oldest file ({self.oldest:{_TIME}}) count only if a record names them, and without "
            f"their earlier rotations; here these are {older}"
        )


@dataclass(frozen=True, slots=True)
class BilledTrail:
    """An account's trail, and how to read it."""

    sources: Sequence[Source]
    account: str
    reporter: Reporter
    region: str = ""
    """Empty for all regions."""
    uses_summaries: bool = True
    progress: Callable[[int, int], object] = lambda _done, _total: None
    """Receives the number of files that have been read, and an estimate of their total."""
    known_gaps: Sequence[Gap] = ()
    """The gaps that a node knows of, beside the gaps that the trail records."""
    by_owner: bool = False
    """See `call_counts.py`."""
    incidents: Incidents | None = None
    """The incidents in the same sources, if other bills share them."""
    calls_until: datetime | None = None
    """Calls from this time on aren't counted."""


def damaged_files(count: int) -> str:
    """Describes the omission that a `Reporter` has learnt of."""
    return f"The calls in damaged files are missing: {count:,} files can't be read."


def count_usage(trail: BilledTrail, *, month: Month, now: datetime) -> Usage:
    """Counts an account's usage in a month. Raises OSError."""
    with open_scratch() as scratch:
        [usage] = count_months(trail, scratch, months=[month], now=now)
        return replace(usage, calls=list(usage.calls), keys=list(usage.keys))


def count_months(
    trail: BilledTrail, scratch: apsw.Connection, *, months: Sequence[Month], now: datetime
) -> Iterator[Usage]:
    """Like `count_usage`, for consecutive months, oldest first.

    A month's `calls` and `keys` are in `scratch`, and are valid until the next month is yielded.
    """
    counts = CallCounts(trail.account, scratch, by_owner=trail.by_owner)
    incidents = trail.incidents or Incidents(trail.sources, uses_summaries=trail.uses_summaries)
    names = (
        [trail.region]
        if trail.region
        else sorted({one.region for one in trails_in(trail.sources, account=trail.account)})
    )
    regions = [one for name in names if (one := _RegionReader(trail, name, scratch, incidents)).oldest]
    for region in regions:
        region.read(months, counts)
    counts.flush()
    gaps = list(_recorded_gaps(trail, names, incidents, since=months[0].begin))
    oldest = min((region.oldest for region in regions if region.oldest), default=None)

    for month in months:
        until = min(month.end, next_hour(now))
        calls, keys = SortedTable(scratch, "calls", CallCount), SortedTable(scratch, "keys", KeyHours)
        for name, key_id, operation, made, refused in counts.of_month(month.begin):
            calls.add(CallCount(Key(name, key_id), operation, made, refused))
        for region in regions:
            for key in region.key_hours(month, until, counts):
                keys.add(key)
        restores = sorted(
            (one for region in regions for one in region.keys.restores_for(month)), key=attrgetter("time")
        )
        omissions = _omissions(trail, month, gaps)
        if oldest is not None and _begins_late(oldest, month, keys):
            omissions.append(
                f"Calls before {oldest:{_TIME}} may be missing: the account had keys before its oldest audit file."
            )
        yield Usage(
            trail.account,
            month,
            until,
            oldest,
            calls,
            keys,
            restores,
            has_inventory=all(region.keys.has_inventories(month) for region in regions),
            has_earlier_inventory=all(region.keys.start(month) for region in regions),
            omissions=omissions,
        )


def _recorded_gaps(
    trail: BilledTrail, regions: Sequence[str], incidents: Incidents, *, since: datetime
) -> Iterator[Gap]:
    # Without a file of the account, its region may be among those whose files are absent.
    for region in regions or [""]:
        yield from removal_gaps(trail.sources, [trail.account], region)
        yield from absent_nodes(trail.sources, region)
    for region in regions:
        yield from incidents.gaps(region, since, trail.reporter)


def _omissions(trail: BilledTrail, month: Month, recorded: Sequence[Gap]) -> list[str]:
    def in_month(gaps: Iterable[Gap]) -> list[Gap]:
        found = overlapping(gaps, month.begin.timestamp(), month.end.timestamp() - 1)
        return [gap for gap in found if gap.cause != RESTORE or not _was_delivered(trail, month, restored=gap.last)]

    known = in_month(trail.known_gaps)
    causes = {gap.cause for gap in known} - {""}
    return [gap.text for gap in (*known, *(gap for gap in in_month(recorded) if gap.cause not in causes))]


def _was_delivered(trail: BilledTrail, month: Month, *, restored: int) -> bool:
    """Whether the lost region still delivered files well after the month, so that the month lost no record."""
    period = Period(month.end + timedelta(seconds=DELIVER_SECONDS_MAX), datetime.fromtimestamp(restored, UTC))
    own = [one for one in trails_in(trail.sources, account=trail.account) if trail.region in ("", one.region)]
    return any(file.newest in period for file in TrailDays(own, period).files(newest_first=False))


def _begins_late(oldest: datetime, month: Month, keys: Iterable[KeyHours]) -> bool:
    """Whether files of the month are gone without a note, as after a bucket's lifecycle rule or a change of store.

    An account with keys gets a file every day. Only an inventory proves that a key is older: one that is only used may
    be new, with its CreateKey still in another node's spool.
    """
    return oldest - FILE_SPAN >= month.begin and any(
        key.created is not None and key.created < oldest - FILE_SPAN for key in keys
    )


class _RegionReader:
    """Reads the days of one region that a bill needs."""

    def __init__(self, trail: BilledTrail, region: str, scratch: apsw.Connection, incidents: Incidents) -> None:
        self._trail = trail
        self._region = region
        self._seen = ScratchSeenEvents(scratch, f"calls in {region}")
        own = [AccountFiles(one, region, trail.account, uses_summaries=trail.uses_summaries) for one in trail.sources]
        self._own = TrailDays(own, Period(DATED, ALWAYS.end))
        self._incidents = incidents
        self._files_read = 0
        self._reader = partial(SummaryReader, reporter=trail.reporter, uses_stored=trail.uses_summaries)
        self.keys = KeyRecords(trail.account, region, scratch, self._read_inventory)
        first = self._own.first_file(newest_first=False)
        self.oldest = None if first is None else first.newest

    def read(self, months: Sequence[Month], counts: CallCounts) -> None:
        period = Period(months[0].begin, months[-1].end)
        first, beyond = period.begin.date(), (period.end + FILE_SPAN).date()
        days = sorted(self._own.days | self._incidents.days(self._region))
        end = max(period.begin, min(period.end, self._trail.calls_until or period.end))
        self._read_calls([day for day in days if first <= day < beyond], Period(period.begin, end), counts)

        for day in reversed([day for day in days if day < first]):
            if all(map(self.keys.start, months)):
                break
            self._read_keys([day])

        for day in (day for day in days if day >= beyond):
            if self.keys.has_inventories(months[-1]):
                break
            self._read_keys([day])

    def _read_calls(self, days: Sequence[date], period: Period, counts: CallCounts) -> None:
        for summary in self._summaries(self._reader(_FOR_CALLS, period=period), days):
            counts.add_reads(summary.day, summary.reads)
            for file, event in self._events([summary]):
                self.keys.add(event, file)
                self._seen.turn_to(file)
                if self._seen.is_first(event) and (time := file.time_of(event.event_time)) in period:
                    counts.add_event(time, event)
        self._read_restores(days)

    def _read_keys(self, days: Sequence[date]) -> None:
        for file, event in self._events(self._summaries(self._reader(_FOR_KEYS), days)):
            self.keys.add(event, file)
        self._read_restores(days)

    def _read_restores(self, days: Sequence[date]) -> None:
        for restore in self._incidents.restores(self._region, days, self._trail.reporter):
            self.keys.add_restore(restore)

    def _read_inventory(self, inventory: Inventory) -> Iterator[tuple[ListedKey, Position]]:
        """Reads its keys, which the first reading skipped: a year has too many inventories to keep them all."""
        days, reporter = sorted({file.newest.date() for file in inventory.files}), self._trail.reporter
        for found in cover(self._reader({Section.INVENTORIES}), self._own.each(days)):
            if isinstance(found, Summary):
                yield from (key for _, keys in found.records(inventory.decode, reporter) for key in keys)
            elif found in inventory.files:
                yield from (key for _, keys in read_parts([found], inventory.decode, reporter) for key in keys)

    def _summaries(self, reader: SummaryReader, days: Sequence[date]) -> Iterator[Summary]:
        for found in cover(reader, self._showing_progress(days)):
            yield from [found] if isinstance(found, Summary) else reader.scan(found)

    def _showing_progress(self, days: Sequence[date]) -> Iterator[Day]:
        for day in self._own.each(days):
            self._trail.progress(self._files_read, self._files_read + day.count * (len(days) - days.index(day.date)))
            self._files_read += day.count
            yield day

    def _events(self, summaries: Iterable[Summary]) -> Iterator[tuple[TrailFile, Event]]:
        for summary in summaries:
            for file, events in summary.records(lambda _file, part: decode_events(part), self._trail.reporter):
                yield from ((file, event) for event in events)

    def key_hours(self, month: Month, until: datetime, counts: CallCounts) -> Iterator[KeyHours]:
        """Yields the keys that have billable hours."""
        known, restores = max(month.begin, full_hour(self.oldest or month.begin)), self.keys.restores
        for key_id, history in self.keys.histories(month, counts.used_keys(month.begin, self._region)):
            begin = month.begin if history.is_listed or history.created else known
            if begin < until and (hours := history.hours(begin, until, restores)):
                rotations = history.rotations(month.end, restores)
                yield KeyHours(Key(self._region, key_id), history.last_created(until), rotations, hours)
