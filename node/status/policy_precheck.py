"""Lists the policies that exceed this release's budget while the region still has an older version, for `status`.

An upgraded node's reads use the new budget immediately, but the replicated review (`policy_review.py`) can't begin
before every node is upgraded, when it is too late to roll back. So until then each upgraded node scans its own state
with the same checks, and keeps the findings in memory.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

import trio

from keycluster.cluster import features
from keycluster.cluster.environment import Helpers
from keycluster.cluster.policies.budget import IN_THREAD
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.records import RegionRecord, load_region
from keycluster.cluster.state_machine.policy_checks import (
    BATCH_STEPS,
    REVIEWED_TABLES,
    PolicyChecker,
    PolicyFindingRecord,
)
from keycluster.cluster.state_machine.policy_review import ScannedRow, is_reviewed, scan_table
from keycluster.node.operations.handlers.region.policy_warnings import NAMED_MAX, finding_warnings

PAUSE_SECONDS: Final = 30.0
"""The time between two scans."""
REST_FACTOR: Final = 9
"""A scan rests this many times as long as it works, because its thread holds the GIL."""
REST_SECONDS_MAX: Final = 1.0
BATCH_ROWS: Final = 64
BATCH_BYTES: Final = 256 << 10


class PolicyPrecheck:
    """Scans the stored policies again and again, until the region's version has the replicated review."""

    def __init__(self, view: Callable[[], StateReader], helpers: Helpers) -> None:
        self._view, self._helpers = view, helpers
        self._findings: list[PolicyFindingRecord] = []
        self._is_partial = False

    def warnings(self) -> tuple[str, ...]:
        if is_reviewed(self._view()):
            return ()
        return finding_warnings(self._findings, is_partial=self._is_partial)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        is_first = True
        while (region := load_region(self._view())) is None or region.version < features.POLICY_REVIEW.since:
            if region is not None:
                self._is_partial = is_first
                self._findings = await self._scan(region)
                self._is_partial = is_first = False
            await trio.sleep(PAUSE_SECONDS)

    async def _scan(self, region: RegionRecord) -> list[PolicyFindingRecord]:
        found: list[PolicyFindingRecord] = []
        for table in REVIEWED_TABLES:
            after: bytes | None = None
            while len(found) <= NAMED_MAX and not is_reviewed(self._view()):
                start = trio.current_time()
                if not (rows := _load(self._view(), table, after)):
                    break
                findings, after = await self._helpers.compute(partial(_check, region, rows))
                found += findings
                await trio.sleep(min(REST_FACTOR * (trio.current_time() - start), REST_SECONDS_MAX))
        return found


def _load(state: StateReader, table: int, after: bytes | None) -> list[ScannedRow]:
    loaded, size = [], 0
    for scanned in scan_table(state, table, after=after):
        loaded.append(scanned)
        shared = () if scanned.principal is None else scanned.principal[1].shared
        size += len(scanned.row) + sum(len(record.document) for record in shared)
        if size >= BATCH_BYTES or len(loaded) == BATCH_ROWS:
            break
    return loaded


def _check(region: RegionRecord, rows: list[ScannedRow]) -> tuple[list[PolicyFindingRecord], bytes]:
    """Checks the first rows, at least one. Returns their findings and the last one's key."""
    checker = PolicyChecker(region, IN_THREAD)
    found: list[PolicyFindingRecord] = []
    for scanned in rows:
        found += [finding for _, finding in scanned.findings(checker) if finding is not None]
        if checker.steps >= BATCH_STEPS:
            break
    return list(dict.fromkeys(found)), scanned.key
