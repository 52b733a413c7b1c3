"""The spool follows its disk, no account can fill it, and the control plane stays open (safety rule 1)."""

import tracemalloc

import pytest

from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.types import SECOND
from keycluster.node.kms.audit.control_allowance import BURST, ControlAllowance
from keycluster.node.kms.audit.spool_capacity import ACCOUNT_TEXT, FULL_TEXT, SpoolCapacity
from keycluster.node.kms.audit.spool_limit import WORKING_BYTES, spool_limit

BYTES, SHARE = 4_000, 3_000
GIB = 1 << 30


def test_account_has_a_share() -> None:
    """Other accounts are unaffected, and the account resumes once its records are delivered."""
    room = SpoolCapacity(BYTES)
    room.take("1", "greedy", SHARE)
    assert not room.is_tight
    room.take("2", "greedy", 1)
    assert room.is_tight
    assert (room.refusal("greedy"), room.refusal("other")) == (ACCOUNT_TEXT, "")
    room.give_back("1")
    assert not room.is_tight
    assert room.refusal("greedy") == ""


def test_the_last_tenth_is_for_no_account() -> None:
    room = SpoolCapacity(BYTES)
    for number in range(9):
        room.take("1", f"{number}", BYTES // 10)
    assert room.refusal("new") == ""
    room.take("1", "one more", 1)
    assert room.refusal("new") == FULL_TEXT
    room.give_back("1")
    assert (room.total, room.is_tight, room.largest()) == (0, False, ("", 0))


def test_trouble_stops_everybody() -> None:
    room = SpoolCapacity(BYTES)
    room.report("the disk burns")
    assert room.is_tight
    assert room.refusal("any") == "the disk burns"
    room.report("")
    assert not room.is_tight


def test_another_process_refuses_as_the_member_s_does() -> None:
    first, other = SpoolCapacity(BYTES), SpoolCapacity(reports=True)

    def exchange() -> None:
        for segment, sizes in other.hand_over().items():
            for account, size in sizes.items():
                first.take(segment, account, size)
        other.be_told(first.sums(), first.limit)

    def refusals(room: SpoolCapacity) -> list[str]:
        return [room.refusal(account) if room.is_tight else "" for account in ("greedy", "new")]

    first.take("1", "greedy", SHARE)
    other.take("2", "greedy", 1)
    for _ in range(2):  # What it was told doesn't come back.
        exchange()
        assert first.total == other.total == SHARE + 1
        assert refusals(first) == refusals(other) == [ACCOUNT_TEXT, ""]
    for number in range(7):
        other.take("3", f"{number}", BYTES // 10)
    exchange()
    assert refusals(first) == refusals(other) == [FULL_TEXT, FULL_TEXT]
    first.give_back("2")
    first.give_back("3")
    exchange()
    assert refusals(first) == refusals(other) == ["", ""]


def test_memory_does_not_grow_with_segments_times_accounts() -> None:
    room, accounts = SpoolCapacity(), [f"{number:012}" for number in range(300)]
    tracemalloc.start()
    try:
        for segment in map(str, range(300)):
            for account in accounts:
                room.take(segment, account, 1_000)
        assert tracemalloc.get_traced_memory()[0] < 200_000
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("configured", "free", "spooled", "limit"),
    [
        (None, 99, 0, 50 * GIB),
        (None, 59, 40, 50 * GIB),
        (80 * GIB, 99, 0, 80 * GIB),
        (None, 30, 0, 23 * GIB),  # 1 GiB stays free, and three times the stores.
        (None, 10, 20, 23 * GIB),
        (80 * GIB, 30, 0, 23 * GIB),
        (None, 2, 0, WORKING_BYTES),
        (1_000_000, 2, 0, 1_000_000),
    ],
)
def test_the_limit_is_half_of_the_disk_and_leaves_room_for_the_stores(configured, free, spooled, limit):
    disk = {"capacity": 100 * GIB, "free": free * GIB, "spooled": spooled * GIB, "stores": 2 * GIB}
    assert spool_limit(configured=configured, **disk) == limit


def test_one_account_lasts_a_week_on_three_disks_of_100_gb():
    """The figure of docs/incidents/outages.md, for 200 calls a second of a role's session."""
    room = SpoolCapacity(spool_limit(configured=None, capacity=10**11, free=10**11, spooled=0, stores=GIB))
    room.take("1", "busy", 7 * 86_400 * 200 * 744 // 3)
    assert room.refusal("busy") == ""


def test_a_thief_uses_up_neither_an_administrators_allowance_nor_another_accounts():
    def calls(account, identity, at_s):
        caller = Caller(account, "", "AKIA", 0, "", identity)
        return sum(allowance.take(caller, at_s * SECOND) for _ in range(2_000))

    allowance = ControlAllowance()
    assert (calls("a", "thief", 0), calls("a", "thief", 60)) == (BURST, 6)
    assert calls("a", "administrator", 60) == calls("b", "thief", 60) == BURST
