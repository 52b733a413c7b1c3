"""Request handlers for a key's last use, and the last uses of its materials."""

from typing import Final

from keycluster.cluster.authorisation.resolve import key_arn
from keycluster.cluster.schema.keys.last_use import (
    MATERIAL_MARK,
    KeyUseRecord,
    load_key_use,
    load_material_use,
    load_material_uses,
    untracked_until,
)
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.limits import DAY
from keycluster.cluster.state_machine.keys.descriptions import unix_seconds
from keycluster.cluster.state_machine.keys.disabled_material import materials_max
from keycluster.cluster.types import SECOND, ClusterTime
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.key_materials import RECENT_USE_DAYS
from keycluster.node.kms.audit.cloudtrail import uuid_text
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.framework.node_context import NodeContext


def get_key_last_usage(call: Invocation, request: wire.GetKeyLastUsageRequest) -> wire.GetKeyLastUsageResponse:
    return last_usage_of(call, call.record(request.key_id))


def last_usage_of(call: Invocation, key: KeyRecord) -> wire.GetKeyLastUsageResponse:
    """Returns the key's newest use, from the replicated state or from this node's own unreported uses."""
    region = call.node.region_record
    told, own = load_key_use(call.node.view, key.key_id), call.node.uses.last(key_arn(region, key.account, key.key_id))
    use = _newer(told, own)
    return wire.GetKeyLastUsageResponse(
        key_id=key.key_id,
        key_last_usage=wire.KeyLastUsageData()
        if use is None
        else wire.KeyLastUsageData(
            operation=use.operation,
            timestamp=use.time // SECOND,  # Whole seconds, to match the audit record.
            cloud_trail_event_id=uuid_text(use.event),
            kms_request_id=uuid_text(use.request) if use.request else None,
        ),
        tracking_start_date=unix_seconds(max(key.created, region.uses_since)) if region.uses_since else None,
        key_creation_date=unix_seconds(key.created),
    )


def material_last_use(node: NodeContext, key: KeyRecord, material_id: bytes) -> KeyUseRecord | None:
    """Returns a material's newest known use. None doesn't mean "never" if `untracked_until` is set for the key."""
    own = node.uses.last(f"{key_arn(node.region_record, key.account, key.key_id)}{MATERIAL_MARK}{material_id.hex()}")
    return _newer(load_material_use(node.view, key.key_id, material_id), own)


def material_last_uses(node: NodeContext, key: KeyRecord) -> dict[bytes, KeyUseRecord]:
    """Returns the newest known use of each of the key's materials that has one, by material id."""
    uses = load_material_uses(node.view, key.key_id, limit=materials_max(key))
    for material_id, own in node.uses.last_of_materials(key_arn(node.region_record, key.account, key.key_id)).items():
        uses[material_id] = _newer(uses.get(material_id), own) or own
    return uses


def is_recent(use: KeyUseRecord | None, now: ClusterTime) -> bool:
    """Whether a material with this last use is disabled only if the caller accepts that."""
    return use is not None and is_recent_time(use.time, now)


def may_be_in_use(node: NodeContext, key: KeyRecord, use: KeyUseRecord | None) -> bool:
    """Whether a material with this last use was used lately, or may have been before its uses were recorded."""
    now = node.now()
    return is_recent(use, now) or is_recent_time(untracked_until(node.view, node.region_record, key), now)


def is_recent_time(time: ClusterTime, now: ClusterTime) -> bool:
    return time > 0 and now - time < RECENT_USE_DAYS * DAY


def _newer(told: KeyUseRecord | None, own: KeyUseRecord | None) -> KeyUseRecord | None:
    return own if told is None or (own is not None and own.time > told.time) else told


HANDLERS: Final[dict[str, Handler]] = {"GetKeyLastUsage": get_key_last_usage}
