"""Pure functions for a key's list of disabled materials. Disabled material neither decrypts nor encrypts.

A *material id* here is the 32 bytes of a `KeyMaterialId`. The list is regional: no report to a related key has it.
"""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.keys.records import DisabledMaterial, KeyRecord
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.wire.errors import KMSInvalidStateException, LimitExceededException
from keycluster.cluster.wire.material_ids import material_digest

MATERIAL_ID_BYTES: Final = 32
UNSTORED_MATERIALS_MAX: Final = 256
"""The number of materials beyond a key's backing keys that can be disabled, or have a last use: those in HSMs, and
those that a restore has lost. No quota limits either list."""


class MaterialDisabled(KMSInvalidStateException):
    """A permitted caller's request needs disabled material. Its audit record names that material."""

    def __init__(self, arn: str, material_id: bytes, *, encrypts: bool) -> None:
        effect = (
            "It is the current one, so the key encrypts nothing until it is rotated."
            if encrypts
            else "Its ciphertexts don't decrypt until it is enabled."
        )
        super().__init__(f"{arn} key material {material_id.hex()} is disabled. {effect}")
        self.material_id = material_id
        self.encrypts = encrypts


def disabled_entry(key: KeyRecord, material_id: bytes) -> DisabledMaterial | None:
    return next((one for one in key.disabled_materials if one.id == material_id), None)


def is_disabled(key: KeyRecord, material_id: bytes) -> bool:
    return disabled_entry(key, material_id) is not None


def refusal_of_use(key: KeyRecord, arn: str, backing_key_id: bytes, *, encrypts: bool) -> MaterialDisabled | None:
    """Returns the error for the use of a backing key, or of a material that HSMs name, if that is disabled."""
    if key.disabled_materials and is_disabled(key, material_id := material_digest(key.key_id, backing_key_id)):
        return MaterialDisabled(arn, material_id, encrypts=encrypts)
    return None


def with_disabled(key: KeyRecord, material_id: bytes, now: ClusterTime, *, by_operator: bool) -> KeyRecord:
    """Returns the key with the material disabled. Store it with `Transition.put_key(…, may_exceed_quota=True)`.

    Material that is disabled already keeps its date. If its owner has ever disabled it, no operator may enable it.
    """
    known = disabled_entry(key, material_id)
    if known is None:
        entries = (*key.disabled_materials, DisabledMaterial(material_id, now, by_operator))
    else:
        changed = replace(known, by_operator=known.by_operator and by_operator)
        entries = tuple(changed if one is known else one for one in key.disabled_materials)
    return replace(key, disabled_materials=entries)


def with_enabled(key: KeyRecord, material_id: bytes) -> KeyRecord:
    return replace(key, disabled_materials=tuple(one for one in key.disabled_materials if one.id != material_id))


def materials_max(key: KeyRecord) -> int:
    return len(key.backing_keys) + UNSTORED_MATERIALS_MAX


def check_room_to_disable(key: KeyRecord, material_id: bytes) -> None:
    if len(key.disabled_materials) >= materials_max(key) and not is_disabled(key, material_id):
        raise LimitExceededException(
            f"Key {key.key_id} has {len(key.disabled_materials)} disabled materials, which is the limit. "
            "Enable one that the key no longer has."
        )
