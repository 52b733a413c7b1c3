"""Counts an account's usage in a month: its calls and its key-hours.

A call counts for the account that made it. Operator calls and logins aren't usage. Throttled calls have one record a
minute, which gives their number. A key's billable hours depend on its whole lifecycle, so all of the account's files
are read; those from other months are decoded only if they contain lifecycle events. Everything that grows with
the number of keys or writes is kept in a scratch database.
"""

import heapq
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from hashlib import blake2b
from itertools import groupby
from operator import itemgetter
from typing import Final, NamedTuple

import apsw

from keycluster.cluster.schema.iam.services import is_managed
from keycluster.cluster.schema.limits import RESERVED_ALIAS_PREFIX
from keycluster.cluster.wire.arn import resource_of
from keycluster.cluster.wire.errors import DisabledException, KMSInvalidStateException
from keycluster.node.audit.cloudtrail import KMS
from keycluster.node.audit.record import REFUSALS
from keycluster.node.audit_tools.reading.events import CALL, Event, SeenEvents, decode_events, is_plain
from keycluster.node.audit_tools.reading.files import Period, Reporter, TrailFile, batched, read_parts
from keycluster.node.audit_tools.reading.lifecycles import EVENTS, REPLAY, KeyHistory, Month, full_hour, next_hour
from keycluster.node.audit_tools.reading.restores import Restore
from keycluster.node.audit_tools.reading.scratch import SortedTable, open_scratch

UNKNOWN_OPERATION: Final = "UnknownOperationException"
NO_OPERATION: Final = "Unknown"
"""The name under which all unknown operations are counted, since callers can invent any number of names."""

OF_KEYS_THAT_EXIST: Final = frozenset({"", DisabledException.code, KMSInvalidStateException.code})
"""The error codes ("" for success) that prove that a call's key exists. Calls with other errors may name any number of
nonexistent keys."""

COUNTERS_MAX: Final = 20_000
"""The number of counters in memory at which they are added to those in the scratch database."""
FILES_PER_BATCH: Final = 1_000

_TIME: Final = "%Y-%m-%d %H:%M UTC"

_WORDS: Final = tuple(f'"{name}"'.encode() for name in sorted({*EVENTS, REPLAY}))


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
    """Restores before the month's end."""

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
        older = sum(key.created is None for key in self.keys)
        yield (
            f"keys from before the oldest file ({self.oldest:{_TIME}}) count only if a record names them, and without "
            f"their earlier rotations; here these are {older}"
        )


def count_usage(
    files: Sequence[TrailFile],
    *,
    account: str,
    month: Month,
    now: datetime,
    reporter: Reporter,
    restores: Sequence[Restore] = (),
) -> Usage:
    """Counts an account's usage in a month. `files` are all of its files, sorted as `list_files` sorts them.

    `restores` is the result of `find_restores`, since restores aren't recorded in the account's own files.
    """
    with open_scratch() as scratch:
        [usage] = count_months(
            files, scratch, account=account, months=[month], now=now, reporter=reporter, restores=restores
        )
        return replace(usage, calls=list(usage.calls), keys=list(usage.keys))


def count_months(
    files: Iterable[TrailFile],
    scratch: apsw.Connection,
    *,
    account: str,
    months: Sequence[Month],
    now: datetime,
    reporter: Reporter,
    restores: Sequence[Restore] = (),
) -> Iterator[Usage]:
    """Like `count_usage`, for consecutive months, oldest first. Each file is read once.

    A month's `calls` and `keys` are in `scratch`, and are valid until the next month is yielded.
    """
    counter = _Counter(account, months, scratch)
    oldest: datetime | None = None
    for batch in batched(files, FILES_PER_BATCH):
        oldest = oldest or batch[0].newest
        for _ in read_parts(batch, counter.count, reporter):
            pass
    counter.flush()
    for month in months:
        until = min(month.end, next_hour(now))
        keys = counter.keys(month, oldest, until, restores)
        before_end = [restore for restore in restores if restore.time < month.end]
        yield Usage(account, month, until, oldest, counter.calls(month), keys, before_end)


class _ScratchSeenEvents(SeenEvents):
    """Keeps the ids that fit no bitmap, which are those of writes, in the scratch database."""

    def __init__(self, scratch: apsw.Connection) -> None:
        super().__init__()
        self._scratch = scratch
        scratch.execute("CREATE TABLE seen (id PRIMARY KEY) WITHOUT ROWID")

    def is_new(self, event_id: str) -> bool:
        digest = blake2b(event_id.encode(), digest_size=16).digest()
        self._scratch.execute("INSERT OR IGNORE INTO seen VALUES (?)", (digest,))
        return self._scratch.changes() > 0


@dataclass(slots=True)
class _Counts:
    """A month's calls of one operation with one key."""

    calls: int = 0
    refused: int = 0
    key_exists: bool = False
    """Whether a call proves that the key exists."""
    is_managed: bool = False
    """Whether such a call named the key as AWS managed."""


class _Counter:
    def __init__(self, account: str, months: Sequence[Month], scratch: apsw.Connection) -> None:
        self._account = account
        self._own = f":{account}:key/"
        """The substring that identifies the ARNs of the account's keys."""
        self._period = Period(months[0].begin, months[-1].end)
        self._scratch = scratch
        self._seen = _ScratchSeenEvents(scratch)
        self._begins = [month.begin for month in months]
        self._counts = defaultdict[tuple[int, str, str, str], _Counts](_Counts)
        """The calls since the last `flush`, by month, region, key id and operation."""
        self._writes = SortedTable(scratch, "writes", Event)
        scratch.execute(
            "CREATE TABLE counts (month, region, key_id, operation, calls, refused, key_exists, is_managed,"
            " PRIMARY KEY (month, region, key_id, operation)) WITHOUT ROWID"
        )

    def count(self, file: TrailFile, content: bytes) -> None:
        """Counts the records in a part of a file, skipping duplicates. Raises `DamagedFile`."""
        self._seen.turn_to(file)
        if not file.may_have(self._period) and not any(word in content for word in _WORDS) and is_plain(content):
            return
        for event in decode_events(content):
            if self._seen.is_first(event):
                key = _key_of(event)
                if (time := file.time_of(event.event_time)) in self._period:
                    self._count_call(self._month_of(time), event, key)
                if _changes_key_hours(event) and key.key_id and self._is_own(event):
                    self._writes.add(event, key)

    def _is_own(self, event: Event) -> bool:
        """Whether the event's key belongs to the account. An operator's trail also has ReplayRevocation records for
        other accounts' keys."""
        return self._own in event.key or ":key/" not in event.key

    def _month_of(self, time: datetime) -> int:
        return bisect_right(self._begins, time) - 1

    def _count_call(self, month: int, event: Event, key: Key) -> None:
        is_call = event.event_type == CALL and (event.event_source == KMS or event.event_name == REFUSALS)
        if not is_call or event.is_copy or event.user_identity.account_id != self._account:
            return
        additional = event.additional_event_data
        calls = 1 if additional is None else additional.count
        operation = NO_OPERATION if event.error_code == UNKNOWN_OPERATION else event.event_name
        counts = self._counts[month, key.region, key.key_id, operation]
        counts.calls += calls
        if event.error_code:
            counts.refused += calls
        if key.key_id and self._own in event.key and event.error_code in OF_KEYS_THAT_EXIST:
            asked = event.request_parameters
            counts.key_exists = True
            counts.is_managed |= asked is not None and _is_reserved_alias(asked.key_id or "")
        if len(self._counts) >= COUNTERS_MAX:
            self.flush()

    def flush(self) -> None:
        """Adds the counters in memory to those in the scratch database."""
        rows = [(*name, one.calls, one.refused, one.key_exists, one.is_managed) for name, one in self._counts.items()]
        rows.sort(key=itemgetter(2))  # By key id, so that each page is visited once.
        self._scratch.executemany(
            "INSERT INTO counts VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8) ON CONFLICT DO UPDATE SET"
            " calls = calls + ?5, refused = refused + ?6, key_exists = key_exists | ?7, is_managed = is_managed | ?8",
            rows,
        )
        self._counts.clear()

    def calls(self, month: Month) -> Iterable[CallCount]:
        """Returns the call counts, sorted by key and operation."""
        found = SortedTable(self._scratch, "calls", CallCount)
        query = "SELECT region, key_id, operation, calls, refused FROM counts WHERE month = ? ORDER BY 1, 2, 3"
        for region, key_id, *counted in self._scratch.execute(query, (self._month_of(month.begin),)):
            found.add(CallCount(Key(region, key_id), *counted))
        return found

    def keys(
        self, month: Month, oldest: datetime | None, until: datetime, restores: Sequence[Restore]
    ) -> Iterable[KeyHours]:
        """Returns the keys that have billable hours."""
        begin = month.begin
        known = begin if oldest is None else max(begin, full_hour(oldest))
        found = SortedTable(self._scratch, "keys", KeyHours)
        for key, history in self._histories(month):
            created = history.created
            if (created or known) >= until:
                continue
            of_region = [restore for restore in restores if restore.region == key.region]
            hours = history.hours(begin if created else known, until, of_region)
            if hours:
                found.add(KeyHours(key, history.last_created(until), history.rotations(month.end, of_region), hours))
        return found

    def _histories(self, month: Month) -> Iterator[tuple[Key, KeyHistory]]:
        """Yields the keys that any write, or one of the month's calls, proves to exist.

        A recorded `KeyManager` decides whether a key is billed. Without one, a key is left out if its id or an alias
        shows that it is AWS managed.
        """
        query = "SELECT region, key_id, is_managed FROM counts WHERE month = ? AND key_exists ORDER BY 1, 2"
        rows = self._scratch.execute(query, (self._month_of(month.begin),))
        used = ((Key(region, key_id), managed, None) for region, key_id, managed in rows)
        written = ((_key_of(event), False, event) for event in self._writes)
        for key, group in groupby(heapq.merge(used, written, key=itemgetter(0)), itemgetter(0)):
            _, managed, events = zip(*group, strict=True)
            history = KeyHistory([event for event in events if event is not None])
            if history.has_recorded_manager or not (any(managed) or is_managed(key.key_id)):
                yield key, history


def _is_reserved_alias(reference: str) -> bool:
    """Whether a key reference is the name or ARN of an AWS managed key's alias."""
    name = resource_of(reference)
    return name.startswith(RESERVED_ALIAS_PREFIX)


def _key_of(event: Event) -> Key:
    return Key(event.aws_region, event.key.rpartition("/")[2])


def _changes_key_hours(event: Event) -> bool:
    return (event.event_name in EVENTS or event.event_name == REPLAY) and not (
        event.error_code or event.chain.repeat_of
    )
