"""Request handlers for accounts' quotas."""

from typing import Final

import msgspec

from keycluster.cluster.schema.region.quotas import SetAccountQuota
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire import admin
from keycluster.node.operations.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction


async def set_account_quota(node: OperatorContext, call: OperatorCall) -> msgspec.Struct:
    asked = call.request
    body = SetAccountQuota(AccountId(asked.account), asked.keys_max, asked.aliases_max, asked.bytes_max)
    return msgspec.msgpack.decode(await node.propose(call, body), type=admin.SetAccountQuotaResponse)


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {"SetAccountQuota": set_account_quota}
