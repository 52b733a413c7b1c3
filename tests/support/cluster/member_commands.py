"""Issues join tokens and admits members, for tests of the state machine."""

from keycluster.cluster.schema.region.members import AdmitMember, IssueJoinToken, MemberRole, NewMember
from keycluster.cluster.types import NodeId
from tests.support.key_machine import (
    KeyMachine,
    bytes_of,
)

A, B, C, D = (NodeId(f"node-{letter}") for letter in "abcd")


def issue(machine: KeyMachine, az: str, role: MemberRole = MemberRole.VOTER) -> bytes:
    token_id = bytes_of("token id", len(machine.entries), count=16)
    machine.ok(IssueJoinToken(token_id, b"sealed", role, az))
    return token_id


def admit(machine: KeyMachine, new: NewMember) -> None:
    machine.ok(
        AdmitMember(issue(machine, new.az, new.wanted), new, machine.region.version), caller=machine.region_speaks
    )
