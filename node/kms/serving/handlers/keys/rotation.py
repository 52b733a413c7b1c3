"""Request handlers for the rotation of key material."""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster.authorisation.resolve import key_arn, resolve
from keycluster.cluster.key_specs import ENCRYPT_DECRYPT, SYMMETRIC_DEFAULT
from keycluster.cluster.schema import limits
from keycluster.cluster.schema.command_parts import NewBackingKey
from keycluster.cluster.schema.keys.imports import expiration_model
from keycluster.cluster.schema.keys.records import DELETION_STATES, BackingKey, KeyRecord, RotationType
from keycluster.cluster.schema.keys.rotation import DisableKeyRotation, EnableKeyRotation, RotateKeyOnDemand
from keycluster.cluster.state_machine.keys.descriptions import key_material_id, unix_seconds
from keycluster.cluster.state_machine.keys.material import material_state
from keycluster.cluster.types import AccountId, KeyId
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import KmsError, UnsupportedOperationException
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.handlers.pagination import Listing, page_of, page_size, position_of
from keycluster.node.kms.upkeep.identity.backing_keys import new_backing_key

_ROTATION_TYPES: Final = {RotationType.AUTOMATIC: "AUTOMATIC", RotationType.ON_DEMAND: "ON_DEMAND"}


def enable_key_rotation(call: Invocation, request: wire.EnableKeyRotationRequest) -> EnableKeyRotation:
    days = request.rotation_period_in_days
    if days is None:
        days = limits.ROTATION_PERIOD_DAYS_DEFAULT
    limits.check_rotation_period(days)
    return EnableKeyRotation(request.key_id, days)


def disable_key_rotation(call: Invocation, request: wire.DisableKeyRotationRequest) -> DisableKeyRotation:
    return DisableKeyRotation(request.key_id)


def rotate_key_on_demand(call: Invocation, request: wire.RotateKeyOnDemandRequest) -> RotateKeyOnDemand:
    """Generates the new backing key. Its sealed form (the key token) is bound to fields of the KMS key, so the KMS key
    is looked up here.

    If the lookup fails, the command is proposed without a token, because a node without a lease may not know the key
    yet. `apply` then rejects the command with the right error, or with one that asks the caller to retry.
    """
    try:
        key = resolve(
            call.node.view,
            request.key_id,
            call.caller,
            call.node.region_record,
            action=call.operation.action,
            aliases=False,
        )
    except KmsError:
        return RotateKeyOnDemand(request.key_id, None)
    backing = backing_key_for(call, key.account, key.key_id)  # `apply` rotates only symmetric encryption keys.
    return RotateKeyOnDemand(request.key_id, backing)


def backing_key_for(
    call: Invocation,
    account: AccountId,
    key_id: KeyId,
    *,
    spec: str = SYMMETRIC_DEFAULT,
    usage: str = ENCRYPT_DECRYPT,
    private_key: bytes = b"",
) -> NewBackingKey:
    node = call.node
    return new_backing_key(
        keyring=node.keyring,
        generation=node.region_record.generation,
        entropy=node.entropy,
        account=account,
        key_id=key_id,
        spec=spec,
        usage=usage,
        private_key=private_key,
    )


def get_key_rotation_status(
    call: Invocation, request: wire.GetKeyRotationStatusRequest
) -> wire.GetKeyRotationStatusResponse:
    """Returns the rotation status. It is reported as off while the key is pending deletion, but the setting is kept."""
    key = call.record(request.key_id)
    arn = key_arn(call.node.region_record, key.account, key.key_id)
    started = next((unix_seconds(one.created) for one in key.held if one.rotation is RotationType.ON_DEMAND), None)
    if key.rotation_next is None or key.state in DELETION_STATES:
        return wire.GetKeyRotationStatusResponse(
            key_rotation_enabled=False, key_id=arn, on_demand_rotation_start_date=started
        )
    return wire.GetKeyRotationStatusResponse(
        key_rotation_enabled=True,
        key_id=arn,
        rotation_period_in_days=key.rotation_period_days,
        next_rotation_date=unix_seconds(key.rotation_next),
        on_demand_rotation_start_date=started,
    )


def list_key_rotations(call: Invocation, request: wire.ListKeyRotationsRequest) -> wire.ListKeyRotationsResponse:
    """Lists rotations, oldest first. The key's first material is left out unless the caller asks for all material."""
    key = call.record(request.key_id)
    if request.include_key_material is not None and key.spec != SYMMETRIC_DEFAULT:
        raise UnsupportedOperationException(f"IncludeKeyMaterial is not valid for a key with KeySpec {key.spec}")
    scope = request.include_key_material or "ROTATIONS_ONLY"
    listing = Listing(f"ListKeyRotations/{scope}", call.caller, key.key_id)
    after = position_of(call, listing, request.marker)
    limit = page_size(request.limit, limits.ROTATIONS_PAGE_DEFAULT, limits.ROTATIONS_PAGE_MAX)
    shown = [
        backing
        for backing in key.materials
        if scope == "ALL_KEY_MATERIAL" or not (backing.held or backing.rotation is RotationType.INITIAL)
    ]
    left = shown if after is None else shown[_index_after(shown, after) :]
    page = page_of(call, listing, left, limit, position=lambda backing: backing.id.hex())
    return wire.ListKeyRotationsResponse(
        rotations=tuple(rotation_entry(call, key, backing) for backing in page.entries),
        next_marker=page.next_marker,
        truncated=page.truncated,
    )


def _index_after(shown: list[BackingKey], position: str) -> int:
    """Returns the index after the backing key in a marker. It is stable, because backing keys are only appended."""
    return next((index + 1 for index, backing in enumerate(shown) if backing.id.hex() == position), len(shown))


def rotation_entry(call: Invocation, key: KeyRecord, backing: BackingKey) -> wire.RotationsListEntry:
    rotated = backing.rotation is not RotationType.INITIAL and not backing.held
    entry = wire.RotationsListEntry(
        key_id=key.key_id,
        key_material_id=key_material_id(key.key_id, backing.id),
        key_material_state=material_state(key, backing),
        rotation_date=unix_seconds(backing.created) if rotated else None,
        rotation_type=_ROTATION_TYPES.get(backing.rotation) if rotated else None,
    )
    if key.imported is None:
        return entry
    entry = replace(entry, key_material_description=backing.description)
    if not backing.is_usable(call.node.now()):
        return replace(entry, import_state="PENDING_IMPORT")
    valid_to = None if backing.valid_to is None else unix_seconds(backing.valid_to)
    return replace(
        entry, import_state="IMPORTED", expiration_model=expiration_model(backing.valid_to), valid_to=valid_to
    )


HANDLERS: Final[dict[str, Handler]] = {
    "EnableKeyRotation": enable_key_rotation,
    "DisableKeyRotation": disable_key_rotation,
    "RotateKeyOnDemand": rotate_key_on_demand,
    "GetKeyRotationStatus": get_key_rotation_status,
    "ListKeyRotations": list_key_rotations,
}
