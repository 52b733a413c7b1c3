"""The region knows which members left without draining their audit spools."""

from keycluster.cluster import features
from keycluster.cluster.raft.messages import EntryKind, Membership, encode_version
from keycluster.cluster.schema.audit.spools import (
    ForgetIncident,
    IncidentKind,
    ReportSpool,
    RequestDrain,
    SpoolRecord,
    drained_nodes,
    load_spool,
    oldest_incident,
)
from keycluster.cluster.schema.region.members import BeginRemoveMember, RecoverRegion
from tests.support.cluster.member_commands import A, B, admit
from tests.support.key_machine import KeyMachine, new_member


def with_second_node(version: int = features.AUDIT_DRAINS.since, *, has_joined: bool = True) -> KeyMachine:
    machine = KeyMachine()
    admit(machine, new_member("node-b", "az-2"))
    machine.apply_payload(encode_version(version), EntryKind.VERSION)
    if has_joined:
        machine.membership(Membership(voters=(A,), learners=(B,)))
    return machine


def remove(machine: KeyMachine) -> KeyMachine:
    machine.ok(BeginRemoveMember(B))
    machine.membership(Membership(voters=(A,)))
    return machine


def test_undrained_node_leaves_a_gap_that_it_cannot_take_back() -> None:
    machine = remove(with_second_node())
    incident = oldest_incident(machine.state)
    assert (incident.kind, incident.node) == (IncidentKind.GAP, B)
    assert machine.code(ReportSpool(B, True), caller=machine.region_speaks) == "NotFoundException"
    machine.ok(ForgetIncident(incident), caller=machine.region_speaks)
    assert oldest_incident(machine.state) is None


def test_going_on_without_a_node_leaves_a_gap() -> None:
    machine = with_second_node()
    machine.ok(RecoverRegion(A), caller=machine.region_speaks)
    assert oldest_incident(machine.state).node == B


def test_no_gap_for_a_drained_node_nor_one_that_never_joined_nor_in_version_2() -> None:
    drained = with_second_node()
    drained.ok(ReportSpool(B, True), caller=drained.region_speaks)
    for machine in (drained, with_second_node(has_joined=False), with_second_node(2)):
        assert oldest_incident(remove(machine).state) is None
    assert list(drained_nodes(drained.state)) == [B]


def test_only_the_region_asks_to_drain_and_only_a_node_that_leaves() -> None:
    machine = with_second_node()
    assert machine.code(RequestDrain(B), caller=machine.region_speaks) == "ConflictException"
    machine.ok(BeginRemoveMember(B))
    assert machine.code(RequestDrain(B)) == machine.code(ReportSpool(B, True)) == "AccessDeniedException"
    for must_drain in (True, False):
        machine.ok(RequestDrain(B, must_drain), caller=machine.region_speaks)
        assert load_spool(machine.state, B) == SpoolRecord(must_drain=must_drain)
