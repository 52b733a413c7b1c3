"""Wakes an actor when rows change in the tables that it watches."""

from collections.abc import Iterable
from operator import itemgetter
from typing import Final

import trio

from keycluster.cluster.schema.records import Table

_table_of: Final = itemgetter(0)


class TableWatcher:
    """Signals changes to the given tables. Subscribe it as a `StateCache`.

    If a change arrives while the actor is busy, its next `wait` returns immediately.
    """

    def __init__(self, *tables: Table) -> None:
        self._tables = frozenset(tables)
        self._rung = trio.Event()

    async def wait(self, seconds_max: float) -> None:
        with trio.move_on_after(seconds_max):
            await self._rung.wait()
        self._rung = trio.Event()

    def invalidate(self, touched: Iterable[tuple[int, bytes]]) -> None:
        if not self._tables.isdisjoint(map(_table_of, touched)):
            self._rung.set()

    def clear(self) -> None:
        self.ring()

    def ring(self) -> None:
        self._rung.set()
