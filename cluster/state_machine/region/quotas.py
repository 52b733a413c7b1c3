"""Applies the commands for accounts' usage and quotas."""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster.authorisation.resolve import ACCOUNT_PATTERN
from keycluster.cluster.schema.records import ONLY_ROW, Table, store
from keycluster.cluster.schema.region.quotas import CountKeys, SetAccountQuota, SetDefaultRateLimit
from keycluster.cluster.state_machine import quotas, row_charges
from keycluster.cluster.state_machine.transition import Handlers, Transition, check_field
from keycluster.cluster.wire import admin


def set_account_quota(transition: Transition, body: SetAccountQuota) -> admin.AccountQuota:
    check_field(ACCOUNT_PATTERN.fullmatch(body.account) is not None, "account")
    for most in (body.keys_max, body.aliases_max, body.bytes_max):
        check_field(most is None or 0 <= most < 2**53, "quota")
    check_field(0 <= (body.calls_per_second or 0) <= admin.RATE_LIMIT_MAX, "rate limit")
    transition.concerned.add(body.account)
    changed = quotas.set_quota(transition.state, body)
    return quotas.as_response(body.account, changed, transition.region.calls_per_second)


def set_default_rate_limit(transition: Transition, body: SetDefaultRateLimit) -> None:
    check_field(0 <= body.calls_per_second <= admin.RATE_LIMIT_MAX, "rate limit")
    store(transition.state, Table.REGION, ONLY_ROW, replace(transition.region, calls_per_second=body.calls_per_second))


def count_keys(transition: Transition, body: CountKeys) -> None:
    quotas.count_keys(transition.state, transition.region)
    row_charges.survey(transition.state, transition.region)


HANDLERS: Final[Handlers] = {
    SetAccountQuota: set_account_quota,
    SetDefaultRateLimit: set_default_rate_limit,
    CountKeys: count_keys,
}
