"""Audit records of custom key stores have the same fields as AWS's, and no password."""

import json
from typing import Any

from keycluster.cluster.schema.audit.journal import load_change
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.records import Table
from keycluster.node.kms.audit.call_result import CallResult
from keycluster.node.kms.audit.cloudtrail import FIRST_LINK, CloudTrailWriter, render
from keycluster.node.kms.audit.record import RequestOrigin
from keycluster.node.kms.audit.recorder import AuditRecorder
from tests.support.node.kms.serving.api.region import KeptAtOnce
from tests.support.node.kms.serving.tenant_context import PASSWORD, TenantContext


class Recorded(TenantContext):
    """Each write is recorded both by the node that served it and by another node on its behalf."""

    def __init__(self) -> None:
        super().__init__()
        self.spool = KeptAtOnce()
        self.trail = AuditRecorder(self.spool, cluster_time=self.consensus.cluster_time)  # type: ignore[arg-type]
        self.events: dict[str, list[dict[str, Any]]] = {}

    def write(self, operation: str, request: Any, *, caller: Caller | None = None) -> Any:
        before = {event for event, _ in self.machine.state.scan(Table.CHANGES, limit=100)}
        response = super().write(operation, request, caller=caller)
        [event] = {event for event, _ in self.machine.state.scan(Table.CHANGES, limit=100)} - before
        change = load_change(self.machine.state, event)
        assert change is not None
        self.trail.note(
            CallResult(1, operation, self.machine.caller, response, None, request),
            self.machine.caller,
            RequestOrigin(),
            "",
        )
        self.trail.note_change(event, change)
        texts = [
            render(record, CloudTrailWriter("us-east-1", "n1", "a"), FIRST_LINK) for record in self.spool.records[-2:]
        ]
        assert not any(PASSWORD.encode() in text for text in texts)
        self.events[operation] = [json.loads(text) for text in texts]
        return response


def test_both_records_show_what_was_asked() -> None:
    region = Recorded()
    store = region.create_store()
    cluster_id = region.tenant.cluster_id
    answered, stood_in = region.events["CreateCustomKeyStore"]
    asked = {"customKeyStoreName": "store", "cloudHsmClusterId": cluster_id}
    assert answered["requestParameters"] == stood_in["requestParameters"] == asked
    assert answered["responseElements"] == {"customKeyStoreId": store}
    assert (answered["eventSource"], answered["readOnly"]) == ("kms.amazonaws.com", False)
    for event in region.events["RegisterHsmCluster"]:
        assert (event["requestParameters"], event["eventSource"]) == ({"clusterId": cluster_id}, "keycluster")
