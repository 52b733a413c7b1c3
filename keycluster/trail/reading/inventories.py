"""Finds and reads an account's inventories: the daily records of its keys (`node/kms/audit/key_inventory.py`)."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from keycluster.node.kms.audit.record import INVENTORY
from keycluster.trail.reading.events import CALL, Event, decode_event, is_plain, split_records
from keycluster.trail.reading.files import DamagedFile, TrailFile
from keycluster.trail.reading.restores import Restore, known_after

PARTS_MAX: Final = 1 << 20

_Second = Annotated[int, Meta(ge=0, lt=1 << 37)]
"""A Unix time that `datetime` can represent."""
_Id = tuple[str, datetime]
"""An inventory's writer and start."""
Position = tuple[int, datetime]
"""An era and a time, which order the log's entries."""


class ListedKey(Struct, rename="camel", frozen=True, gc=False):
    """A key's entry in an inventory."""

    key_id: str
    created: _Second
    rotated: tuple[_Second, ...] = ()
    pending_deletion: bool = False


class _Details(Struct):
    keys: list[ListedKey]


class _Part(Struct, rename="camel"):
    service_event_details: _Details


_PART: Final = msgspec.json.Decoder(_Part)
_WORD: Final = f'"{INVENTORY}"'.encode()


@dataclass(slots=True)
class Inventory:
    """The parts of one inventory that were found."""

    first: Event
    last: Event
    found: int = 0
    """A bitmap of their numbers."""
    files: set[TrailFile] = field(default_factory=set)

    @property
    def is_complete(self) -> bool:
        details = self.last.service_event_details
        return details is not None and details.parts == self.found.bit_count() == self.found.bit_length()

    def decode(self, _file: TrailFile, content: bytes) -> list[tuple[ListedKey, Position]]:
        """Returns this inventory's keys in a log file's JSON, each with the newest write that its entry reflects."""
        keys: list[tuple[ListedKey, Position]] = []
        for text in split_records(content) if _WORD in content or not is_plain(content) else ():
            event = decode_event(text)
            if _id_of(event) == _id_of(self.first):
                try:
                    keys += ((key, position_of(event)) for key in _PART.decode(text).service_event_details.keys)
                except msgspec.ValidationError as error:
                    raise DamagedFile(f"it has an invalid {INVENTORY} record: {error}") from None
        return keys


class Inventories:
    """Collects the inventories of one account in one region, from records in any order."""

    def __init__(self) -> None:
        self._found: dict[_Id, Inventory] = {}

    def add(self, event: Event, file: TrailFile) -> None:
        """Notes the record if it is a part of an inventory."""
        name, details = _id_of(event), event.service_event_details
        if name is None or details is None or not 0 < details.part <= PARTS_MAX:
            return
        inventory = self._found.setdefault(name, Inventory(event, event))
        inventory.found |= 1 << details.part - 1
        inventory.files.add(file)
        if details.part == 1:
            inventory.first = event
        if details.parts:
            inventory.last = event

    def nearest(self, time: datetime, restores: Sequence[Restore], count: int) -> Inventory | None:
        """Returns the last complete inventory before `time`, or else the first one after it.

        It must describe a past state of the region as it was after `count` restores: a restore undoes the inventories
        since its backup, like the writes.
        """
        usable = [one for one in self._found.values() if one.is_complete and known_after(restores, count, [one.last])]
        usable.sort(key=lambda one: position_of(one.last))
        earlier = [one for one in usable if one.last.write_time < time]
        return earlier[-1] if earlier else next(iter(usable), None)


def position_of(event: Event) -> Position:
    return event.chain.era, event.write_time


def _id_of(event: Event) -> _Id | None:
    details = event.service_event_details
    if event.event_name != INVENTORY or event.event_type == CALL or details is None or details.taken_at is None:
        return None
    return event.chain.incarnation, details.taken_at
