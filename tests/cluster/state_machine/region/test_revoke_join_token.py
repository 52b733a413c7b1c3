"""A revoked join token admits nobody."""

import pytest

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.commands import check_version
from keycluster.cluster.schema.region.members import AdmitMember, RevokeJoinToken
from keycluster.cluster.wire.errors import UnsupportedOperationException
from tests.support.cluster.member_commands import issue
from tests.support.key_machine import KeyMachine, new_member


def test_only_the_named_unused_token_is_revoked() -> None:
    machine = KeyMachine()
    for version in (2, 3):
        machine.apply_payload(encode_version(version), EntryKind.VERSION)
    revoked, kept = issue(machine, "az-2"), issue(machine, "az-2")
    machine.ok(RevokeJoinToken(revoked))
    assert machine.code(RevokeJoinToken(revoked)) == "NotFoundException"
    node = new_member("node-b", "az-2")
    assert machine.code(AdmitMember(revoked, node, 3), caller=machine.region_speaks) == "AccessDeniedException"
    machine.ok(AdmitMember(kept, node, 3), caller=machine.region_speaks)
    assert machine.code(RevokeJoinToken(kept)) == "ConflictException"


def test_a_region_of_version_2_does_not_know_the_command() -> None:
    with pytest.raises(UnsupportedOperationException):
        check_version(RevokeJoinToken(bytes(16)), 2)
