"""Request handlers for audit spools."""

from typing import Final

import msgspec

from keycluster.cluster.wire.errors import KMSInternalException
from keycluster.node.operations.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction


async def deliver_audit_records(node: OperatorContext, call: OperatorCall) -> msgspec.Struct:
    if node.deliver is None:
        raise KMSInternalException("", detail="this node doesn't deliver audit records")
    return await node.deliver()


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {"DeliverAuditRecords": deliver_audit_records}
