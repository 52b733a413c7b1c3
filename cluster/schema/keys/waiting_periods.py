"""Decides when a key or imported material may be destroyed. No wall clock alone can (decisions/time.md).

Each deletion date and expiry date has a row with the end of its period in running time. So has the date of an
account's closure, with the account's id in the place of the key's.
"""

from keycluster.cluster.schema.keys.records import DueKind, KeyRecord, due_prefix, key_row, parse_due_row
from keycluster.cluster.schema.records import Record, StateReader, Table, load
from keycluster.cluster.schema.region.clock import ClockRecord
from keycluster.cluster.types import ClusterTime, KeyId, RunningTime


class WaitingPeriod(Record, frozen=True):
    """The period that ends at one of a key's destruction dates."""

    running_end: RunningTime
    promised: ClusterTime
    """The date that the caller was given, plus the clock's `set_back_ns` at that time. No confirmation ends the period
    before it. A correction may have moved the key's own date back."""
    running_start: RunningTime | None = None  # None if the period's start is unknown.

    @staticmethod
    def starting(clock: ClockRecord, date: ClusterTime) -> WaitingPeriod:
        running_end = RunningTime(clock.running_ns + date - clock.time)
        return WaitingPeriod(running_end, ClusterTime(date + clock.set_back_ns), clock.running_ns)


def destruction_dates(key: KeyRecord | None) -> set[ClusterTime]:
    """Returns the key's deletion date and the expiry dates of its imported materials."""
    if key is None:
        return set()
    return {date for date in (key.deletion_at, *(one.valid_to for one in key.materials)) if date is not None}


def period_row(key_id: KeyId, date: ClusterTime) -> bytes:
    return key_row(key_id) + date.to_bytes(8, "big")


def parse_period_row(row: bytes) -> tuple[KeyId, ClusterTime]:
    return KeyId(row[:-8].decode()), ClusterTime(int.from_bytes(row[-8:], "big"))


def load_period(state: StateReader, key_id: KeyId, date: ClusterTime) -> WaitingPeriod | None:
    return load(state, Table.WAITING_PERIODS, period_row(key_id, date), WaitingPeriod)


def wait_left_ns(state: StateReader, clock: ClockRecord, key_id: KeyId, date: ClusterTime) -> int:
    """Returns how much longer the region must run before it may destroy what is due at `date`, or 0."""
    held = max(0, clock.held_until_running_ns - clock.running_ns)
    if not clock.is_correctable:
        return held
    period = load_period(state, key_id, date)
    if period is None:
        unproven = date - clock.proven
    else:
        unproven = min(period.promised - clock.proven, period.running_end - clock.running_ns)
    return max(held, unproven, date - clock.median)


def due_destructions(state: StateReader, now: int, *, after: bytes = b"", limit: int) -> list[bytes]:
    """Returns the rows of `Table.DUE` for the deletions, expiries and closures whose date has come."""
    found: list[bytes] = []
    for prefix in map(due_prefix, (DueKind.DELETION, DueKind.EXPIRY, DueKind.CLOSURE)):
        if after[:1] <= prefix:
            rows = state.scan(Table.DUE, prefix=prefix, after=max(after, prefix), limit=limit)
            found += (row for row, _ in rows if parse_due_row(row)[0] <= now)
    return found[:limit]
