"""Computes a key's billable hours in a month, by AWS's rules:

- a key is billed from its creation, and so is each of its first two rotations;
- a key isn't billed while it is pending deletion, or while its account is being closed (`closures.py`);
- keys that AWS (here, the region) created for itself are free.

A cancelled deletion is billed as if it had never been scheduled, but unlike at AWS only from the start of the month of
the cancellation: no event changes an earlier month's bill.

Hours are clock hours in UTC, and a partial hour is billed in full.

A restore undoes the writes made after its backup. They count until the restore, and not afterwards.

A deleted replica can be created again with the same id. Each of these lifecycles is billed like a separate key.

A key's entry in an inventory replaces the records before it, which may have expired.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from typing import Final, override

from keycluster.cluster.wire.key_ids import is_multi_region
from keycluster.trail.reading.events import CALL, Event
from keycluster.trail.reading.files import DATED, Period
from keycluster.trail.reading.inventories import ListedKey, Position, position_of
from keycluster.trail.reading.restores import Restore, known_after

ROTATIONS_MAX: Final = 2
"""Number of a key's rotations that are billed. Further rotations are free."""

YEAR_MIN: Final = 1971
"""Records dated 1970 come from nodes that didn't know the time."""
YEAR_MAX: Final = 9998

HOUR: Final = timedelta(hours=1)

EVENTS: Final = frozenset(
    {
        "CreateKey",
        "RotateKey",
        "RotateKeyOnDemand",
        "RotateExposedKey",
        "ScheduleKeyDeletion",
        "CancelKeyDeletion",
        "DeleteKey",
    }
)
"""The operations that determine whether a key is billed."""
REPLAY: Final = "ReplayRevocation"
"""The operation that schedules or cancels a deletion again after a restore."""

_NEVER: Final = datetime.min.replace(tzinfo=UTC)
_OPEN: Final = datetime.max.replace(tzinfo=UTC)
_ON_DEMAND: Final = "ON_DEMAND"
_MANAGED: Final = "AWS"
"""The `KeyManager` of a key that isn't customer managed."""


@dataclass(frozen=True, slots=True)
class Month:
    """A calendar month, in UTC."""

    begin: datetime

    @classmethod
    def parse(cls, text: str) -> Month:
        """Parses a month such as `2026-12`. Raises ValueError."""
        begin = datetime.strptime(text, "%Y-%m").replace(tzinfo=UTC)
        if not YEAR_MIN <= begin.year <= YEAR_MAX:
            raise ValueError(f"not from {YEAR_MIN} to {YEAR_MAX}")
        return cls(begin)

    @property
    def end(self) -> datetime:
        return (self.begin + timedelta(days=31)).replace(day=1)

    @property
    def period(self) -> Period:
        return Period(self.begin, self.end)

    @property
    def hours(self) -> int:
        return (self.end - self.begin) // HOUR

    @override
    def __str__(self) -> str:
        return self.begin.strftime("%Y-%m")


@dataclass(slots=True)
class Lifecycle:
    """A key's creation, rotations and deletion, according to its records."""

    created: datetime | None = None
    """Creation time, or None if the key is older than the trail."""
    rotated: list[datetime] = field(default_factory=list)
    planned: list[datetime] = field(default_factory=list)
    cancelled: list[datetime] = field(default_factory=list)
    deleted: datetime | None = None
    is_managed: bool = False

    def note(self, event: Event) -> None:
        """Adds the record of a successful call in `EVENTS`. Records may come in any order."""
        details, shown = event.service_event_details, event.response_elements
        # Two records of one write may have different event times. They must agree on the month of a cancellation.
        applied = event.write_time.replace(microsecond=0)
        match event.event_name:
            case "CreateKey":
                self.created = event.event_time
                metadata = None if shown is None else shown.key_metadata
                # No multi-Region key is AWS managed, although region version 3 records some as such.
                if metadata is not None and not is_multi_region(metadata.key_id):
                    self.is_managed |= metadata.key_manager == _MANAGED
            case "RotateKeyOnDemand" | "RotateExposedKey":
                self.rotated.append(event.event_time)
            case "RotateKey":
                # AWS records an on-demand rotation twice: the call, and the service's action.
                if details is None or details.rotation_type != _ON_DEMAND:
                    self.rotated.append(event.event_time)
            case "ScheduleKeyDeletion":
                self.planned.append(applied)
            case "CancelKeyDeletion":
                self.cancelled.append(applied)
            case "DeleteKey":
                self.deleted = event.event_time
            # If the deletion is already pending, a replay only moves its date. So add the key's earlier records first.
            case "ReplayRevocation" if replayed_kind(event) == "ScheduleKeyDeletion" and not self.has_ended:
                self.planned.append(applied)
            case "ReplayRevocation" if replayed_kind(event) == "CancelKeyDeletion":
                self.cancelled.append(applied)

    @property
    def has_ended(self) -> bool:
        """Whether the key is deleted, or pending deletion."""
        return self._end(_OPEN) != _OPEN

    def _end(self, as_of: datetime) -> datetime:
        """Returns the time at which billing for the key stopped, disregarding cancellations from `as_of` on.

        Scheduling and cancelling alternate, so their counts show whether the last scheduled deletion stands, even if
        records from the same second are out of order.
        """
        planned = [time for time in self.planned if time < as_of]
        if self.cancelled and min(self.cancelled) < min(self.planned, default=_OPEN):
            planned.append(_NEVER)  # That deletion was scheduled before the oldest record.
        if len(planned) > sum(time < as_of for time in self.cancelled):
            return next_hour(max(planned))
        if self.deleted is None:
            return _OPEN
        # An account's erasure deletes keys that were never scheduled. One from before the records may have been.
        return _NEVER if self.created is None else next_hour(self.deleted)

    def hours(self, begin: datetime, end: datetime, *, as_of: datetime) -> int:
        """Returns the billable hours between two full hours, on the bill that ends at `as_of`.

        A key with no creation record exists from `begin`.
        """
        if self.is_managed:
            return 0
        starts = [self.created or begin, *sorted(self.rotated)[:ROTATIONS_MAX]]
        ended = min(end, self._end(as_of))
        return sum(max(0, (ended - max(begin, full_hour(start))) // HOUR) for start in starts)


@dataclass(slots=True)
class KeyHistory:
    """All writes that determine whether a key is billed, including those that a restore undid."""

    events: list[Event]
    """The successful writes in `EVENTS` or `REPLAY`, in any order."""
    listings: Mapping[int, tuple[ListedKey, Position] | None] = field(default_factory=dict)
    """By number of restores: the key's entry in the nearest inventory, or None if that inventory lacks the key."""
    closures: Mapping[int, datetime] = field(default_factory=dict)
    """By number of restores: the start of the closure of the key's account, if it wasn't cancelled."""

    @property
    def is_listed(self) -> bool:
        return any(self.listings.values())

    @property
    def created(self) -> datetime | None:
        """The time of the first creation, or None if the key is older than the records."""
        first = _split(self.events)[0].created
        return first and min(self._creations)

    def last_created(self, before: datetime) -> datetime | None:
        listed = (_moment(key.created) for key, _ in filter(None, self.listings.values()))
        return max((time for time in (*self._creations, *listed) if time < before), default=None)

    @property
    def _creations(self) -> list[datetime]:
        return [event.event_time for event in self.events if event.event_name == "CreateKey"]

    @property
    def has_recorded_manager(self) -> bool:
        """Whether the record of the key's creation gives its `KeyManager`."""
        responses = (event.response_elements for event in self.events if event.event_name == "CreateKey")
        return any(one is not None and one.key_metadata and one.key_metadata.key_manager for one in responses)

    def hours(self, begin: datetime, end: datetime, restores: Sequence[Restore]) -> int:
        """Returns the billable hours between two full hours. The hour of a restore counts once."""
        known = [self._lifecycles(restores, count) for count in range(len(restores) + 1)]

        def billed(count: int, first: datetime, last: datetime) -> int:
            last = min(last, next_hour(self.closures.get(count, last)))
            return sum(life.hours(first, last, as_of=end) for life in known[count])

        if not restores:
            return billed(0, begin, end)
        starts = [_NEVER, *(full_hour(restore.time) for restore in restores)]
        ends = [*(next_hour(restore.time) for restore in restores), _OPEN]
        cuts = sorted({cut for cut in (begin, end, *starts, *ends) if begin <= cut <= end})
        return sum(
            max(
                billed(count, first, last) if start <= first and last <= stop else 0
                for count, (start, stop) in enumerate(zip(starts, ends, strict=True))
            )
            for first, last in pairwise(cuts)
        )

    def rotations(self, before: datetime, restores: Sequence[Restore]) -> int:
        """Returns the number of rotations that the key had at time `before`."""
        lives = self._lifecycles(restores, sum(restore.time < before for restore in restores))
        begun = [life for life in lives if (life.created or _NEVER) < before]
        return sum(moment < before for moment in begun[-1].rotated) if begun else 0

    def _lifecycles(self, restores: Sequence[Restore], count: int) -> list[Lifecycle]:
        """Returns the lifecycles that the region knew after `count` restores: none if it didn't have the key."""
        events = known_after(restores, count, self.events)
        if listing := self.listings.get(count):
            return _around(*listing, events)
        if count in self.listings:
            # The inventory lacks the key, so it was created later or deleted earlier. Other records that name it prove
            # nothing: they may be from before a restore that lost it, or from after one that brought it back.
            return [life for life in _split(events) if life.created is not None or life.has_ended]
        return [life for life in _split(events) if life.created is not None or self.created is None]


def _around(key: ListedKey, position: Position, events: Sequence[Event]) -> list[Lifecycle]:
    """Returns the lifecycles of a key that an inventory lists as of `position`."""
    *earlier, recorded = _split([event for event in events if position_of(event) <= position])
    # An inventory doesn't say when a deletion was pending, which matters if the inventory is later than the month.
    listed = Lifecycle(_moment(key.created), [*map(_moment, key.rotated)], recorded.planned, recorded.cancelled)
    if listed.has_ended != key.pending_deletion:  # A record is lost, or older than the oldest one.
        listed.planned, listed.cancelled = [max(recorded.planned, default=DATED)] * key.pending_deletion, []
    return earlier + _split([event for event in events if position_of(event) > position], listed)


def replayed_kind(event: Event) -> str | None:
    """Returns the kind of revocation that a ReplayRevocation record repeated, if that changed anything."""
    asked, shown = event.request_parameters, event.response_elements
    return None if asked is None or asked.dry_run or (shown is not None and shown.changed is False) else asked.kind


def _moment(second: int) -> datetime:
    return datetime.fromtimestamp(second, UTC)


def _split(events: Sequence[Event], first: Lifecycle | None = None) -> list[Lifecycle]:
    """Returns the lifecycles of one key id, oldest first. There is at least one. The events continue `first`."""
    lives = [first or Lifecycle()]
    for event in sorted(events, key=lambda event: event.write_time):
        # Only a linked region reuses an id. A call's record may follow later ones, if they are from the same second.
        if event.event_name == "CreateKey" and event.event_type != CALL and lives[-1].has_ended:
            lives.append(Lifecycle())
        lives[-1].note(event)
    return lives


def full_hour(moment: datetime) -> datetime:
    """Rounds down to a full hour."""
    return moment.replace(minute=0, second=0, microsecond=0)


def next_hour(moment: datetime) -> datetime:
    """Rounds up to a full hour."""
    full = full_hour(moment)
    return full if full == moment else full + HOUR
