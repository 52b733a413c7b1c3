"""SetVoters changes the intended roles of all members, or of none."""

import pytest

from keycluster.cluster.consensus.membership import wanted_voters
from keycluster.cluster.raft.messages import EntryKind, Membership, encode_version
from keycluster.cluster.schema.commands import check_version
from keycluster.cluster.schema.region.members import BeginRemoveMember, MemberRole, SetVoters, load_members
from keycluster.cluster.wire.errors import UnsupportedOperationException
from tests.support.cluster.member_commands import A, admit
from tests.support.key_machine import KeyMachine, new_member


def test_only_active_and_well_placed_members_become_the_voters() -> None:
    machine, learners = KeyMachine(), ("b1", "b2", "b3", "c1", "leaving")
    for name in (*learners, "joining"):
        admit(machine, new_member(name, name[0], MemberRole.LEARNER))
    machine.membership(Membership(voters=(A,), learners=learners))
    for version in (2, 3, 4, 5):
        machine.apply_payload(encode_version(version), EntryKind.VERSION)
    machine.ok(BeginRemoveMember("leaving"))
    assert machine.code(SetVoters(())) == "ValidationException"
    assert machine.code(SetVoters(("b1", "unknown"))) == "NotFoundException"
    for nodes in (("b1", "joining"), ("b1", "leaving"), (A, "b1", "b2", "b3", "c1")):
        assert machine.code(SetVoters(nodes)) == "ConflictException"
    assert wanted_voters(load_members(machine.state)).keys() == {A}
    machine.ok(SetVoters(("b1",)))
    assert wanted_voters(load_members(machine.state)).keys() == {"b1"}
    assert machine.code(BeginRemoveMember("b1")) == "ConflictException"


def test_a_region_that_may_still_roll_back_does_not_know_the_command() -> None:
    with pytest.raises(UnsupportedOperationException):
        check_version(SetVoters((A,)), 4)
