"""Counts an account's usage in a month: its calls and its key-hours.

A call counts for the account that made it. Operator calls and logins aren't usage. Throttled calls have one record a
minute, which gives their number. A key's billable hours depend on its whole lifecycle, so all of the account's files
are read; those from other months are decoded only if they contain lifecycle events.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final, NamedTuple

from keycluster.cluster.schema.iam.services import is_managed
from keycluster.cluster.wire.errors import DisabledException, KMSInvalidStateException
from keycluster.node.audit.cloudtrail import KMS
from keycluster.node.audit.record import REFUSALS
from keycluster.node.audit_tools.reading.events import CALL, Event, SeenEvents, decode_events, is_plain
from keycluster.node.audit_tools.reading.files import Period, Reporter, TrailFile, read_each
from keycluster.node.audit_tools.reading.lifecycles import EVENTS, REPLAY, KeyHistory, Month, full_hour, next_hour
from keycluster.node.audit_tools.reading.restores import Restore

UNKNOWN_OPERATION: Final = "UnknownOperationException"
NO_OPERATION: Final = "Unknown"
"""The name under which all unknown operations are counted, since callers can invent any number of names."""

OF_KEYS_THAT_EXIST: Final = frozenset({"", DisabledException.code, KMSInvalidStateException.code})
"""The error codes ("" for success) that prove that a call's key exists. Calls with other errors may name any number of
nonexistent keys."""

AWS_ALIAS: Final = "alias/aws/"
"""The alias prefix that is reserved for AWS managed keys."""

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
    """Creation time, or None if the key is older than the files."""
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
    calls: Sequence[CallCount]
    keys: Sequence[KeyHours]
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
    return next(count_months(files, account=account, months=[month], now=now, reporter=reporter, restores=restores))


def count_months(
    files: Sequence[TrailFile],
    *,
    account: str,
    months: Sequence[Month],
    now: datetime,
    reporter: Reporter,
    restores: Sequence[Restore] = (),
) -> Iterator[Usage]:
    """Like `count_usage`, for consecutive months, oldest first. Each file is read once."""
    counter = _Counter(account, months)
    for file, events in read_each(files, counter.decode, reporter):
        counter.count(file, events)
    oldest = files[0].newest if files else None
    for month in months:
        until = min(month.end, next_hour(now))
        keys = counter.keys(month, oldest, until, restores)
        before_end = [restore for restore in restores if restore.time < month.end]
        yield Usage(account, month, until, oldest, counter.calls(month), keys, before_end)


@dataclass(slots=True)
class _MonthCalls:
    calls: Counter[tuple[Key, str]] = field(default_factory=Counter)
    refused: Counter[tuple[Key, str]] = field(default_factory=Counter)
    used: dict[Key, bool] = field(default_factory=dict)
    """The keys that the month's calls prove to exist, and whether a call named the key as AWS managed."""


class _Counter:
    def __init__(self, account: str, months: Sequence[Month]) -> None:
        self._account = account
        self._own = f":{account}:key/"
        """The substring that identifies the ARNs of the account's keys."""
        self._period = Period(months[0].begin, months[-1].end)
        self._seen = SeenEvents()
        self._begins = [month.begin for month in months]
        self._months = [_MonthCalls() for _ in months]
        self._lives = dict[Key, KeyHistory]()

    def decode(self, file: TrailFile, content: bytes) -> list[Event]:
        """Decodes the file's records, or returns none if they can't affect the result. Raises `DamagedFile`."""
        if file.may_have(self._period) or any(word in content for word in _WORDS) or not is_plain(content):
            return decode_events(content)
        return []

    def count(self, file: TrailFile, events: Sequence[Event]) -> None:
        """Counts a file's records, skipping duplicates."""
        self._seen.turn_to(file)
        for event in events:
            if self._seen.is_first(event):
                key = Key(event.aws_region, event.key.rpartition("/")[2])
                if (time := file.time_of(event.event_time)) in self._period:
                    self._count_call(self._month_of(time), event, key)
                if _changes_key_hours(event) and key.key_id and self._is_own(event):
                    self._lives.setdefault(key, KeyHistory()).note(event)

    def _is_own(self, event: Event) -> bool:
        """Whether the event's key belongs to the account. An operator's trail also has ReplayRevocation records for
        other accounts' keys."""
        return self._own in event.key or ":key/" not in event.key

    def _month_of(self, time: datetime) -> _MonthCalls:
        return self._months[bisect_right(self._begins, time) - 1]

    def _count_call(self, month: _MonthCalls, event: Event, key: Key) -> None:
        is_call = event.event_type == CALL and (event.event_source == KMS or event.event_name == REFUSALS)
        if not is_call or event.is_copy or event.user_identity.account_id != self._account:
            return
        additional = event.additional_event_data
        calls = 1 if additional is None else additional.count
        used = key, NO_OPERATION if event.error_code == UNKNOWN_OPERATION else event.event_name
        month.calls[used] += calls
        if event.error_code:
            month.refused[used] += calls
        if key.key_id and self._own in event.key and event.error_code in OF_KEYS_THAT_EXIST:
            asked = event.request_parameters
            is_aws_alias = asked is not None and asked.key_id is not None and AWS_ALIAS in asked.key_id
            month.used[key] = is_aws_alias or month.used.get(key, False)

    def calls(self, month: Month) -> list[CallCount]:
        """Returns the call counts, sorted by key and operation."""
        counted = self._month_of(month.begin)
        return [CallCount(*used, calls, counted.refused[used]) for used, calls in sorted(counted.calls.items())]

    def keys(
        self, month: Month, oldest: datetime | None, until: datetime, restores: Sequence[Restore]
    ) -> list[KeyHours]:
        """Returns the keys that have billable hours."""
        begin, used = month.begin, self._month_of(month.begin).used
        known = begin if oldest is None else max(begin, full_hour(oldest))
        found = []
        for key in sorted(self._lives.keys() | used.keys()):
            history = self._lives.get(key) or KeyHistory()
            created = history.created
            if used.get(key) or is_managed(key.key_id) or (created or known) >= until:
                continue
            of_region = [restore for restore in restores if restore.region == key.region]
            hours = history.hours(begin if created else known, until, of_region)
            if hours:
                found.append(KeyHours(key, created, history.rotations(month.end, of_region), hours))
        return found


def _changes_key_hours(event: Event) -> bool:
    return (event.event_name in EVENTS or event.event_name == REPLAY) and not (
        event.error_code or event.chain.repeat_of
    )
