"""The accuracy of rate limits (docs/internals/decisions/rate-limits.md), with six processes in virtual time."""

import random
from collections import Counter
from contextlib import asynccontextmanager

import pytest
import trio

from keycluster.cluster.consensus.peer_messages import CallCounts
from keycluster.cluster.schema.records import Table, account_row
from keycluster.cluster.schema.region.quotas import AccountRecord
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.errors import ThrottlingException
from keycluster.node.kms.serving.rates import busiest
from keycluster.node.kms.serving.rates.limiter import RateLimiter
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT, ContextOnMemory

ALL = range(6)


class Clock:
    @property
    def read_at(self):
        return int(trio.current_time() * SECOND)

    def now(self):
        return self.read_at


class Processes:
    """Three nodes of two processes. The nodes in `cut` exchange no counts with the others."""

    def __init__(self, nursery):
        self.region, self.cut, self.served, self.refused = ContextOnMemory(), set(), Counter(), Counter()
        self.limiters = [self._limiter(number) for number in ALL]
        self.random, self.reports = random.Random(1), 0
        for limiter in self.limiters:
            nursery.start_soon(limiter.run)

    def _limiter(self, number):
        def reached():
            return [one for one in ALL if (one // 2 in self.cut) == (number // 2 in self.cut)]

        def publish(counts):
            self.reports += 1
            for other in set(reached()) - {number}:
                self.limiters[other].take(str(number // 2), counts)

        view = self.region.state
        return RateLimiter(lambda: view, Clock(), process=number, publish=publish, reach=lambda: len(reached()) / 6)

    def limit(self, rate):
        self.region.put(Table.ACCOUNTS, account_row(ACCOUNT), AccountRecord(calls_per_second=rate))
        for limiter in self.limiters:
            limiter.invalidate([(Table.ACCOUNTS, account_row(ACCOUNT))])

    def call(self, process, owner=ACCOUNT):
        try:
            self.limiters[process].count(owner, "caller")
        except ThrottlingException:
            self.refused[process] += 1
        else:
            self.served[process] += 1

    async def load(self, rate, seconds, processes=ALL):
        """Calls at random times, and returns the rate that was served."""
        end, before = trio.current_time() + seconds, self.served.total()
        while trio.current_time() < end:
            for _ in range(together := max(1, round(rate / 100))):
                self.call(self.random.choice(processes))
            await trio.sleep(self.random.expovariate(rate / together))
        return (self.served.total() - before) / seconds


@asynccontextmanager
async def limited_to(rate):
    async with trio.open_nursery() as nursery:
        processes = Processes(nursery)
        processes.limit(rate)
        yield processes
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("processes", [ALL, [0], [0, 1], [0] * 20 + [3]], ids=["all", "one", "node", "uneven"])
@pytest.mark.parametrize(("limit", "times"), [(1, 10), (10, 10), (100, 10), (100, 1.5), (500, 2)])
async def test_an_excess_is_served_at_the_limit(autojump_clock, limit, times, processes):
    async with limited_to(limit) as region:
        await region.load(times * limit, 10, processes)
        assert await region.load(times * limit, 40, processes) == pytest.approx(limit, rel=0.2 if limit < 10 else 0.1)


@pytest.mark.parametrize("processes", [ALL, [0]], ids=["all", "one"])
async def test_nothing_is_throttled_below_the_limit(autojump_clock, processes):
    async with limited_to(100) as region:
        await region.load(85, 60, processes)
        assert not region.refused


async def test_a_burst_of_two_seconds_passes_and_other_accounts_are_not_limited(autojump_clock):
    async with limited_to(100) as region:
        for _ in range(200):
            region.call(0)
        for _ in range(1_000):
            region.call(0, OTHER_ACCOUNT)
        assert not region.refused
        for _ in range(1_000):
            region.call(0)
        assert region.refused[0] >= 950


async def test_bursts_that_end_before_their_counts_arrive_are_paid_back(autojump_clock):
    async with limited_to(100) as region:
        for _ in range(100):
            for process in [*ALL] * 250:
                region.call(process)
            await trio.sleep(3)
        assert region.served.total() / 300 < 120


async def test_the_limit_is_available_again_soon_after_an_excess(autojump_clock):
    async with limited_to(100) as region:
        await region.load(1_000, 60)
        await region.load(50, 5)
        region.refused.clear()
        await region.load(50, 30)
        assert region.refused.total() < 15


async def test_a_client_that_moves_to_another_node_keeps_its_rate(autojump_clock):
    async with limited_to(100) as region:
        await region.load(1_000, 20, [0])
        await region.load(1_000, 3, [4])
        assert await region.load(1_000, 10, [4]) == pytest.approx(100, rel=0.1)


async def test_nodes_that_exchange_no_counts_use_equal_shares(autojump_clock):
    async with limited_to(90) as region:
        region.cut.add(2)
        await region.load(900, 10)
        region.served.clear()
        assert await region.load(900, 40) == pytest.approx(90, rel=0.1)
        assert (region.served[4] + region.served[5]) / 40 == pytest.approx(30, rel=0.1)


async def test_a_new_limit_holds_at_once_and_forgets_the_debt(autojump_clock):
    async with limited_to(10) as region:
        await region.load(1_000, 5)
        region.limit(2_000)
        region.refused.clear()
        await region.load(1_000, 5)
        assert not region.refused


async def test_idle_processes_send_nothing(autojump_clock):
    async with limited_to(10) as region:
        region.call(0)
        await trio.sleep(60)
        assert region.reports == 1


def test_the_busiest_are_found_among_many_names_in_bounded_memory():
    seen = busiest.Busiest()
    for second in range(400):
        quiet = {f"{second}-{number}": (1, 0) for number in range(500)}
        noisy = {"earlier": (900, 0)} if second < 300 else {"now": (100, 200)}
        seen.add(CallCounts(1, 1_000, quiet | noisy, {}), second)
    first, *others = seen.owners.busiest(400)
    assert (first.name, first.calls_per_second, first.calls, first.throttled) == ("now", 300, 30_000, 20_000)
    assert "earlier" in {one.name for one in others}
    assert sum(len(slot.calls) for slot in seen.owners._slots) < 10_000
    assert not seen.owners.busiest(400 + 300)
