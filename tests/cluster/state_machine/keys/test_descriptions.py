"""A key that an account creates is customer managed, whatever its id."""

import uuid

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from keycluster.cluster.schema.iam.services import is_managed
from keycluster.cluster.schema.records import ONLY_ROW, Table, store
from keycluster.cluster.state_machine.keys.descriptions import key_metadata
from tests.support.cluster.related_regions import A, B, RelatedRegions, replicate
from tests.support.identity_machine import IdentityMachine

MULTI_REGION = "mrk-" + "8" * 32
SEEDED = str(uuid.UUID("8" * 32))
RETURNED = pytest.mark.parametrize(("version", "returned"), [(3, "AWS"), (4, "CUSTOMER")])


@given(st.binary(min_size=16, max_size=16))
@example(b"\x88" * 16)
def test_no_time_prefix_or_random_bytes_give_the_id_of_a_managed_key(content):
    key_id = uuid.UUID(bytes=content, version=4)
    assert not is_managed(str(key_id))
    assert not is_managed(f"mrk-{key_id.hex}")


@RETURNED
@pytest.mark.parametrize(("key_id", "lineage"), [(MULTI_REGION, b"l" * 16), (SEEDED, b"")])
def test_reads_are_right_in_every_version_and_create_key_from_version_4(key_id, lineage, version, returned):
    machine = IdentityMachine(version=version)
    assert machine.ok(machine.new_create_key(key_id=key_id, lineage=lineage))["KeyMetadata"]["KeyManager"] == returned
    assert key_metadata(machine.key(key_id), machine.region, machine.state).key_manager == "CUSTOMER"


@RETURNED
def test_replicate_key_is_right_from_version_4(version, returned):
    machine = RelatedRegions()[A]
    store(machine.state, Table.REGION, ONLY_ROW, replace(machine.region, version=version))
    machine.create_key(key_id=MULTI_REGION, lineage=b"m" * 16)
    assert machine.ok(replace(replicate(B), key=MULTI_REGION))["ReplicaKeyMetadata"]["KeyManager"] == returned
