"""Request handlers for accounts' quotas."""

from typing import Final

import msgspec

from keycluster.cluster.schema.region.quotas import SetAccountQuota, SetDefaultRateLimit
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire import admin
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction


async def set_account_quota(
    node: OperatorContext, call: OperatorCall[admin.SetAccountQuotaRequest]
) -> admin.SetAccountQuotaResponse:
    asked = call.request
    limits = asked.keys_max, asked.aliases_max, asked.bytes_max, asked.calls_per_second
    body = SetAccountQuota(AccountId(asked.account), *limits)
    return msgspec.msgpack.decode(await node.propose(call, body), type=admin.SetAccountQuotaResponse)


async def set_default_rate_limit(
    node: OperatorContext, call: OperatorCall[admin.SetDefaultRateLimitRequest]
) -> admin.SetDefaultRateLimitResponse:
    await node.propose(call, SetDefaultRateLimit(call.request.calls_per_second))
    return admin.SetDefaultRateLimitResponse()


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "SetAccountQuota": set_account_quota,
    "SetDefaultRateLimit": set_default_rate_limit,
}
