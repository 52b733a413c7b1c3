"""Describes the writes that linked regions cause, for audit records. They are recorded from the journal."""

from typing import Any

import msgspec

from keycluster.cluster.schema.audit.journal import ChangeRecord
from keycluster.cluster.schema.multi_region.reports import KeyEvent, ReceiveKeyReport
from keycluster.node.kms.audit.cloudtrail import REPLICATED, uuid_text


def replication_event(body: ReceiveKeyReport, change: ChangeRecord) -> tuple[str, dict[str, Any]]:
    """Returns the event's name and `AuditRecord.shown`. A call keeps the `requestID` that it has in its own region."""
    event = msgspec.msgpack.decode(change.response, type=KeyEvent)
    details = {"linkedRegion": body.region, "primaryRegion": event.primary}
    fields: dict[str, Any] = {"serviceEventDetails": details}
    if event.refusal is not None:
        details["refusal"] = f"{event.refusal.region}: {event.refusal.code}: {event.refusal.message}"
    if event.regions:
        fields["requestParameters"] = {"keyId": body.key_id, "replicaRegion": ",".join(event.regions)}
    if event.drop_ids:
        fields["responseElements"] = {"dropId": ",".join(map(str, event.drop_ids))}
    if event.call is not None:
        details["callerArn"] = event.call.principal
        fields |= {"requestID": uuid_text(event.call.request_id), "requestParameters": _parameters(body, event)}
    return event.name, {REPLICATED: fields}


def _parameters(body: ReceiveKeyReport, event: KeyEvent) -> dict[str, Any]:
    report = body.report
    if report is None or report.offer is None:
        return {"keyId": body.key_id, "primaryRegion": event.primary}
    offer = report.offer
    parameters = {
        "multiRegion": True,
        "keySpec": report.spec,
        "keyUsage": report.usage,
        "origin": report.origin,
        "description": offer.description,
        "policy": offer.policy,
        "bypassPolicyLockoutSafetyCheck": offer.bypasses_lockout_check,
        "tags": [{"tagKey": name, "tagValue": value} for name, value in offer.tags] or None,
    }
    return {name: value for name, value in parameters.items() if value is not None}
