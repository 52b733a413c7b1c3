"""Shares worker threads between accounts for computations that would block the event loop
(`node/kms/serving/framework/slow.py`).

Each class of job duration (`Cost`) has as many threads as the machine has cores (2 to 16). One account may use all but
one, so another account's work starts immediately and a core is left for the event loop. Several busy accounts take
turns.

If an account has work in several of the node's processes, its threads are divided among them, with at least one in
each.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from math import inf
from typing import Any, Final

import trio

from keycluster.cluster.environment import Helpers
from keycluster.cluster.wire.errors import ThrottlingException
from keycluster.node.common.concurrency.quota import THROTTLED_TEXT
from keycluster.node.common.concurrency.shared_counters import ALONE, SharedCounters
from keycluster.node.kms.serving.framework.slow import Cost, NotComputedYet

THREADS_MIN: Final = 2
THREADS_MAX: Final = 16
LINE_MAX: Final = {
    Cost.MILLISECONDS: 512,
    Cost.SECONDS: 8,
    Cost.AUDIT_TRAIL: 8,
    Cost.HSM_HEALTH: 4,
    Cost.POLICIES: 512,
    Cost.ANALYSIS: 32,
    Cost.OWN_PERMISSIONS: 8,
}
"""Maximum queue length per account and thread. With RSA-4096 this is about five seconds: work that waited longer would
finish after its caller has given up."""
HOLDING_THE_GIL: Final = (Cost.POLICIES, Cost.ANALYSIS, Cost.OWN_PERMISSIONS)
"""These jobs slow down the event loop while they run. So they share one thread, which rests half of the time."""
REST_SECONDS_MAX: Final = 0.1


@dataclass(slots=True)
class _Queue:
    """One account's queue of jobs of one `Cost`."""

    threads: trio.CapacityLimiter
    length: int = 0


class SlowWorkPool:
    """Runs slow work in worker threads, with a bounded queue and a share of the threads for each account."""

    def __init__(self, helpers: Helpers, tally: SharedCounters = ALONE) -> None:
        self._tally = tally
        threads = min(max(helpers.cores, THREADS_MIN), THREADS_MAX)
        self._helpers = helpers
        self._share = threads - 1
        self._threads = {cost: trio.Semaphore(threads) for cost in Cost}
        self._threads |= dict.fromkeys(HOLDING_THE_GIL, trio.Semaphore(1))
        self._rests_until = -inf
        self._lines: dict[str, _Queue] = {}

    async def run(self, account: str, needed: NotComputedYet) -> Any:
        """Runs the work and returns its result. Raises ThrottlingException if the account's queue is full."""
        async with self._turn(account, needed.cost), self._threads[needed.cost]:
            if needed.cost not in HOLDING_THE_GIL:
                return await needed.work(self._helpers)
            await trio.sleep_until(self._rests_until)
            start = trio.current_time()
            try:
                return await needed.work(self._helpers)
            finally:
                end = trio.current_time()
                self._rests_until = end + min(end - start, REST_SECONDS_MAX)

    @asynccontextmanager
    async def _turn(self, account: str, cost: Cost) -> AsyncIterator[None]:
        holder = f"{account} {cost.name}"
        line = self._lines.get(holder) or _Queue(trio.CapacityLimiter(self._share))
        if line.length + self._tally.elsewhere(holder) >= LINE_MAX[cost] * self._share:
            raise ThrottlingException(THROTTLED_TEXT)
        self._lines[holder] = line
        self._count(holder, line, 1)
        try:
            async with line.threads:
                yield
        finally:
            self._count(holder, line, -1)

    def _count(self, holder: str, line: _Queue, more: int) -> None:
        line.length += more
        self._tally.add(holder, more)
        if line.length:
            everywhere = line.length + self._tally.elsewhere(holder)
            line.threads.total_tokens = max(1, self._share * line.length // everywhere)
        else:
            del self._lines[holder]
