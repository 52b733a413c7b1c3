"""Request handlers for cluster time."""

from typing import Final

import msgspec

from keycluster.cluster.schema.region.clock import ConfirmTime
from keycluster.cluster.wire import admin
from keycluster.node.operations.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction


async def confirm_time(node: OperatorContext, call: OperatorCall) -> msgspec.Struct:
    await node.propose(call, ConfirmTime())
    return admin.ConfirmTimeResponse()


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {"ConfirmTime": confirm_time}
