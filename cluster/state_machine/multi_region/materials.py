"""Stores the key material that a multi-Region key receives from other regions.

It also switches the local replica to the version of the material that the primary has chosen for encryption.
"""

from msgspec.structs import replace

from keycluster.cluster.crypto.token import BACKING_KEY_ID_BYTES
from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT
from keycluster.cluster.schema.command_parts import NewBackingKey
from keycluster.cluster.schema.keys.records import BackingKey, KeyRecord, RotationType
from keycluster.cluster.schema.multi_region.records import MATERIALS_MAX
from keycluster.cluster.schema.multi_region.reports import KeyReport, ReceiveKeyReport, SharedMaterial
from keycluster.cluster.schema.region.rotation import change_rotation
from keycluster.cluster.state_machine.keys.material import with_materials
from keycluster.cluster.state_machine.multi_region.settle import shared_of
from keycluster.cluster.state_machine.transition import Transition, check_public_key
from keycluster.cluster.wire.errors import LimitExceededException


def merge(transition: Transition, key: KeyRecord, body: ReceiveKeyReport, report: KeyReport) -> KeyRecord:
    if report.public_key and not key.public_key:  # An imported key pair that was replicated before its import.
        check_public_key(report.public_key, key.spec)
        key = replace(key, public_key=report.public_key)
    return _follow_config(transition, key, _with_new_materials(transition, key, body.materials))


def _with_new_materials(
    transition: Transition, key: KeyRecord, offered: tuple[SharedMaterial, ...]
) -> list[BackingKey]:
    materials, shared = {one.id: one for one in key.materials}, shared_of(key)
    # A key that may protect data must not come to depend on imported material that only another region has.
    is_in_use = shared.roster is not None and shared.is_complete and bool(materials)
    for one in offered:
        known = materials.get(one.id)
        if known is not None:  # Pending imported material keeps its token when it is bound to the key.
            if not known.is_bound:
                bound = replace(known, created=one.created, rotation=one.rotation, held=False)
                materials[one.id] = replace(bound, is_foreign=is_in_use and not known.is_usable(transition.now))
        elif key.imported is None:
            accepted = transition.accept(NewBackingKey(one.id, one.secret), one.rotation, key.spec)
            materials[one.id] = replace(accepted, created=one.created)
        elif len(one.id) == BACKING_KEY_ID_BYTES:
            named = BackingKey(one.id, b"", one.created, one.rotation, transition.index)
            materials[one.id] = replace(named, is_foreign=is_in_use)
    if offered and len(materials) > MATERIALS_MAX:
        raise LimitExceededException(f"A multi-Region key has at most {MATERIALS_MAX:,} materials.")
    return list(materials.values())


def _follow_config(transition: Transition, key: KeyRecord, materials: list[BackingKey]) -> KeyRecord:
    """Returns the multi-Region key with `materials` as its material versions, updated to follow the primary key.

    The primary chooses the rotation schedule, and the version that encrypts new data. Until the chosen version arrives
    in this region, the local key keeps using its previous version.
    """
    config, has_roster = shared_of(key).config, shared_of(key).roster is not None
    key = replace(key, rotation_period_days=config.rotation_period_days, rotation_next=config.rotation_next)
    if not materials:
        return key
    if has_roster and key.spec != SYMMETRIC_DEFAULT and key.backing_keys:
        # Its ciphertexts and MACs don't name their material, so it never rotates.
        return with_materials(key, materials)

    # Foreign material can't become current: it hasn't been imported here, so a working key would stop encrypting.
    bound = [one.id for one in materials if one.is_required]
    current = config.current if config.current in bound else key.current.id if key.backing_keys else bound[0]

    kept = []
    for one in materials:
        if one.is_bound:  # Never dropped, because ciphertext may exist under it.
            is_held = one.id == config.pending and one.id != current and one.rotation is not RotationType.INITIAL
            kept.append(replace(one, held=is_held and not one.is_foreign))
        elif one.id in (config.pending, config.current):
            kept.append(one)
        elif one.token and has_roster and one.id != config.discarded:
            kept.append(one)  # An earlier primary may have encrypted with it.
        elif one.token:  # The primary has deleted this pending material.
            change_rotation(transition.state, erased_at=transition.index)

    # Imported material is never sent. Store its id, because a replica accepts an import only of material that it knows.
    if key.imported is not None and config.pending and all(one.id != config.pending for one in kept):
        kept.append(BackingKey(config.pending, b"", transition.now, RotationType.INITIAL, transition.index, held=True))
    return with_materials(key, kept, current=current)
