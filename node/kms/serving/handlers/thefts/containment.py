"""Request handlers that declare and contain a theft, and that accept what it has left."""

from typing import Final

import msgspec

from keycluster.cluster.schema.thefts.containment import AcceptTheftItems, ContainTheft, DeclareTheft, LockOut
from keycluster.cluster.wire import admin
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction


async def declare_theft(
    node: OperatorContext, call: OperatorCall[admin.DeclareTheftRequest]
) -> admin.DeclareTheftResponse:
    return msgspec.msgpack.decode(await node.propose(call, DeclareTheft()), type=admin.DeclareTheftResponse)


async def lock_out(node: OperatorContext, call: OperatorCall[admin.LockOutRequest]) -> admin.LockOutResponse:
    return msgspec.msgpack.decode(await node.propose(call, LockOut()), type=admin.LockOutResponse)


async def contain_theft(
    node: OperatorContext, call: OperatorCall[admin.ContainTheftRequest]
) -> admin.ContainTheftResponse:
    await node.propose(call, ContainTheft(call.request.review))
    return admin.ContainTheftResponse()


async def accept_theft_items(
    node: OperatorContext, call: OperatorCall[admin.AcceptTheftItemsRequest]
) -> admin.AcceptTheftItemsResponse:
    await node.propose(call, AcceptTheftItems(call.request.kinds, call.request.subjects or ()))
    return admin.AcceptTheftItemsResponse()


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "DeclareTheft": declare_theft,
    "LockOut": lock_out,
    "ContainTheft": contain_theft,
    "AcceptTheftItems": accept_theft_items,
}
