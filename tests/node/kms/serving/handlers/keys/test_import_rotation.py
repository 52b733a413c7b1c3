"""Several imported materials in one key: pending material, rotation, expiry of each, upgrade and replay."""

import pytest

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema import limits
from keycluster.cluster.schema.keys.records import KeyState
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.rotation import load_rotation
from keycluster.cluster.schema.replay.revocations import ROTATED_TO, Revocation
from keycluster.cluster.versions import OLDEST_SERVED
from keycluster.cluster.wire import errors
from tests.support.identity_machine import IdentityMachine
from tests.support.import_steps import maintain, now, refuses
from tests.support.kinds_region import KindsRegion
from tests.support.replay_steps import changes, restore, revocation

A, B, C = (bytes([number]) * 32 for number in (1, 2, 3))
NEW = {"import_type": "NEW_KEY_MATERIAL"}


@pytest.fixture
def region() -> KindsRegion:
    return KindsRegion()


@pytest.fixture
def key(region) -> str:
    return region.key(origin="EXTERNAL")


def listed(region, key):
    return region.ask("ListKeyRotations", key_id=key, include_key_material="ALL_KEY_MATERIAL").rotations


def states(region, key):
    return [(one.key_material_state, one.import_state) for one in listed(region, key)]


def encrypted(region, key):
    return region.ask("GenerateDataKey", key_id=key, number_of_bytes=8)


@pytest.mark.slow
def test_new_material_encrypts_only_after_the_rotation(region, key) -> None:
    first = region.put(key, A, key_material_description="a").key_material_id
    with pytest.raises(errors.KMSInvalidStateException, match="No available key material pending rotation"):
        region.ask("RotateKeyOnDemand", key_id=key)
    refuses(region, errors.IncorrectKeyMaterialException, key, B)
    second = region.put(key, B, key_material_description="b", **NEW).key_material_id
    with pytest.raises(errors.KMSInvalidStateException, match=rf"another key material \(id: {second}\) is pending"):
        region.put(key, C, **NEW)
    old = encrypted(region, key)
    assert old.key_material_id == region.describe(key).current_key_material_id == first
    assert states(region, key) == [("CURRENT", "IMPORTED"), ("PENDING_ROTATION", "IMPORTED")]
    assert region.ask("ListKeyRotations", key_id=key).rotations == ()

    region.ask("RotateKeyOnDemand", key_id=key)
    assert encrypted(region, key).key_material_id == second
    assert region.ask("Decrypt", ciphertext_blob=old.ciphertext_blob).plaintext == old.plaintext
    (rotation,) = region.ask("ListKeyRotations", key_id=key).rotations
    assert (rotation.rotation_type, rotation.key_material_description) == ("ON_DEMAND", "b")
    assert not region.ask("GetKeyRotationStatus", key_id=key).key_rotation_enabled

    region.machine.pass_time(5)
    assert region.ask("DeleteImportedKeyMaterial", key_id=key).key_material_id == second
    region.ask("DeleteImportedKeyMaterial", key_id=key, key_material_id=first)
    refuses(region, errors.IncorrectKeyMaterialException, key, A, key_material_id=second)
    region.put(key, B)
    assert region.describe(key).key_state == "PendingImport"
    assert states(region, key) == [("NON_CURRENT", "PENDING_IMPORT"), ("CURRENT", "IMPORTED")]
    region.put(key, A, key_material_id=first)
    assert region.ask("ListKeyRotations", key_id=key).rotations == (rotation,)
    assert region.ask("Decrypt", ciphertext_blob=old.ciphertext_blob).key_material_id == first


def test_pending_material_is_deleted_without_a_trace(region, key) -> None:
    region.put(key, A)
    pending = region.put(key, B, **NEW).key_material_id
    token = region.machine.key(key).held[0].token
    region.ask("DeleteImportedKeyMaterial", key_id=key, key_material_id=pending)
    assert token not in region.machine.rows()[Table.KEYS][key.encode()]
    assert load_rotation(region.machine.state).erased_at == region.machine.entries[-1].index
    assert states(region, key) == [("CURRENT", "IMPORTED")]
    with pytest.raises(errors.NotFoundException):
        region.ask("DeleteImportedKeyMaterial", key_id=key, key_material_id=pending)
    region.put(key, C, **NEW)


def test_each_material_has_its_own_expiry(region, key) -> None:
    start = now(region)
    region.put(key, A, valid_to=start + 300)
    region.put(key, B, valid_to=start + 200, **NEW)
    assert region.describe(key).valid_to == start + 300
    region.ask("RotateKeyOnDemand", key_id=key)
    region.put(key, C, valid_to=start + 100, **NEW)
    assert region.describe(key).valid_to == start + 200
    region.machine.pass_time(100)
    with pytest.raises(errors.KMSInvalidStateException, match="No available key material"):
        region.ask("RotateKeyOnDemand", key_id=key)
    maintain(region)
    assert (region.describe(key).key_state, len(listed(region, key))) == ("Enabled", 2)
    region.machine.pass_time(100)
    with pytest.raises(errors.KMSInvalidStateException, match="pending import"):
        encrypted(region, key)
    maintain(region)
    assert [bool(one.token) for one in region.machine.key(key).backing_keys] == [True, False]


@pytest.mark.slow
def test_a_key_rotates_at_most_25_times(region, key) -> None:
    parameters = region.parameters(key)
    region.put(key, A, parameters)
    for number in range(limits.ON_DEMAND_ROTATIONS_MAX):
        region.put(key, number.to_bytes(32), parameters, **NEW)
        region.ask("RotateKeyOnDemand", key_id=key)
    region.put(key, B, parameters, **NEW)
    with pytest.raises(errors.LimitExceededException):
        region.ask("RotateKeyOnDemand", key_id=key)


def test_a_key_from_version_2_rotates_after_the_upgrade() -> None:
    region = KindsRegion(IdentityMachine(version=2))
    key = region.key(origin="EXTERNAL")
    region.put(key, A, key_material_description="old", valid_to=now(region) + 500)
    old, before = encrypted(region, key), listed(region, key)[0]
    refuses(region, errors.UnsupportedOperationException, key, B, **NEW)
    with pytest.raises(errors.UnsupportedOperationException, match="origin is EXTERNAL"):
        region.ask("RotateKeyOnDemand", key_id=key)
    region.machine.apply_payload(encode_version(OLDEST_SERVED), EntryKind.VERSION)
    region.context.clear()
    region.put(key, B, **NEW)
    region.ask("RotateKeyOnDemand", key_id=key)
    after = listed(region, key)[0]
    assert (after.key_material_description, after.valid_to) == ("old", before.valid_to)
    assert encrypted(region, key).key_material_id != old.key_material_id
    assert region.ask("Decrypt", ciphertext_blob=old.ciphertext_blob).plaintext == old.plaintext


def test_a_replay_affects_the_material_that_it_names(region, key) -> None:
    machine = region.machine
    region.put(key, A)
    second = region.put(key, B, **NEW).key_material_id
    region.ask("RotateKeyOnDemand", key_id=key)
    third = region.put(key, C, **NEW).key_material_id
    restore(machine)
    assert changes(machine, revocation(Revocation.EXPIRE_KEY_MATERIAL, key, name=second, time=int(now(region)) + 50))
    assert [one.valid_to is not None for one in machine.key(key).materials] == [False, True, False]
    assert not changes(machine, revocation(Revocation.DELETE_KEY_MATERIAL, key, name="0" * 64))
    assert changes(machine, revocation(Revocation.DELETE_KEY_MATERIAL, key, name=third, value=ROTATED_TO))
    assert (machine.key(key).state, machine.key(key).held) == (KeyState.DISABLED, ())
    assert changes(machine, revocation(Revocation.DELETE_KEY_MATERIAL, key))
    assert [bool(one.token) for one in machine.key(key).backing_keys] == [False, True]
