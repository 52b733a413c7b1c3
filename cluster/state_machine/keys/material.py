"""Pure functions that add backing keys to a key's record and choose the one that encrypts.

A backing key is *current* (it encrypts), *held* (it waits for a rotation) or neither. All of them decrypt. Adding
material and encrypting with it are separate steps for imported material, which waits for RotateKeyOnDemand, and for
multi-Region keys, whose material must reach every related key first. Both need region version 3. From version 4 on,
rotated material also waits for the region's archive.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from keycluster.cluster.invariant import require
from keycluster.cluster.schema.keys.records import BackingKey, KeyRecord
from keycluster.cluster.schema.multi_region.records import is_primary, replicas_have


def with_materials(key: KeyRecord, materials: Iterable[BackingKey], *, current: bytes | None = None) -> KeyRecord:
    """Returns the key with these backing keys, which are in the form of `KeyRecord.materials`.

    `current` is the id of the one that encrypts. By default that doesn't change, and a key without any gets the first.
    """
    first, *later = materials
    if current is None:
        current = key.current.id if key.backing_keys else first.id
    by_id = {one.id: one for one in (first, *later)}
    require(len(by_id) == 1 + len(later), f"key {key.key_id} would have a backing key twice")
    require(current in by_id and not by_id[current].held, f"key {key.key_id} would have no current backing key")
    imported = key.imported
    if imported is not None:
        imported = replace(imported, description=first.description, valid_to=first.valid_to)
    backing_keys = (replace(first, description=None, valid_to=None), *later)
    current_id = b"" if current == backing_keys[-1].id else current
    return replace(key, backing_keys=backing_keys, imported=imported, current_id=current_id)


def put_material(key: KeyRecord, material: BackingKey) -> KeyRecord:
    """Returns the key with `material` appended, or in place of the backing key with its id. The current one stays."""
    if key.backing_key(material.id) is None:
        return with_materials(key, (*key.materials, material))
    return with_materials(key, (material if one.id == material.id else one for one in key.materials))


def hold(key: KeyRecord, material: BackingKey) -> KeyRecord:
    """Returns the key with `material` as held material. The key must have a current backing key."""
    return put_material(key, replace(material, held=True))


def make_current(key: KeyRecord, backing_key_id: bytes, **changes: object) -> KeyRecord:
    """Returns the key encrypting with one of its backing keys, whose `changes` may be `rotation` and `created`."""
    materials = (replace(one, held=False, **changes) if one.id == backing_key_id else one for one in key.materials)
    return with_materials(key, materials, current=backing_key_id)


def drop_pending(key: KeyRecord, backing_key_id: bytes) -> KeyRecord:
    """Returns the key without that backing key, unless it is bound: ciphertext may exist under bound material."""
    return with_materials(key, (one for one in key.materials if one.id != backing_key_id or one.is_bound))


def without_foreign(key: KeyRecord) -> KeyRecord:
    """Returns the key without the ids of material that was never imported here. A member that has it names it again."""
    kept = [one for one in key.materials if one.token or not one.is_foreign]
    return key if len(kept) == len(key.backing_keys) else with_materials(key, kept)


def material_state(key: KeyRecord, material: BackingKey) -> str:
    """Returns AWS's `KeyMaterialState`."""
    if not material.is_bound and is_primary(key) and not replicas_have(key, material.id):
        return "PENDING_MULTI_REGION_IMPORT_AND_ROTATION"
    if material.held:
        return "PENDING_ROTATION"
    return "CURRENT" if material.id == key.current.id else "NON_CURRENT"
