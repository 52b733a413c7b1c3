"""Commands and reads that wait for other nodes to catch up: when they are released or must be retried."""

import pytest

from keycluster.cluster.consensus.pending import PendingProposals, PendingReads
from keycluster.cluster.consensus.replica import Replica
from keycluster.cluster.types import Instant, LogIndex, Term

NOW = Instant(7)
T1, T2 = Term(1), Term(2)


class SettledTo(Replica):
    """A leader whose followers have applied everything up to `index` at `NOW`."""

    def __init__(self, index: int) -> None:
        self.index = index

    def acknowledges(self, index: LogIndex, now: Instant) -> bool:
        return now == NOW and index <= self.index


@pytest.fixture
def pending() -> PendingProposals[str, bool]:
    """Three commands, at 5 to 7."""
    made = PendingProposals[str, bool]()
    for index, waiter in enumerate("abc", start=5):
        made.proposed(LogIndex(index), T1, waiter)
    return made


def apply(pending: PendingProposals[str, bool], *indexes: int, term: Term = T1) -> list[str | None]:
    return [pending.applied(LogIndex(index), term, True) for index in indexes]


def test_outcome_waits_until_every_node_that_may_serve_has_it(pending: PendingProposals[str, bool]) -> None:
    """L5: to be applied here isn't enough. Each outcome is released once."""
    assert apply(pending, 5, 6) == [None, None]
    assert pending.release(SettledTo(4), NOW) == []
    assert pending.release(SettledTo(5), NOW) == [(5, "a", True)]
    assert pending.release(SettledTo(6), NOW) == [(6, "b", True)]
    assert pending.release(SettledTo(6), NOW) == []
    assert list(pending.by_index) == [7]


def test_command_that_is_not_applied_is_not_acknowledged(pending: PendingProposals[str, bool]) -> None:
    """Nobody knows its outcome, whatever the replica says of its index; nor does a later one overtake it."""
    assert pending.release(SettledTo(9), NOW) == []
    apply(pending, 6)
    assert pending.release(SettledTo(9), NOW) == []
    apply(pending, 5)
    assert pending.release(SettledTo(9), NOW) == [(5, "a", True), (6, "b", True)]


def test_refusal_is_an_outcome(pending: PendingProposals[str, bool]) -> None:
    """It says something about the state, so it waits as a success does."""
    assert pending.applied(LogIndex(5), T1, False) is None
    assert pending.release(SettledTo(5), NOW) == [(5, "a", False)]


def test_entry_of_another_term_is_no_outcome(pending: PendingProposals[str, bool]) -> None:
    """The command must be tried again; those behind it don't wait for it."""
    assert apply(pending, 5, term=T2) == ["a"]
    assert apply(pending, 5, 6) == [None, None]
    assert pending.release(SettledTo(6), NOW) == [(6, "b", True)]


def test_entry_without_an_outcome_must_be_tried_again(pending: PendingProposals[str, bool]) -> None:
    """It is treated as if another command had replaced it."""
    assert pending.applied(LogIndex(5), T1, None) == "a"
    assert list(pending.by_index) == [6, 7]


def test_entries_of_others_concern_nobody(pending: PendingProposals[str, bool]) -> None:
    """Entries from before this leadership, and those that the leader itself appends."""
    assert apply(pending, 4, 8) == [None, None]
    assert pending.release(SettledTo(9), NOW) == []


def test_lost_leadership_returns_all_that_wait(pending: PendingProposals[str, bool]) -> None:
    """They are returned in log order, applied or not. Later entries at their indexes belong to other commands."""
    apply(pending, 5)
    assert pending.leadership_lost() == ["a", "b", "c"]
    assert apply(pending, 5, 6) == [None, None]
    assert pending.release(SettledTo(9), NOW) == []
    assert pending.leadership_lost() == []


def test_reads_wait_until_what_they_saw_is_settled() -> None:
    """L10. Reads of one index share a waiter; later ones of the same index get a new one."""
    reads = PendingReads[list[str]](list)
    for index, read in ((5, "a"), (6, "b"), (5, "c"), (7, "d")):
        reads.waiter_at(LogIndex(index)).append(read)
    assert list(reads.by_index) == [5, 6, 7]
    assert reads.release(LogIndex(4)) == []
    assert reads.release(LogIndex(6)) == [["a", "c"], ["b"]]
    assert reads.release(LogIndex(6)) == []
    assert reads.waiter_at(LogIndex(5)) == []
    assert list(reads.by_index) == [7, 5]
