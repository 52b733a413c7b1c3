"""`keycluster account list`.

A region has no table of accounts. An account is created by its root access key, or by registering a service. Root
access keys are deactivated but never deleted, so the lists of access keys and services cover every account.
"""

import argparse
from collections import Counter
from typing import TYPE_CHECKING, Any

from keycluster.cli.access import account_review
from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.listings import all_access_keys, all_services
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import Output, when

if TYPE_CHECKING:
    from keycluster import KeyClient


def add_to(commands: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    accounts = noun(commands, "account")
    region_command(accounts, "list", "list accounts with their numbers of keys and access keys (operators only)", _list)
    account_review.add_to(accounts)


def _list(options: argparse.Namespace, output: Output) -> None:
    accounts = with_client(options, _accounts)
    rows = [
        [
            account["Account"],
            f"{account['Keys']:,}",
            f"{account['BytesUsed']:,}",
            f"{account['ActiveAccessKeys']:,}",
            account["Service"] or "-",
            when(account["Created"]),
        ]
        for account in accounts
    ]
    output.table(["ACCOUNT", "KEYS", "BYTES", "ACCESS KEYS", "SERVICE", "CREATED"], rows, value={"Accounts": accounts})


async def _accounts(client: "KeyClient") -> list[dict[str, Any]]:
    access_keys, services = await all_access_keys(client), await all_services(client)
    events = [(key.created, key.account) for key in access_keys] + [(s.registered, s.account) for s in services]
    created = {account: time for time, account in sorted(events, reverse=True)}  # The earliest time wins.
    active = Counter(key.account for key in access_keys if key.active)
    service_names = {service.account: service.name for service in services}
    accounts = []
    for account in sorted(created):
        quota = await client.describe_account(account=account)
        accounts.append(
            {
                "Account": account,
                "Keys": quota.keys,
                "KeysMax": quota.keys_max,
                "BytesUsed": quota.bytes_used,
                "BytesMax": quota.bytes_max,
                "ActiveAccessKeys": active[account],
                "Service": service_names.get(account),
                "Created": created[account],
            }
        )
    return accounts
