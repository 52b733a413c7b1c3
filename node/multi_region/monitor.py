"""Tracks multi-Region key problems, such as regions that disagree about a key's replicas, for `status` and metrics.

A key's problems depend on the links between regions as well as on the key, so the replicated state has no index of
problems. Instead, each node scans all keys at start-up and whenever a link changes. Between scans, the node rechecks
only the keys that were modified.
"""

from collections.abc import Iterable
from heapq import nsmallest
from itertools import islice
from typing import Final

import trio

from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.multi_region.records import ROW_PREFIX
from keycluster.cluster.schema.records import StateReader, Table, load
from keycluster.node.concurrency.pacing import pause_scan, scan_page
from keycluster.node.multi_region.problems import Cause, Problem, problems_of

PAGE_KEYS: Final = 32
PAUSE_S: Final = 0.02
"""The shortest pause between two pages of a scan over all multi-Region keys."""
DELAY_S: Final = 1.0
"""The time for which writes are collected, because one replication writes a key several times."""
WRITTEN_MAX: Final = 50_000
"""The maximum number of changed keys that wait to be checked. Beyond that, all keys are scanned instead."""
NAMED_KEYS_MAX: Final = 3

_KEYS: Final = int(Table.KEYS)
_KEY_UPDATES: Final = int(Table.KEY_UPDATES)
_LINKS: Final = int(Table.LINKS)


class ProblemMonitor:
    """Keeps track of the multi-Region keys that need an operator's or owner's action. `run` keeps it up to date."""

    def __init__(self, view: StateReader, region: str) -> None:
        self._view = view
        self._region = region
        self._keys: dict[Problem, set[bytes]] = {}
        self._written: set[bytes] = set()
        self._needs_scan = True
        self._woken = trio.Event()

    def invalidate(self, touched: Iterable[tuple[int, bytes]]) -> None:
        for table, row in touched:
            if table == _KEY_UPDATES or (table == _KEYS and row.startswith(ROW_PREFIX)):
                self._written.add(row.rpartition(b"\0")[2])
                self._woken.set()
            elif table == _LINKS:
                self.clear()
        if len(self._written) > WRITTEN_MAX:
            self.clear()

    def clear(self) -> None:
        self._needs_scan, self._written = True, set()
        self._woken.set()

    def counts(self) -> dict[tuple[str, ...], float]:
        """Returns the number of multi-Region keys with problems, grouped by cause and by the other region involved."""
        return {(cause.name.lower(), region): len(rows) for (cause, region), rows in self._keys.items()}

    def warnings(self) -> tuple[str, ...]:
        """Returns a warning for each kind of problem and region, with the first few affected keys and the
        remedy.
        """
        order = list(Cause)
        return tuple(map(self._warning, sorted(self._keys, key=lambda one: (order.index(one.cause), one.region))))

    def _warning(self, problem: Problem) -> str:
        rows = self._keys[problem]
        named = ", ".join(row.decode() for row in nsmallest(NAMED_KEYS_MAX, rows))
        if len(rows) > NAMED_KEYS_MAX:
            listing = f" (`keycluster key related {problem.region} --problems`)" if problem.region else ""
            named += f" and {len(rows) - NAMED_KEYS_MAX:,} more{listing}"
        return f"{named}: {problem.describe(self._region)}"

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        self._needs_scan = True  # An earlier run may have failed halfway.
        task_status.started()
        while True:
            self._woken = trio.Event()
            if self._needs_scan:
                self._needs_scan = False
                await self._scan()
            written, self._written = self._written, set()
            await self._check(written)
            await self._woken.wait()
            await trio.sleep(DELAY_S)

    async def _scan(self) -> None:
        await self._check({row for rows in self._keys.values() for row in rows})  # Some may have been deleted.
        after: bytes | None = None
        while page := self._view.scan(Table.KEYS, prefix=ROW_PREFIX, after=after, limit=PAGE_KEYS):
            await self._check(row for row, _ in page)
            after = page[-1][0]

    async def _check(self, rows: Iterable[bytes]) -> None:
        remaining = iter(sorted(rows))
        while page := list(islice(remaining, PAGE_KEYS)):
            with scan_page():
                self._check_page(page)
            await pause_scan(PAUSE_S)

    def _check_page(self, page: list[bytes]) -> None:
        for affected in self._keys.values():
            affected.difference_update(page)
        for row in page:
            key = load(self._view, Table.KEYS, row, KeyRecord)
            for problem in () if key is None else problems_of(self._view, key):
                self._keys.setdefault(problem, set()).add(row)
        self._keys = {problem: affected for problem, affected in self._keys.items() if affected}
