"""No account can fill the spool, and its last space is reserved for writes."""

from keycluster.node.audit.spool_capacity import ACCOUNT_PART, ACCOUNT_TEXT, CONTROL_PART, FULL_TEXT, SpoolCapacity

BYTES = 4_000


def test_account_has_a_share() -> None:
    """Other accounts are unaffected, and the account resumes once its records are delivered."""
    room = SpoolCapacity(BYTES)
    room.take("1", "greedy", BYTES // ACCOUNT_PART)
    assert not room.is_tight
    room.take("2", "greedy", 1)
    assert room.is_tight
    assert room.refusal("greedy", is_change=True) == ACCOUNT_TEXT
    assert room.refusal("other", is_change=False) == ""
    room.give_back("1")
    assert not room.is_tight
    assert room.refusal("greedy", is_change=False) == ""


def test_the_last_tenth_is_for_changes() -> None:
    room = SpoolCapacity(BYTES)
    for number in range(10):
        room.take("1", f"{number}", BYTES // 10)
    assert room.total == BYTES > BYTES - BYTES // CONTROL_PART
    assert room.refusal("new", is_change=False) == FULL_TEXT
    assert room.refusal("new", is_change=True) == ""
    room.take("1", "one more", 1)
    assert room.refusal("new", is_change=True) == FULL_TEXT
    room.give_back("1")
    assert (room.total, room.is_tight) == (0, False)


def test_trouble_stops_everybody() -> None:
    room = SpoolCapacity(BYTES)
    room.report("the disk burns")
    assert room.is_tight
    assert room.refusal("any", is_change=True) == "the disk burns"
    room.report("")
    assert not room.is_tight


def test_another_process_refuses_as_the_member_s_does() -> None:
    first, other = SpoolCapacity(BYTES), SpoolCapacity(BYTES)

    def exchange() -> None:
        for segment, sizes in other.hand_over().items():
            for account, size in sizes.items():
                first.take(segment, account, size)
        other.be_told(first.sums())

    def refusals(room: SpoolCapacity) -> list[str]:
        return [room.refusal(account, is_change=False) if room.is_tight else "" for account in ("greedy", "new")]

    first.take("1", "greedy", BYTES // ACCOUNT_PART)
    other.take("2", "greedy", 1)
    for _ in range(2):  # What it was told doesn't come back.
        exchange()
        assert first.total == BYTES // ACCOUNT_PART + 1
        assert refusals(first) == refusals(other) == [ACCOUNT_TEXT, ""]
    for number in range(7):
        other.take("3", f"{number}", BYTES // 10)
    exchange()
    assert refusals(first) == refusals(other) == [FULL_TEXT, FULL_TEXT]
    first.give_back("2")
    first.give_back("3")
    exchange()
    assert refusals(first) == refusals(other) == ["", ""]
