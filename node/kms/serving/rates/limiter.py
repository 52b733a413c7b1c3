"""Counts the uses of each account's keys in one process, and throttles those beyond the account's rate limit.

Each process has its own copy of an account's token bucket, from which it takes its own calls at once, and the other
processes' when their counts arrive. While that bucket is empty, the process serves its share of the limit, in
proportion to its part of the demand.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

import trio
from msgspec import Struct

from keycluster.cluster.consensus.peer_messages import CallCounts
from keycluster.cluster.schema.records import StateReader, Table
from keycluster.cluster.schema.region.quotas import default_rate_limit, load_account, rate_limit_of
from keycluster.cluster.types import MILLISECOND, SECOND, AccountId
from keycluster.cluster.wire.errors import ThrottlingException
from keycluster.node.common.concurrency.quota import THROTTLED_TEXT
from keycluster.node.common.system.suspension import WatchedClock

BURST_S: Final = 2.0
"""An idle account may make this many seconds' calls at once."""
PACED_BURST_S: Final = 0.5
"""The same for a process's share, while the bucket is empty."""
DEBT_S: Final = 20.0
"""An account gets no call while it is this far ahead of its limit. Otherwise it could exceed the limit for ever, with
bursts at all processes that end before their counts arrive."""
DEBT_S_MAX: Final = 25.0
REPORT_S: Final = 1.0
EARLY_REPORT_S: Final = 0.25
"""A process reports this early if it has taken half a second's calls from a bucket, which others may empty too."""
REPORT_VALID_NS: Final = 5 * SECOND // 2
RESERVED_S: Final = 0.1
RESERVED_MAX: Final = 250
METERS_MAX: Final = 50_000
CALLERS_REPORTED: Final = 50


class _Meter(Struct, gc=False):
    limit: int  # Calls a second, or 0 if there is no limit.
    filled_at: int
    tokens: float  # Negative if the account is ahead of its limit.
    paced_at: int = 0
    paced_tokens: float = 0.0
    served: int = 0  # This and `throttled` count since the last report.
    throttled: int = 0
    reserved: int = 0  # Calls whose tokens have been taken in advance, so that they need no arithmetic.


class _Report(NamedTuple):
    counts: CallCounts
    valid_until: int

    def demand(self, owner: str, now: int) -> float:
        """Returns the calls a second for the owner's keys, served or not."""
        calls = self.counts.owners.get(owner) if now < self.valid_until else None
        return 0.0 if calls is None else sum(calls) * 1_000 / self.counts.milliseconds


class RateLimiter:
    """A `StateCache` of the limits, and the actor that reports this process's counts."""

    def __init__(
        self,
        view: Callable[[], StateReader],
        clock: WatchedClock,
        *,
        process: int,
        publish: Callable[[CallCounts], None],
        reach: Callable[[], float],
    ) -> None:
        """`reach` returns the part of the region with which this node can exchange counts, from 0 to 1."""
        self._view = view
        self._clock = clock
        self._process = process
        self._publish = publish
        self._find_reach, self._reach = reach, 1.0
        self._meters: dict[str, _Meter] = {}
        self._active: dict[str, _Meter] = {}  # Those that were used since the last report.
        self._callers: list[str] = []  # One for each call since the last report.
        self._default: int | None = None
        self._own: _Report | None = None
        self._others: dict[tuple[str, int], _Report] = {}
        self._has_calls, self._is_urgent = trio.Event(), trio.Event()

    def count(self, owner: str, principal: str) -> None:
        """Counts a permitted use of one of the owner's keys. Raises ThrottlingException."""
        meter = self._active.get(owner) or self._activate(owner)
        self._callers.append(principal)
        if meter.reserved:
            meter.reserved -= 1
        elif not self._admits(owner, meter):
            meter.throttled += 1
            raise ThrottlingException(f"{THROTTLED_TEXT}: account {owner} is limited to {meter.limit} calls a second")
        meter.served += 1

    def count_both(self, first: str, second: str, principal: str) -> None:
        """Counts one call with two owners' keys. Otherwise retries for one's limit would use up the other's."""
        self.count(first, principal)
        if second != first:
            self._callers.pop()
            try:
                self.count(second, principal)
            except ThrottlingException:
                meter = self._active[first]
                meter.served, meter.reserved = meter.served - 1, meter.reserved + 1
                raise

    def _activate(self, owner: str) -> _Meter:
        if not self._active:
            self._reach = self._find_reach()
            self._has_calls.set()
        if (meter := self._meters.get(owner)) is None:
            if len(self._meters) >= METERS_MAX:
                self._meters = dict(self._active)
            limit = self._limit(owner)
            meter = self._meters[owner] = _Meter(limit, self._clock.read_at, BURST_S * limit)
        self._active[owner] = meter
        return meter

    def _limit(self, owner: str) -> int:
        view = self._view()
        if self._default is None:
            self._default = default_rate_limit(view)
        return rate_limit_of(load_account(view, AccountId(owner)), self._default)

    def _refill(self, meter: _Meter, now: int) -> float:
        """Also takes back the reserve. Returns the rate that the reachable nodes may serve together."""
        rate = meter.limit * self._reach
        tokens = meter.tokens + meter.reserved + (now - meter.filled_at) * rate / SECOND
        meter.tokens, meter.filled_at, meter.reserved = min(tokens, BURST_S * rate), now, 0
        return rate

    def _admits(self, owner: str, meter: _Meter) -> bool:
        if not meter.limit:
            meter.reserved = RESERVED_MAX
            return True
        now = self._clock.read_at  # The check of the lease has just read it.
        rate = self._refill(meter, now)
        if meter.tokens < 1:
            share = self._share(owner, meter, rate, now)
            tokens = meter.paced_tokens + (now - meter.paced_at) * share / SECOND
            meter.paced_tokens, meter.paced_at = min(tokens, max(1.0, PACED_BURST_S * share)), now
            if meter.paced_tokens < 1 or meter.tokens < -DEBT_S * rate:
                return False
            meter.paced_tokens -= 1
        else:
            meter.reserved = min(RESERVED_MAX, int(min(meter.tokens - 1, RESERVED_S * rate)))
            if 2 * meter.served >= rate:
                self._is_urgent.set()
        meter.tokens -= 1 + meter.reserved
        return True

    def _share(self, owner: str, meter: _Meter, rate: float, now: int) -> float:
        """Returns all that the other processes leave, and at least this one's part by demand."""
        others = sum(report.demand(owner, now) for report in self._others.values())
        own = max(meter.served + meter.throttled + 1, 0 if self._own is None else self._own.demand(owner, now))
        return max(rate - others, rate * own / (own + others))

    def take(self, node: str, counts: CallCounts) -> None:
        """Takes another process's counts into account."""
        now = self._clock.now()
        self._others = {source: one for source, one in self._others.items() if now < one.valid_until}
        self._others[node, counts.process] = _Report(counts, now + REPORT_VALID_NS)
        for owner, (served, _) in counts.owners.items():
            if (meter := self._meters.get(owner)) is not None and meter.limit:
                rate = self._refill(meter, now)
                meter.tokens = max(meter.tokens - served, -DEBT_S_MAX * rate)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Reports the counts about once a second. An idle process reports nothing."""
        task_status.started()
        while True:
            await self._has_calls.wait()
            began = self._clock.now()
            await trio.sleep(EARLY_REPORT_S)
            with trio.move_on_after(REPORT_S - EARLY_REPORT_S):
                await self._is_urgent.wait()
            self._report(began)

    def _report(self, began: int) -> None:
        now, owners, callers = self._clock.now(), {}, Counter[str]()
        for owner, meter in self._active.items():
            owners[owner], meter.served, meter.throttled = (meter.served, meter.throttled), 0, 0
        for principal, calls in Counter(self._callers).items():  # A role's sessions count as one caller.
            callers[principal.rpartition("/")[0] if ":assumed-role/" in principal else principal] += calls
        busiest = dict(callers.most_common(CALLERS_REPORTED))
        counts = CallCounts(self._process, max(1, (now - began) // MILLISECOND), owners, busiest)
        self._active, self._callers, self._own = {}, [], _Report(counts, now + REPORT_VALID_NS)
        self._has_calls, self._is_urgent = trio.Event(), trio.Event()
        self._publish(counts)

    def invalidate(self, touched: Iterable[tuple[int, bytes]]) -> None:
        for table, row in touched:
            if table == Table.ACCOUNTS and (owner := row.decode()) in self._meters:
                self._reload(owner)
            elif table == Table.REGION and self._default not in (None, default_rate_limit(self._view())):
                self.clear()

    def _reload(self, owner: str) -> None:
        meter, limit = self._meters[owner], self._limit(owner)
        if limit != meter.limit:  # A debt under the old limit says nothing about the new one.
            meter.limit, meter.tokens, meter.filled_at, meter.reserved = limit, BURST_S * limit, self._clock.read_at, 0

    def clear(self) -> None:
        self._default, self._meters = None, dict(self._active)
        for owner in self._active:
            self._reload(owner)
