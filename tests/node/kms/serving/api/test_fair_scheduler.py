"""Handlers share the event loop with heartbeats, and accounts share it with each other."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from functools import partial

import pytest
import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st

from keycluster.node.kms.serving.api.fair_scheduler import FairScheduler
from tests.support.node.kms.serving.api.turn_meter import TurnMeter

TURN, WORK = 0.002, 0.0015


class Bench:
    """A scheduler, and the order in which work was done."""

    def __init__(self) -> None:
        self.meter = TurnMeter()
        self.scheduler = FairScheduler(turn_seconds=TURN, now=self.meter.now)
        self.done: list[str] = []

    def work(self, name: str, seconds: float = WORK) -> str:
        self.meter.spend(seconds)
        self.done.append(name)
        return name

    async def ask(self, account: str, name: str, seconds: float = WORK) -> None:
        assert await self.scheduler.run(account, partial(self.work, name, seconds)) == name


@pytest.fixture
async def bench() -> AsyncIterator[Bench]:
    made = Bench()
    with made.meter.running():
        yield made
    assert made.scheduler.waiting == 0


async def test_work_with_time_left_is_done_at_once(bench: Bench) -> None:
    """Usually a request doesn't wait for another turn of the event loop."""
    began = len(bench.meter.by_turn)
    for _ in range(2):
        await bench.ask("a", "x")
    assert len(bench.meter.by_turn) == began


async def test_work_that_others_wait_behind_cannot_claim_the_loop(bench: Bench) -> None:
    def claim() -> None:
        bench.meter.spend(WORK)
        claims.append((bench.scheduler.waiting > 0, bench.scheduler.claim_idle_loop()))
        assert not bench.scheduler.claim_idle_loop()

    claims: list[tuple[bool, bool]] = []
    async with trio.open_nursery() as nursery:
        for _ in range(10):
            nursery.start_soon(bench.scheduler.run, "a", claim)
    assert set(claims) == {(False, True), (True, False)}


async def test_work_that_is_ready_at_once_is_spread_over_turns(bench: Bench) -> None:
    """Each turn of the event loop does only the work that began within the turn's time."""
    async with trio.open_nursery() as nursery:
        for number in range(100):
            nursery.start_soon(bench.ask, f"{number % 3}", f"{number}")
    assert len(bench.done) == 100
    assert bench.meter.longest <= TURN + WORK


@pytest.mark.slow
async def test_quick_work_shares_turns(bench: Bench) -> None:
    """A turn isn't spent on one small piece."""
    began = len(bench.meter.by_turn)
    async with trio.open_nursery() as nursery:
        for number in range(1_000):
            nursery.start_soon(bench.ask, "a", f"{number}", TURN / 100)
    assert len(bench.meter.by_turn) - began < 30


async def test_connections_that_fit_into_each_turn_never_wait(bench: Bench) -> None:
    """Their time doesn't add up over turns."""
    async with trio.open_nursery() as one, trio.open_nursery() as other:
        for turn in range(1, 20):
            for connection in (one, other):
                bench.scheduler.run_soon("a", partial(bench.work, "x", TURN / 3), connection)
            assert len(bench.done) == 2 * turn
            await trio.lowlevel.checkpoint()


@pytest.mark.slow
@given(st.lists(st.lists(st.integers(0, 11), unique=True), max_size=12))
def test_connections_that_come_again_hold_up_a_turn_twice_as_long_at_most(turns: list[list[int]]) -> None:
    async def bring_work() -> None:
        bench, busy = Bench(), set()

        def work(number: int) -> None:
            bench.work(f"{number}", TURN / 3)
            busy.remove(number)

        with bench.meter.running():
            async with AsyncExitStack() as stack:
                connections = [await stack.enter_async_context(trio.open_nursery()) for _ in range(12)]
                for ready in turns:
                    for number in [number for number in ready if number not in busy]:
                        busy.add(number)
                        bench.scheduler.run_soon("a", partial(work, number), connections[number])
                    await trio.lowlevel.checkpoint()
                await trio.testing.wait_all_tasks_blocked()
        assert not busy
        assert bench.meter.longest <= 2 * (TURN + TURN / 3)

    trio.run(bring_work)


async def test_account_that_asks_for_much_waits_for_itself(bench: Bench) -> None:
    """Another one's work is done after one piece of each who waits."""
    async with trio.open_nursery() as nursery:
        await _fill_the_turn(bench)
        for number in range(50):
            nursery.start_soon(bench.ask, "greedy", f"greedy {number}")
        await trio.lowlevel.checkpoint()
        bench.done.clear()
        nursery.start_soon(bench.ask, "modest", "modest")
    assert "modest" in bench.done[:5]


async def test_one_account_s_work_is_done_in_order(bench: Bench) -> None:
    async with trio.open_nursery() as nursery:
        await _fill_the_turn(bench)
        for number in range(20):
            nursery.start_soon(bench.ask, "a", f"{number}")
            await trio.lowlevel.checkpoint()  # trio starts tasks of one turn in any order.
    assert sorted(bench.done[2:], key=int) == bench.done[2:]


async def test_who_is_cancelled_in_line_leaves(bench: Bench) -> None:
    """The work of a cancelled caller is never done, and delays no other."""
    async with trio.open_nursery() as nursery:
        await _fill_the_turn(bench)
        scopes = [trio.CancelScope() for _ in range(30)]
        for number, scope in enumerate(scopes):
            nursery.start_soon(_ask_within, scope, bench, f"{number}")
        for _ in range(2):
            await trio.lowlevel.checkpoint()
        assert bench.scheduler.waiting > 3
        for scope in scopes:
            scope.cancel()
        await trio.testing.wait_all_tasks_blocked()
        assert bench.scheduler.waiting == 0
        await bench.ask("a", "after")
    assert len(bench.done) < 20
    assert bench.done[-1] == "after"


async def test_work_that_fails_fails_for_its_asker_alone(bench: Bench) -> None:
    """Covers work that runs immediately, queued work, and work whose caller is driving the queue."""

    def fail() -> None:
        bench.meter.spend(WORK)
        raise ValueError("mine")

    async def ask_in_vain() -> None:
        with pytest.raises(ValueError, match="mine"):
            await bench.scheduler.run("a", fail)

    async with trio.open_nursery() as nursery:
        for number in range(20):
            nursery.start_soon(ask_in_vain)
            nursery.start_soon(bench.ask, "a", f"{number}")
    assert sorted(map(int, bench.done)) == list(range(20))


Asker = tuple[str, float, int, bool, bool]


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(st.sampled_from("abc"), st.floats(0, 0.004), st.integers(0, 3), st.booleans(), st.booleans()),
        max_size=60,
    )
)
def test_all_work_is_done_once_whoever_leaves(askers: list[Asker]) -> None:
    """With any callers at any time, whether they wait or not: the work of each caller that stays is done once, and no
    turn takes longer than allowed."""
    trio.run(_walk, askers)


async def _walk(askers: list[Asker]) -> None:
    bench = Bench()
    scopes = [trio.CancelScope() for _ in askers]
    with bench.meter.running():
        async with trio.open_nursery() as nursery:
            for number, (account, seconds, pauses, waits, leaves) in enumerate(askers):
                ask = _ask_within if waits else _ask_without_waiting
                nursery.start_soon(ask, scopes[number], bench, f"{number}", account, seconds)
                for _ in range(pauses):
                    await trio.lowlevel.checkpoint()
                if leaves:
                    scopes[number].cancel()
    stayed = {f"{number}" for number, (*_, leaves) in enumerate(askers) if not leaves}
    assert stayed <= set(bench.done)
    assert len(bench.done) == len(set(bench.done))
    assert bench.meter.longest <= TURN + 0.004
    assert bench.scheduler.waiting == 0
    began = len(bench.meter.by_turn)
    await bench.scheduler.run("a", lambda: None)
    await bench.scheduler.run("a", lambda: None)
    assert len(bench.meter.by_turn) == began  # Nobody is left driving.


async def _fill_the_turn(bench: Bench) -> None:
    for number in (-2, -1):
        await bench.ask("before", f"{number}")


async def _ask_within(
    scope: trio.CancelScope, bench: Bench, name: str, account: str = "a", seconds: float = WORK
) -> None:
    with scope:
        await bench.ask(account, name, seconds)


async def _ask_without_waiting(scope: trio.CancelScope, bench: Bench, name: str, account: str, seconds: float) -> None:
    """Submits work the way a connection does."""
    done = trio.Event()

    def work() -> None:
        bench.work(name, seconds)
        done.set()

    with scope:
        async with trio.open_nursery() as nursery:
            try:
                bench.scheduler.run_soon(account, work, nursery)
                await done.wait()
            finally:
                bench.scheduler.withdraw(account, nursery)
