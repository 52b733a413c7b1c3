"""The per-account queues in front of the log."""

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from trio.testing import MockClock

from keycluster.node.kms.upkeep.consensus.write_queues import (
    BURST_S,
    IDLE_LINES_MAX,
    UNITS_A_SECOND,
    AccountWriteQueues,
)


async def test_a_busy_account_waits_for_itself_alone() -> None:
    """The queue is FIFO: a small command doesn't overtake a large one of the same account."""
    gone: list[str] = []
    lines = AccountWriteQueues[str](gone.append, units_max=4)
    for units, item in ((3, "a1"), (3, "a2"), (1, "a3")):
        lines.enter("a", units, item)
    lines.enter("b", 9, "b1")  # Larger than the bound: it goes alone.
    lines.enter("b", 1, "b2")
    assert gone == ["a1", "b1"]
    lines.leave("a", 3)
    assert gone == ["a1", "b1", "a2", "a3"]
    lines.leave("b", 9)
    assert gone[4:] == ["b2"]


async def test_large_items_keep_a_pace(autojump_clock: MockClock) -> None:
    """Small items and other accounts' items pass immediately. Nothing waits after leadership is lost."""
    gone: list[tuple[str, float]] = []
    leads = True
    lines = AccountWriteQueues[str](lambda item: gone.append((item, trio.current_time())), keeps_pace=lambda: leads)
    begin = trio.current_time()

    def send(account: str, units: int) -> None:
        lines.enter(account, units, account)
        if gone[-1][0] == account:
            lines.leave(account, units)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(lines.run)
        for _ in range(int(BURST_S) + 1):
            send("a", UNITS_A_SECOND + 1)
        assert len(gone) == BURST_S + 1
        lines.enter("a", UNITS_A_SECOND + 1, "late")
        lines.enter("b", 2, "b")
        assert gone[-1] == ("b", begin)
        assert lines.wait_of("a") == 2
        assert lines.wait_of("b") == lines.wait_of("c") == 0
        await trio.sleep(2)
        assert gone[-1] == ("late", begin + 1)
        lines.leave("a", UNITS_A_SECOND + 1)
        lines.enter("a", 2, "last")
        leads = False
        lines.hurry()
        assert gone[-1] == ("last", begin + 2)
        nursery.cancel_scope.cancel()


async def test_idle_accounts_are_forgotten(autojump_clock: MockClock) -> None:
    """An account that just exceeded its rate is kept, or it could keep resetting its limit."""
    lines = AccountWriteQueues[str](lambda _: None)
    for number in range(IDLE_LINES_MAX):
        lines.enter(str(number), 1, "")
        lines.leave(str(number), 1)
    lines.enter("large", UNITS_A_SECOND * 9, "")
    lines.leave("large", UNITS_A_SECOND * 9)
    assert len(lines._lines) == 1
    lines.enter("next", 1, "")
    assert lines.wait_of("large") > 0


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from("ab"), st.integers(1, 9)), max_size=30))
async def test_everything_goes_in_the_end(items: list[tuple[str, int]]) -> None:
    """Each item passes once and in order. Only a single item in flight may exceed the bound."""
    under_way: list[tuple[str, int]] = []
    lines = AccountWriteQueues[tuple[str, int]](under_way.append, units_max=8)
    for account, units in items:
        lines.enter(account, units, (account, units))
    done = []
    while under_way:
        for account in "ab":
            units = [one for of, one in under_way if of == account]
            assert sum(units) <= 8 or len(units) == 1
        done.append(under_way.pop(0))
        lines.leave(*done[-1])
    assert sorted(done) == sorted(items)
