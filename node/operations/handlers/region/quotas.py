"""Request handlers for accounts' usage and quotas."""

from typing import Final

import msgspec

from keycluster.cluster.schema.region.quotas import SetAccountQuota, load_account
from keycluster.cluster.state_machine.quotas import as_response
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire import admin
from keycluster.node.operations.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction


async def describe_account(node: OperatorContext, call: OperatorCall) -> msgspec.Struct:
    account = AccountId(call.request.account)
    record = await node.read(lambda view: load_account(view, account))
    return _as(admin.DescribeAccountResponse, as_response(account, record))


async def set_account_quota(node: OperatorContext, call: OperatorCall) -> msgspec.Struct:
    asked = call.request
    body = SetAccountQuota(AccountId(asked.account), asked.keys_max, asked.aliases_max, asked.bytes_max)
    return msgspec.msgpack.decode(await node.propose(call, body), type=admin.SetAccountQuotaResponse)


def _as(response: type[msgspec.Struct], quota: admin.AccountQuota) -> msgspec.Struct:
    return response(**msgspec.structs.asdict(quota))


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "DescribeAccount": describe_account,
    "SetAccountQuota": set_account_quota,
}
