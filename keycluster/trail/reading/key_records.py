"""Collects the records that determine an account's key-hours in one region, and says whether a month needs more.

A month needs an inventory from before its start, and the writes since. A restore may undo that inventory, so each
stretch of the month between restores has its own. Later records matter only if there is no earlier inventory.

So if the record of a key's creation, rotation or deletion is lost, the next month's bill is right again.
"""

import heapq
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime
from itertools import groupby
from operator import attrgetter, itemgetter
from typing import Final, NamedTuple

import apsw

from keycluster.cluster.schema.iam.services import is_managed
from keycluster.node.kms.audit.record import INVENTORY
from keycluster.trail.reading.closures import closing_since, is_closing_after
from keycluster.trail.reading.events import Event
from keycluster.trail.reading.files import DATED, TrailFile
from keycluster.trail.reading.inventories import Inventories, Inventory, ListedKey, Position
from keycluster.trail.reading.lifecycles import EVENTS, REPLAY, KeyHistory, Month
from keycluster.trail.reading.restores import Restore, known_after
from keycluster.trail.reading.scratch import ScratchSeenEvents, SortedTable

KEY_EVENTS: Final = EVENTS | {REPLAY, INVENTORY, "CloseAccount", "ResumeAccounts"}
"""The names of the records that `KeyRecords.add` needs."""


class _Listing(NamedTuple):
    """A key's entry in the inventory for the time after a number of restores."""

    restores: int
    key: ListedKey
    position: Position


class _SeenInAnyOrder(ScratchSeenEvents):
    """Forgets no day, because the days before a month are read after it."""

    DAYS = 1 << 20


class KeyRecords:
    """The inventories, lifecycle events and restores of the days that have been read, in any order."""

    def __init__(
        self,
        account: str,
        region: str,
        scratch: apsw.Connection,
        read_inventory: Callable[[Inventory], Iterable[tuple[ListedKey, Position]]],
    ) -> None:
        self.restores: list[Restore] = []
        self._account = account
        self._region = region
        self._scratch = scratch
        self._read_inventory = read_inventory
        self._inventories = Inventories()
        self._closures: list[Event] = []
        self._seen = _SeenInAnyOrder(scratch, f"keys in {region}")
        self._writes = SortedTable(scratch, f"writes in {region}", Event)
        self._listed: tuple[object, Iterable[_Listing]] = None, ()
        """The inventories that were read last, and their entries."""

    def add(self, event: Event, file: TrailFile) -> None:
        """Notes a record, unless it is a duplicate or doesn't affect key-hours."""
        if event.event_name not in KEY_EVENTS or event.error_code or event.chain.repeat_of:
            return
        if is_closing_after(event, self._account) is not None:
            self._closures.append(event)
        if event.event_name == INVENTORY:
            self._inventories.add(event, file)
            return
        # An operator's trail also has ReplayRevocation records for other accounts' keys.
        is_own = f":{self._account}:key/" in event.key or ":key/" not in event.key
        self._seen.turn_to(file)
        if event.key and is_own and self._seen.is_first(event):
            self._writes.add(event, (key_id_of(event.key), 0))

    def add_restore(self, restore: Restore) -> None:
        self.restores = sorted({*self.restores, restore}, key=attrgetter("time"))

    def start(self, month: Month) -> datetime | None:
        """Returns the time of the inventory that makes all earlier records unnecessary, if there is one."""
        nearest = self._nearest(month).values()
        earlier = [one.first.write_time for one in nearest if one is not None and one.last.write_time < month.begin]
        return min(earlier) if len(earlier) == len(nearest) else None

    def restores_for(self, month: Month) -> list[Restore]:
        """Returns the restores that can affect the month's key-hours."""
        start = self.start(month)
        return [one for one in self.restores if one.time < month.end and (start is None or start < one.time)]

    def has_inventories(self, month: Month) -> bool:
        return all(self._nearest(month).values())

    def histories(self, month: Month, used: Iterable[tuple[str, bool]] = ()) -> Iterator[tuple[str, KeyHistory]]:
        """Yields the keys that an inventory, a write or one of the month's calls proves to exist, in order.

        `used` has the sorted ids from those calls, each with whether its alias was an AWS managed key's. That, and the
        format of the id, count only if no record gives the key's `KeyManager`.
        """
        inventories = {count: one for count, one in self._nearest(month).items() if one is not None}
        start = self.start(month)
        closures = self._closures_between(start or DATED, month.end)
        written = ((key_id_of(one.key), one) for one in self._writes if start is None or one.write_time >= start)
        listed = ((one.key.key_id, one) for one in self._listings(inventories))
        facts: Iterable[tuple[str, bool | Event | _Listing]] = heapq.merge(used, written, listed, key=itemgetter(0))
        for key_id, group in groupby(facts, itemgetter(0)):
            events, seems_managed = [], is_managed(key_id)
            listings: dict[int, tuple[ListedKey, Position] | None] = dict.fromkeys(inventories)
            for _, fact in group:
                if isinstance(fact, Event):
                    events.append(fact)
                elif isinstance(fact, _Listing):
                    listings[fact.restores] = fact.key, fact.position
                else:
                    seems_managed |= fact
            history = KeyHistory(events, listings, closures)
            if not seems_managed or history.is_listed or history.has_recorded_manager:
                yield key_id, history

    def _closures_between(self, start: datetime, end: datetime) -> dict[int, datetime]:
        """Returns `KeyHistory.closures`."""
        events = [event for event in self._closures if start <= event.write_time < end]
        known = (known_after(self.restores, count, events) for count in range(len(self.restores) + 1))
        return {count: since for count, some in enumerate(known) if (since := closing_since(some, self._account))}

    def _nearest(self, month: Month) -> dict[int, Inventory | None]:
        """Returns the inventory for each stretch of the month, by the number of restores before that stretch."""
        first = sum(restore.time <= month.begin for restore in self.restores)
        last = sum(restore.time < month.end for restore in self.restores)
        return {count: self._inventories.nearest(month.begin, self.restores, count) for count in range(first, last + 1)}

    def _listings(self, inventories: dict[int, Inventory]) -> Iterable[_Listing]:
        if self._listed[0] != inventories:
            table = SortedTable(self._scratch, f"listed in {self._region}", _Listing)
            for count, inventory in inventories.items():
                for key, position in self._read_inventory(inventory):
                    table.add(_Listing(count, key, position), (key.key_id, 0))
            self._listed = inventories, table
        return self._listed[1]


def key_id_of(key: str) -> str:
    """Returns the id in a key's id or ARN."""
    return key.rpartition("/")[2]
