"""Request handlers that list, disable and enable a key's materials.

The region stores none of the later materials of a key in a custom key store. It knows them from their recorded uses,
and asks the HSMs for the current one.
"""

from functools import partial
from typing import Final

from msgspec.structs import asdict, replace

from keycluster.cluster.authorisation.resolve import key_arn
from keycluster.cluster.schema.key_stores.records import ConnectionState
from keycluster.cluster.schema.keys.last_use import KeyUseRecord, untracked_until
from keycluster.cluster.schema.keys.material_states import DisableKeyMaterial, EnableKeyMaterial, MaterialFindings
from keycluster.cluster.schema.keys.records import BackingKey, DisabledMaterial, KeyRecord
from keycluster.cluster.schema.region.clock import applied_time
from keycluster.cluster.state_machine.keys.descriptions import unix_seconds
from keycluster.cluster.state_machine.keys.disabled_material import is_disabled
from keycluster.cluster.state_machine.keys.material_states import check_has_materials
from keycluster.cluster.types import SECOND, ClusterTime
from keycluster.cluster.wire import key_materials as wire
from keycluster.cluster.wire.errors import KmsError
from keycluster.cluster.wire.material_ids import material_digest
from keycluster.node.kms.audit.cloudtrail import uuid_text
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.framework.key_store_request import KeyStoreRequest
from keycluster.node.kms.serving.framework.node_context import NodeContext
from keycluster.node.kms.serving.handlers.key_stores.encryption import current_in_store
from keycluster.node.kms.serving.handlers.keys.last_use import (
    is_recent,
    is_recent_time,
    material_last_use,
    material_last_uses,
)
from keycluster.node.kms.serving.handlers.keys.rotation import rotation_entry


def disable_key_material(
    call: Invocation, request: wire.DisableKeyMaterialRequest
) -> DisableKeyMaterial | KeyStoreRequest:
    """Adds this node's findings to the command. `apply` refuses it, so that only a permitted caller learns them."""
    node, material_id = call.node, bytes.fromhex(request.key_material_id)
    command = partial(DisableKeyMaterial, request.key_id, material_id, bool(request.accept_recent_use))
    try:  # A caller without the permission must not be able to put load on the key's HSMs.
        key = node.resolve(request.key_id, call.caller, action=call.operation.action, request=request).record
    except KmsError:
        return command(None)
    use, now, gap = material_last_use(node, key, material_id), _now(node), _untracked_until(node, key)
    findings = MaterialFindings(
        recent_use=use.time if use is not None and is_recent(use, now) else ClusterTime(0),
        untracked_until=gap if is_recent_time(gap, now) else ClusterTime(0),
        was_used=use is not None,
    )
    # A revocation doesn't wait for a store to be connected. If the material is current, it encrypts nothing.
    if not _is_connected(node, key) or is_disabled(key, material_id):
        return command(findings)
    return current_in_store(key, lambda current: command(replace(findings, is_current_in_store=current == material_id)))


def enable_key_material(call: Invocation, request: wire.EnableKeyMaterialRequest) -> EnableKeyMaterial:
    return EnableKeyMaterial(request.key_id, bytes.fromhex(request.key_material_id))


def list_key_materials(
    call: Invocation, request: wire.ListKeyMaterialsRequest
) -> wire.ListKeyMaterialsResponse | KeyStoreRequest:
    node, key = call.node, call.record(request.key_id)
    arn = key_arn(node.region_record, key.account, key.key_id)
    check_has_materials(key, arn)
    uses, now, gap = material_last_uses(node, key), _now(node), _untracked_until(node, key)
    disabled = {one.id: one for one in key.disabled_materials}

    def listing(entries: dict[bytes, wire.KeyMaterial]) -> wire.ListKeyMaterialsResponse:
        materials = (_completed(entry, disabled.get(one), uses.get(one), gap, now) for one, entry in entries.items())
        return wire.ListKeyMaterialsResponse(
            key_arn=arn, materials=tuple(materials), untracked_until=unix_seconds(gap) if gap else None
        )

    if not key.custom_key_store_id:
        stored = {material_digest(key.key_id, one.id): _stored_entry(call, key, one) for one in key.materials}
        return listing(stored | {one: _entry(one, wire.ABSENT) for one in disabled if one not in stored})

    known = [material_digest(key.key_id, key.current.id), *sorted(uses, key=lambda one: uses[one].time), *disabled]

    def with_current(current: bytes) -> wire.ListKeyMaterialsResponse:
        return listing({one: _entry(one, "CURRENT" if one == current else "NON_CURRENT") for one in (*known, current)})

    unasked = listing({one: _entry(one, wire.UNKNOWN) for one in known})
    return replace(current_in_store(key, with_current), fallback=unasked) if _is_connected(node, key) else unasked


def _entry(material_id: bytes, state: str) -> wire.KeyMaterial:
    return wire.KeyMaterial(key_material_id=material_id.hex(), key_material_state=state)


def _stored_entry(call: Invocation, key: KeyRecord, backing: BackingKey) -> wire.KeyMaterial:
    fields = asdict(rotation_entry(call, key, backing))
    del fields["key_id"]
    return wire.KeyMaterial(**fields)


def _completed(
    entry: wire.KeyMaterial,
    disabled: DisabledMaterial | None,
    use: KeyUseRecord | None,
    gap: ClusterTime,
    now: ClusterTime,
) -> wire.KeyMaterial:
    if use is not None:
        last = wire.MaterialUse(
            operation=use.operation, timestamp=use.time // SECOND, cloud_trail_event_id=uuid_text(use.event)
        )
        entry = replace(entry, last_use=last)
    if disabled is None:
        return replace(entry, needs_acceptance=is_recent(use, now) or is_recent_time(gap, now))
    return replace(entry, disabled_date=unix_seconds(disabled.since), disabled_by_operator=disabled.by_operator)


def _is_connected(node: NodeContext, key: KeyRecord) -> bool:
    store = node.key_store(key.custom_key_store_id) if key.custom_key_store_id else None
    return store is not None and store.state is ConnectionState.CONNECTED


def _now(node: NodeContext) -> ClusterTime:
    """An earlier time only makes more uses count as recent."""
    return node.consensus.cluster_time() or applied_time(node.view)


def _untracked_until(node: NodeContext, key: KeyRecord) -> ClusterTime:
    return untracked_until(node.view, node.region_record, key)


HANDLERS: Final[dict[str, Handler]] = {
    "DisableKeyMaterial": disable_key_material,
    "EnableKeyMaterial": enable_key_material,
    "ListKeyMaterials": list_key_materials,
}
