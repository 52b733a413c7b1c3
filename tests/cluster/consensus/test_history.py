"""A leader takes a member's report for a loss only if no correct run could have produced it."""

from functools import partial
from types import SimpleNamespace

import pytest

from keycluster.cluster.consensus.history import HistoryCheck, HistoryReport
from keycluster.cluster.raft.membership import Membership
from keycluster.cluster.raft.messages import Entry, EntryKind
from keycluster.cluster.schema.commands import STAMP_BYTES
from keycluster.cluster.schema.region import terms
from keycluster.cluster.schema.region.terms import load_newest_term
from keycluster.cluster.state_machine.apply import apply_entry
from keycluster.cluster.state_machine.voiding import apply_as_decided
from keycluster.cluster.versions import KNOWN
from tests.support.identity_machine import IdentityMachine

TermRecord = partial(terms.TermRecord, time=0)
OWN = {3: TermRecord(3, b"three", 20), 5: TermRecord(5, b"five", 30)}


def check_with(newest, *, term=5, member="b", rollback=None, own_rollback=None):
    core = SimpleNamespace(term=5, last_index=40, membership=Membership(voters=("a", "b")))
    check = HistoryCheck(core, OWN.get, lambda: own_rollback)
    check.reports[member] = HistoryReport(term, newest, rollback)
    return check


@pytest.mark.parametrize("newest", [TermRecord(3, b"three", 15), *OWN.values()])
def test_a_prefix_of_the_leaders_history_is_no_loss(newest):
    check = check_with(newest)
    assert (check.find_loss(30), check.reports) == (None, {})


@pytest.mark.parametrize(
    "newest",
    [TermRecord(3, b"three", 21), TermRecord(4, b"four", 25), TermRecord(5, b"other", 25), TermRecord(5, b"five", 41)],
    ids=["longer term", "unknown term", "reused term", "longer log"],
)
def test_any_other_history_is_one(newest):
    assert f"entry {newest.last_index} of term {newest.term}" in check_with(newest).find_loss(30)


def test_a_report_waits_until_the_leader_has_applied_that_far():
    check = check_with(TermRecord(5, b"five", 35))
    assert check.find_loss(30) is None
    assert check.find_loss(35)


def test_a_deposed_leader_may_lack_entries_of_its_own_term():
    assert check_with(TermRecord(5, b"five", 41), term=6).find_loss(30) is None


def test_a_removed_members_history_does_not_count():
    assert check_with(TermRecord(4, b"four", 25), member="c").find_loss(30) is None


def test_a_recorded_rollback_excuses_only_the_members_that_left_before_it():
    lost = TermRecord(4, b"four", 25)
    assert check_with(lost, own_rollback=(21, 1)).find_loss(30) is None
    assert check_with(lost, own_rollback=(21, 1), rollback=(21, 1)).find_loss(30)


@pytest.mark.parametrize("is_void", [False, True])
def test_a_command_is_in_the_history_whether_or_not_it_is_void(is_void):
    state = IdentityMachine(version=KNOWN.newest).state
    apply_as_decided(apply_entry, {99: is_void}, state, Entry(7, 99, EntryKind.COMMAND, bytes(STAMP_BYTES + 2)))
    newest = load_newest_term(state)
    assert (newest.term, newest.last_index) == (7, 99)
