"""The rules for thefts that need a stuck removal, a restore or an older version."""

from itertools import permutations

import pytest

from keycluster.cluster import features
from keycluster.cluster.raft.messages import Membership
from keycluster.cluster.schema.iam.credentials import load_access_key
from keycluster.cluster.schema.iam.standing import still_stands
from keycluster.cluster.schema.region.access_keys import CreateAccessKey, CreateScopedAccessKey
from keycluster.cluster.schema.region.members import BeginRemoveMember, MemberRole, MemberState, load_members
from keycluster.cluster.schema.region.rotation import Renewal, change_rotation
from keycluster.cluster.schema.replay.revocations import Revocation
from keycluster.cluster.schema.thefts.containment import AcceptTheftItems, ContainTheft, DeclareTheft, LockOut
from keycluster.cluster.schema.thefts.records import load_theft
from keycluster.cluster.state_machine.region.members import store_member
from keycluster.cluster.state_machine.thefts.containment import obstacles, review_token
from keycluster.cluster.types import SECOND
from tests.support.context_on_memory import ACCOUNT
from tests.support.identity_machine import IdentityMachine
from tests.support.key_machine import OPERATOR_KEY, caller_of, new_access_key, new_member
from tests.support.replay_steps import OPERATOR, changes, restore, revocation


def with_learner(**options):
    machine = IdentityMachine(**options)
    new = new_member("stolen", "az-2", MemberRole.LEARNER)
    store_member(machine.state, machine.time, new, MemberState.ACTIVE, MemberRole.LEARNER)
    return machine


def use_new_key(machine, access_key_id):
    machine.pass_time(1)
    machine.ok(CreateAccessKey(new_access_key(access_key_id, ACCOUNT, operator=True)))
    machine.caller = caller_of(ACCOUNT, access_key_id)


def test_t3_nothing_counts_as_new_while_the_stolen_node_is_a_member():
    machine = with_learner()
    assert machine.ok(BeginRemoveMember("stolen", stolen=True)) == {"Theft": 1}
    use_new_key(machine, "AKIATOOEARLY00000000")
    assert machine.ok(LockOut()) == {"IsFinal": False}
    assert not load_theft(machine.state).lock_out
    [voter] = (one.node for one in load_members(machine.state) if not one.is_stolen)
    machine.membership(Membership(voters=(voter,)))
    assert machine.code(LockOut()) == "ConflictException"
    use_new_key(machine, "AKIAAFTERWARDS000000")
    assert machine.ok(LockOut()) == {"IsFinal": True}
    assert machine.region.operators == 1
    assert machine.ok(BeginRemoveMember("stolen", stolen=True)) == {}
    assert load_theft(machine.state).lock_out == 2


def test_t10_the_thief_accepts_nothing_before_the_lock_out():
    machine = IdentityMachine()
    machine.ok(DeclareTheft())
    assert machine.code(AcceptTheftItems(("rotation",), ())) == "ConflictException"
    use_new_key(machine, "AKIAAFTERWARDS000000")
    machine.ok(LockOut())
    machine.ok(AcceptTheftItems(("rotation",), ()))


@pytest.mark.parametrize("kinds", list(permutations((Revocation.DECLARE_THEFT, Revocation.LOCK_OUT))))
def test_t9_no_replayed_lock_out_counts_if_a_rollback_has_brought_the_stolen_node_back(kinds):
    machine = IdentityMachine()
    time = machine.time // SECOND
    restore(machine)
    new = new_member("stolen", "az-2", MemberRole.LEARNER)
    store_member(machine.state, machine.region.held_before - 1, new, MemberState.ACTIVE, MemberRole.LEARNER)
    for kind in kinds:
        assert changes(machine, revocation(kind, "", name="stolen" * (kind is Revocation.DECLARE_THEFT), time=time))
    theft = load_theft(machine.state)
    assert not theft.lock_out
    assert "node remove stolen --stolen" in obstacles(machine.state, theft)[0][2]


def locked_out_by_the_thief():
    machine = IdentityMachine()
    machine.ok(DeclareTheft())
    change_rotation(machine.state, generation_due=False, renewal_due=Renewal.NONE)
    use_new_key(machine, "AKIATHIEF00000000000")
    machine.ok(LockOut())
    return machine


def test_t6_a_daily_login_that_the_thief_has_left_confirms_no_review():
    machine = locked_out_by_the_thief()
    machine.ok(CreateScopedAccessKey(new_access_key("AKIADAILY00000000000", ACCOUNT), "daily"))
    contain = ContainTheft(review_token(machine.state, load_theft(machine.state)))
    assert machine.code(contain, caller=caller_of(ACCOUNT, "AKIADAILY00000000000")) == "AccessDeniedException"
    machine.ok(contain)


def test_t10_another_lock_out_voids_what_the_ended_credentials_have_decided():
    machine = locked_out_by_the_thief()
    machine.ok(AcceptTheftItems(("rotation",), ()))
    machine.ok(ContainTheft(review_token(machine.state, load_theft(machine.state))))
    use_new_key(machine, "AKIAOPERATOR20000000")
    machine.ok(LockOut())
    theft = load_theft(machine.state)
    assert (theft.lock_out, theft.accepted, theft.contained_index) == (2, (), 0)


def test_t9_a_restored_regions_node_may_have_the_stolen_nodes_name():
    machine = IdentityMachine()
    time = machine.time // SECOND
    restore(machine)
    [own] = load_members(machine.state)
    assert changes(machine, revocation(Revocation.DECLARE_THEFT, "", name=own.node, time=time))
    assert not any(one.is_stolen for one in load_members(machine.state))


def test_t9_each_replayed_declaration_marks_its_node():
    machine = IdentityMachine()
    time = machine.time // SECOND
    restore(machine)
    new = new_member("stolen", "az-2", MemberRole.LEARNER)
    store_member(machine.state, machine.region.held_before - 1, new, MemberState.ACTIVE, MemberRole.LEARNER)
    steps = [revocation(Revocation.DECLARE_THEFT, "", name=name, time=time) for name in ("", "stolen", "stolen")]
    assert [changes(machine, step) for step in steps] == [True, True, False]


def test_an_older_region_records_no_theft():
    machine = with_learner(version=features.THEFTS.since - 1)
    assert machine.ok(BeginRemoveMember("stolen", stolen=True)) == {}
    assert load_theft(machine.state) is None
    assert machine.code(DeclareTheft()) == "KMSInternalException"


@pytest.mark.parametrize("is_in_backup", [False, True])
@pytest.mark.parametrize("kinds", list(permutations((Revocation.DECLARE_THEFT, Revocation.LOCK_OUT))))
def test_t9_a_replay_repeats_the_declaration_and_the_lock_out_once(is_in_backup, kinds):
    machine = IdentityMachine()
    machine.create_user("app")
    user_key, time = machine.create_access_key("app"), machine.time // SECOND
    if is_in_backup:
        machine.ok(DeclareTheft())
        use_new_key(machine, "AKIAAFTERWARDS000000")
        machine.ok(LockOut())
    restore(machine)
    for kind in kinds:
        assert changes(machine, revocation(kind, time=time)) != is_in_backup
    theft = load_theft(machine.state)
    assert (theft.number, theft.lock_out, theft.contained_index) == (1, 1, 0)
    assert not still_stands(machine.state, user_key)
    assert not load_access_key(machine.state, OPERATOR_KEY).active
    assert still_stands(machine.state, load_access_key(machine.state, OPERATOR))
