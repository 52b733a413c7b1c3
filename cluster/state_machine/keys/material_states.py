"""Applies DisableKeyMaterial and EnableKeyMaterial."""

from datetime import UTC, datetime
from typing import Final

from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT
from keycluster.cluster.schema.commands import TIME_MAX
from keycluster.cluster.schema.keys.last_use import load_material_use
from keycluster.cluster.schema.keys.material_states import DisableKeyMaterial, EnableKeyMaterial, MaterialFindings
from keycluster.cluster.schema.keys.records import BackingKey, KeyRecord
from keycluster.cluster.state_machine.keys.disabled_material import (
    MATERIAL_ID_BYTES,
    check_room_to_disable,
    is_disabled,
    with_disabled,
    with_enabled,
)
from keycluster.cluster.state_machine.transition import PROPOSER_BEHIND, Handlers, Transition, check_field
from keycluster.cluster.types import SECOND, ClusterTime
from keycluster.cluster.wire.errors import (
    ConflictException,
    DependencyTimeoutException,
    KMSInvalidStateException,
    NotFoundException,
    UnsupportedOperationException,
)
from keycluster.cluster.wire.key_materials import DisableKeyMaterialResponse, EnableKeyMaterialResponse
from keycluster.cluster.wire.material_ids import material_digest


def disable_key_material(transition: Transition, body: DisableKeyMaterial) -> DisableKeyMaterialResponse:
    key, material_id = _key_of(transition, body), body.material_id
    if not is_disabled(key, material_id):
        if body.findings is None:
            raise DependencyTimeoutException(PROPOSER_BEHIND)
        _check_not_current(transition, key, material_id, body.findings)
        if not body.accepts_recent_use:
            _check_unused(transition, key, material_id, body.findings)
        check_room_to_disable(key, material_id)
    disabled = with_disabled(key, material_id, transition.now, by_operator=False)
    transition.put_key(disabled, replacing=key, may_exceed_quota=True)
    return DisableKeyMaterialResponse()


def enable_key_material(transition: Transition, body: EnableKeyMaterial) -> EnableKeyMaterialResponse:
    key, material_id = _key_of(transition, body), body.material_id
    if is_disabled(key, material_id):
        transition.put_key(with_enabled(key, material_id), replacing=key)
    else:  # A mistyped id must not seem to have worked.
        _find(transition, key, material_id, is_in_store=False)
    return EnableKeyMaterialResponse()


def check_has_materials(key: KeyRecord, arn: str) -> None:
    """Raises UnsupportedOperationException for a key pair or an HMAC key, whose only material has no id."""
    if key.spec != SYMMETRIC_DEFAULT:
        raise UnsupportedOperationException(f"{arn} key spec is {key.spec} which is not valid for this operation.")


def _key_of(transition: Transition, body: DisableKeyMaterial | EnableKeyMaterial) -> KeyRecord:
    check_field(len(body.material_id) == MATERIAL_ID_BYTES, "key material id")
    key = transition.key(body.key)
    check_has_materials(key, transition.arn(key))
    return key


def _find(transition: Transition, key: KeyRecord, material_id: bytes, *, is_in_store: bool) -> BackingKey | None:
    """Returns the material's backing key, or None for an HSM's later material. Raises NotFoundException.

    `is_in_store` tells whether the proposer has seen the key's HSMs use the material.
    """
    for backing in key.backing_keys:
        if material_digest(key.key_id, backing.id) == material_id:
            return backing
    arn = transition.arn(key)
    if not key.custom_key_store_id:
        raise NotFoundException(f"{arn} has no key material {material_id.hex()}.")
    if not is_in_store and load_material_use(transition.state, key.key_id, material_id) is None:
        raise NotFoundException(
            f"{arn} has no known key material {material_id.hex()}. The region learns of an HSM's material within a "
            "minute of its use, so check the id, or decrypt one of its ciphertexts."
        )
    return None


def _check_not_current(transition: Transition, key: KeyRecord, material_id: bytes, findings: MaterialFindings) -> None:
    backing = _find(transition, key, material_id, is_in_store=findings.was_used or findings.is_current_in_store)
    named = _named(transition, key, material_id)
    if key.custom_key_store_id:
        if findings.is_current_in_store:
            raise KMSInvalidStateException(f"{named} is current. The HSM cluster's officer must replace it first.")
    elif backing is key.current:
        raise KMSInvalidStateException(f"{named} is current. Rotate the key first.")
    elif backing is not None and backing.held and backing.is_bound:
        # The rotation would end by itself, at a time that nobody chose, and the key would stop encrypting.
        raise KMSInvalidStateException(f"{named} is about to become current. Rotate the key again once it has.")


def _check_unused(transition: Transition, key: KeyRecord, material_id: bytes, findings: MaterialFindings) -> None:
    if findings.recent_use:
        cause = f"was used at {_text(findings.recent_use)}"
    elif findings.untracked_until:
        cause = f"may have been used lately: its uses are only tracked since {_text(findings.untracked_until)}"
    else:
        return
    raise ConflictException(
        f"{_named(transition, key, material_id)} {cause}. Re-encrypt its ciphertexts, or set AcceptRecentUse."
    )


def _named(transition: Transition, key: KeyRecord, material_id: bytes) -> str:
    return f"{transition.arn(key)} key material {material_id.hex()}"


def _text(time: ClusterTime) -> str:
    check_field(0 < time <= TIME_MAX, "time")
    return datetime.fromtimestamp(time // SECOND, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


HANDLERS: Final[Handlers] = {DisableKeyMaterial: disable_key_material, EnableKeyMaterial: enable_key_material}
