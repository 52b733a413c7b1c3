"""Request handlers for a key's last use."""

from typing import Final

from keycluster.cluster.authorisation.resolve import key_arn
from keycluster.cluster.schema.keys.last_use import load_key_use
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.state_machine.keys.descriptions import unix_seconds
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire import operations as wire
from keycluster.node.audit.cloudtrail import uuid_text
from keycluster.node.operations.framework.invocation import Handler, Invocation


def get_key_last_usage(call: Invocation, request: wire.GetKeyLastUsageRequest) -> wire.GetKeyLastUsageResponse:
    return last_usage_of(call, call.record(request.key_id))


def last_usage_of(call: Invocation, key: KeyRecord) -> wire.GetKeyLastUsageResponse:
    """Returns the key's newest use, from the replicated state or from this node's own unreported uses."""
    region = call.node.region_record
    told, own = load_key_use(call.node.view, key.key_id), call.node.uses.last(key_arn(region, key.account, key.key_id))
    use = own if told is None or (own is not None and own.time > told.time) else told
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


HANDLERS: Final[dict[str, Handler]] = {"GetKeyLastUsage": get_key_last_usage}
