"""Applies the commands for accounts' usage and quotas."""

from typing import Final

from keycluster.cluster.authorisation.resolve import ACCOUNT_PATTERN
from keycluster.cluster.schema.region.quotas import CountKeys, SetAccountQuota
from keycluster.cluster.state_machine import quotas, row_charges
from keycluster.cluster.state_machine.transition import Handlers, Transition, check_field
from keycluster.cluster.wire import admin


def set_account_quota(transition: Transition, body: SetAccountQuota) -> admin.AccountQuota:
    check_field(ACCOUNT_PATTERN.fullmatch(body.account) is not None, "account")
    for most in (body.keys_max, body.aliases_max, body.bytes_max):
        check_field(most is None or 0 <= most < 2**53, "quota")
    transition.concerned.add(body.account)
    return quotas.as_response(body.account, quotas.set_quota(transition.state, body))


def count_keys(transition: Transition, body: CountKeys) -> None:
    quotas.count_keys(transition.state, transition.region)
    row_charges.survey(transition.state, transition.region)


HANDLERS: Final[Handlers] = {SetAccountQuota: set_account_quota, CountKeys: count_keys}
