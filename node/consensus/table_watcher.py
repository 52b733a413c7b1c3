"""Wakes an actor when rows change that it follows."""

from collections.abc import Iterable

import trio

from keycluster.cluster.schema.records import Table


class TableWatcher:
    """To be subscribed as a `StateCache`. A change that comes while the actor works ends its next wait at once."""

    def __init__(self, *tables: Table) -> None:
        self._tables = frozenset(tables)
        self._rung = trio.Event()

    async def wait(self, seconds_max: float) -> None:
        with trio.move_on_after(seconds_max):
            await self._rung.wait()
        self._rung = trio.Event()

    def invalidate(self, touched: Iterable[tuple[int, bytes]]) -> None:
        if any(table in self._tables for table, _ in touched):
            self._rung.set()

    def clear(self) -> None:
        self.ring()

    def ring(self) -> None:
        self._rung.set()
