"""Request handlers for audit spools."""

from typing import Final

from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import KMSInternalException
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction


async def deliver_audit_records(
    node: OperatorContext, call: OperatorCall[admin.DeliverAuditRecordsRequest]
) -> admin.DeliverAuditRecordsResponse:
    if node.deliver is None:
        raise KMSInternalException("", detail="this node doesn't deliver audit records")
    return await node.deliver()


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {"DeliverAuditRecords": deliver_audit_records}
