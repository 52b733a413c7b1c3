"""Tracks multi-Region key problems, such as regions that disagree about a key's replicas, for `status` and metrics.

A key's problems depend on the links between regions as well as on the key, so the replicated state has no index of
problems. Instead, each node scans all keys at start-up and whenever a link changes. Between scans, the node rechecks
only the keys that were modified.
"""

from collections.abc import Iterable
from heapq import nsmallest
from itertools import islice
from typing import Final, override

from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.multi_region.records import ROW_PREFIX
from keycluster.cluster.schema.records import StateReader, Table, load
from keycluster.node.common.concurrency.pacing import pause_scan, scan_page
from keycluster.node.common.concurrency.row_monitor import RowMonitor
from keycluster.node.kms.upkeep.multi_region.problems import Cause, Problem, problems_of

PAGE_KEYS: Final = 32
PAUSE_S: Final = 0.02
"""The shortest pause between two pages of a scan over all multi-Region keys."""
NAMED_KEYS_MAX: Final = 3

_KEYS: Final = int(Table.KEYS)
_KEY_UPDATES: Final = int(Table.KEY_UPDATES)
_LINKS: Final = int(Table.LINKS)


class ProblemMonitor(RowMonitor[bytes]):
    """Keeps track of the multi-Region keys that need an operator's or owner's action. `run` keeps it up to date."""

    def __init__(self, view: StateReader, region: str) -> None:
        super().__init__()
        self._view = view
        self._region = region
        self._keys: dict[Problem, set[bytes]] = {}

    def invalidate(self, touched: Iterable[tuple[int, bytes]]) -> None:
        for table, row in touched:
            if table == _KEY_UPDATES or (table == _KEYS and row.startswith(ROW_PREFIX)):
                self._note_written([row.rpartition(b"\0")[2]])
            elif table == _LINKS:
                self.clear()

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

    @override
    async def _scan(self) -> None:
        await self._recheck({row for rows in self._keys.values() for row in rows})  # Some may have been deleted.
        after: bytes | None = None
        while page := self._view.scan(Table.KEYS, prefix=ROW_PREFIX, after=after, limit=PAGE_KEYS):
            await self._recheck(row for row, _ in page)
            after = page[-1][0]

    @override
    async def _recheck(self, rows: Iterable[bytes]) -> None:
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
