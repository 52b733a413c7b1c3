"""Held key material doesn't encrypt, bound material is never dropped, and rows of version 2 keep their encoding."""

import pytest
from msgspec.structs import replace

from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.schema.keys.records import BackingKey, Imported, KeyRecord, KeyState, RotationType
from keycluster.cluster.state_machine.keys.material import drop_pending, hold, make_current, put_material
from keycluster.cluster.versions import version_of

A, B, C = (BackingKey(bytes([n]) * 16, b"token", 1, RotationType.INITIAL, n) for n in (1, 2, 3))
KEY = KeyRecord("key", "123456789012", 1, KeyState.ENABLED, (A,))


def test_held_material_encrypts_only_once_it_is_made_current() -> None:
    key = hold(hold(KEY, B), C)
    assert (key.current, [one.id for one in key.held]) == (A, [B.id, C.id])
    key = make_current(key, B.id, rotation=RotationType.ON_DEMAND, created=7)
    assert key.current == replace(B, rotation=RotationType.ON_DEMAND, created=7)
    assert [one.id for one in key.held] == [C.id]


def test_merged_history_leaves_the_current_material_alone() -> None:
    key = put_material(KEY, B)
    assert (key.backing_keys, key.current, key.held) == ((A, B), A, ())


def test_only_material_without_a_requested_rotation_can_be_dropped() -> None:
    assert drop_pending(hold(KEY, B), B.id) == KEY
    requested = hold(KEY, replace(B, rotation=RotationType.ON_DEMAND))
    assert drop_pending(requested, B.id) == drop_pending(requested, A.id) == requested


def test_the_current_material_cannot_be_held() -> None:
    with pytest.raises(InvariantBroken):
        hold(KEY, A)


def test_one_imported_material_is_stored_as_in_version_2() -> None:
    material = replace(A, description="first", valid_to=9)
    key = put_material(replace(KEY, backing_keys=(), imported=Imported()), material)
    assert (version_of(key), key.materials) == (2, (material,))
