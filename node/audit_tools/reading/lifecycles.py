"""For how many hours of a month a key is charged, by AWS's rules:

- a key counts from its creation on, and so does each of its first two rotations;
- a key that is pending deletion doesn't count. If the deletion is cancelled, it counts as if it had never been planned;
- keys that AWS, or here the region, made for itself are free.

Hours are those of the clock, in UTC. One in which a key counted at any time counts whole. So a month's hours never
depend on when they are counted, and those of all months add up.

A restore undoes the writes made after its backup. Until the restore they count; from then on they don't.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from typing import Final

from keycluster.node.audit_tools.reading.events import Event
from keycluster.node.audit_tools.reading.files import Period
from keycluster.node.audit_tools.reading.restores import Restore, history_after, is_after

ROTATIONS_MAX: Final = 2
"""Further rotations of a key are free."""

YEAR_MIN: Final = 1971
"""Records of 1970 are from nodes that didn't know the time."""
YEAR_MAX: Final = 9998

HOUR: Final = timedelta(hours=1)

EVENTS: Final = frozenset(
    {"CreateKey", "RotateKey", "RotateKeyOnDemand", "ScheduleKeyDeletion", "CancelKeyDeletion", "DeleteKey"}
)
"""The operations that decide whether a key counts."""
REPLAY: Final = "ReplayRevocation"
"""Schedules or cancels a deletion again after a restore."""

_NEVER: Final = datetime.min.replace(tzinfo=UTC)
_OPEN: Final = datetime.max.replace(tzinfo=UTC)
_ON_DEMAND: Final = "ON_DEMAND"
_MANAGED: Final = "AWS"
"""The manager of a key that isn't the customer's."""


@dataclass(frozen=True, slots=True)
class Month:
    """A calendar month, in UTC."""

    begin: datetime

    @classmethod
    def parse(cls, text: str) -> "Month":
        """From `2026-12`. Raises ValueError."""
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

    def __str__(self) -> str:
        return self.begin.strftime("%Y-%m")


@dataclass(slots=True)
class Lifecycle:
    """What the records say of one key's life."""

    created: datetime | None = None
    """None if no record has it: the key is older than the trail."""
    rotated: list[datetime] = field(default_factory=list)
    planned: list[datetime] = field(default_factory=list)
    cancelled: list[datetime] = field(default_factory=list)
    is_deleted: bool = False
    is_managed: bool = False

    def note(self, event: Event) -> None:
        """Takes one record of `EVENTS`, in any order, if its call was carried out."""
        details, shown = event.service_event_details, event.response_elements
        match event.event_name:
            case "CreateKey":
                self.created = event.event_time
                metadata = None if shown is None else shown.key_metadata
                self.is_managed |= metadata is not None and metadata.key_manager == _MANAGED
            case "RotateKeyOnDemand":
                self.rotated.append(event.event_time)
            case "RotateKey":
                # AWS records a rotation on demand twice: the call, and what the service then did.
                if details is None or details.rotation_type != _ON_DEMAND:
                    self.rotated.append(event.event_time)
            case "ScheduleKeyDeletion":
                self.planned.append(event.event_time)
            case "CancelKeyDeletion":
                self.cancelled.append(event.event_time)
            case "DeleteKey":
                self.is_deleted = True
            case "ReplayRevocation":
                self._note_replay(event)

    def _note_replay(self, event: Event) -> None:
        """Must come after the key's earlier records: a replay may just move the date of a deletion that is pending."""
        asked, shown = event.request_parameters, event.response_elements
        if asked is None or asked.dry_run or (shown is not None and shown.changed is False):
            return
        if asked.kind == "ScheduleKeyDeletion" and self._end() == _OPEN:
            self.planned.append(event.event_time)
        elif asked.kind == "CancelKeyDeletion":
            self.cancelled.append(event.event_time)

    def _end(self) -> datetime:
        """When the key ceased to count.

        Plans and cancellations take turns. So their numbers tell whether the last plan stands, even if records of the
        same second come in the wrong order.
        """
        cancelled = sorted(self.cancelled)
        if cancelled and (not self.planned or cancelled[0] < min(self.planned)):
            del cancelled[0]  # What it cancelled was planned before the oldest record.
        if len(self.planned) > len(cancelled):
            return next_hour(max(self.planned))
        return _NEVER if self.is_deleted else _OPEN  # A deletion without a plan was planned before the oldest record.

    def hours(self, begin: datetime, end: datetime) -> int:
        """The hours that are charged between two full hours. A key that no record shows made is there at `begin`."""
        if self.is_managed:
            return 0
        starts = [self.created or begin, *sorted(self.rotated)[:ROTATIONS_MAX]]
        ended = min(end, self._end())
        return sum(max(0, (ended - max(begin, full_hour(start))) // HOUR) for start in starts)


@dataclass(slots=True)
class KeyHistory:
    """All writes that decide whether one key counts, including those that a restore undid."""

    events: list[Event] = field(default_factory=list)
    is_managed: bool = False

    def note(self, event: Event) -> None:
        """Takes a successful write of `EVENTS` or `REPLAY`, in any order."""
        self.events.append(event)

    @property
    def created(self) -> datetime | None:
        """None if the key is older than the trail."""
        return next((event.event_time for event in self.events if event.event_name == "CreateKey"), None)

    def hours(self, begin: datetime, end: datetime, restores: Sequence[Restore]) -> int:
        """The hours that are charged between two full hours. The hour of a restore counts once."""
        lives = [self._lifecycle(restores, count) for count in range(len(restores) + 1)]
        starts = [_NEVER, *(full_hour(restore.time) for restore in restores)]
        ends = [*(next_hour(restore.time) for restore in restores), _OPEN]
        cuts = sorted({cut for cut in (begin, end, *starts, *ends) if begin <= cut <= end})
        return sum(
            max(
                life.hours(first, last) if life is not None and start <= first and last <= stop else 0
                for life, start, stop in zip(lives, starts, ends, strict=True)
            )
            for first, last in pairwise(cuts)
        )

    def rotations(self, before: datetime, restores: Sequence[Restore]) -> int:
        """The number of rotations that the key has at this time."""
        life = self._lifecycle(restores, sum(restore.time < before for restore in restores))
        return 0 if life is None else sum(moment < before for moment in life.rotated)

    def _lifecycle(self, restores: Sequence[Restore], count: int) -> Lifecycle | None:
        """The key's life as the region knew it after `count` restores. None if it didn't have the key."""
        events = self.events
        if count < len(restores):
            events = [event for event in events if not is_after(event, restores[count])]
        life = Lifecycle(is_managed=self.is_managed)
        for event in sorted(history_after(restores[:count], events), key=lambda event: event.write_time):
            life.note(event)
        return None if life.created is None and self.created is not None else life


def full_hour(moment: datetime) -> datetime:
    """The last one that isn't after `moment`."""
    return moment.replace(minute=0, second=0, microsecond=0)


def next_hour(moment: datetime) -> datetime:
    """The first full hour that isn't before `moment`."""
    full = full_hour(moment)
    return full if full == moment else full + HOUR
