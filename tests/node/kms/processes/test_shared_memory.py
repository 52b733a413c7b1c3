"""Limits apply across all processes of a node, and a dead process's share is released."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keycluster.cluster.wire.errors import ThrottlingException
from keycluster.node.common.concurrency.quota import AccountQuota
from keycluster.node.kms.processes.shared_memory import SharedMemory

PROCESSES = (1, 2, 3)


def new_board() -> SharedMemory:
    return SharedMemory(memoryview(bytearray(SharedMemory.size(len(PROCESSES)))))


def enters(quota: AccountQuota, account: str, amount: int, operator: str) -> str | None:
    try:
        return quota.enter(account, amount, operator=operator)
    except ThrottlingException:
        return None


STEPS = st.tuples(st.sampled_from(PROCESSES), st.sampled_from("abcde"), st.integers(0, 12), st.sampled_from(["", "K"]))


@given(st.integers(1, 200), st.lists(STEPS, max_size=60))
def test_several_processes_admit_what_one_would(limit: int, steps: list[tuple[int, str, int, str]]) -> None:
    """An amount of 0 stands for leaving."""
    board, alone = new_board(), AccountQuota(limit)
    quotas = {number: AccountQuota(limit, board.tally(number).of("connections")) for number in PROCESSES}
    inside = []
    for number, account, amount, operator in steps:
        if amount:
            holder = enters(quotas[number], account, amount, operator)
            assert holder == enters(alone, account, amount, operator)
            inside += [(number, holder, amount)] if holder else []
        elif inside:
            place, *held = inside.pop(0)
            quotas[place].leave(*held)
            alone.leave(*held)
        assert quotas[number].count + quotas[number].elsewhere == alone.count


def test_resources_are_counted_apart_and_a_dead_process_holds_nothing() -> None:
    board = new_board()
    for number in (2, 3):
        AccountQuota(8, board.tally(number).of("connections")).enter("a")
    AccountQuota(8, board.tally(1).of("requests")).enter("a", 2)
    first = AccountQuota(8, board.tally(1).of("connections"))
    with pytest.raises(ThrottlingException):
        first.enter("a")
    board.wipe(2)
    first.enter("a")
    with pytest.raises(ThrottlingException):
        first.enter("a")


def test_with_a_thousand_accounts_hardly_any_is_counted_too_high() -> None:
    board, accounts = new_board(), [f"{number:012}" for number in range(1_000)]
    for account in accounts:
        board.tally(2).add(account, 1)
    counted = Counter(board.tally(1).elsewhere(account) for account in accounts)
    assert min(counted) == 1
    assert counted[1] > 980
