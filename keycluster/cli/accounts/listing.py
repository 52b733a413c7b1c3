"""`keycluster account list` and `account describe`."""

import argparse
from collections import Counter
from collections.abc import Iterator
from typing import Any

from keycluster.cli.accounts.erasure_evidence import erasure_rows
from keycluster.cli.common.account_names import ACCOUNT_HELP, account_of
from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import CommandFailed, Output, printable, when
from keycluster.reports.listings import all_access_keys, all_accounts, all_services
lazy from keycluster import KeyClient
lazy from keycluster.client import errors
lazy from keycluster.cluster.wire.admin import AccountEntry
lazy from keycluster.reports.last_use import if_allowed


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    accounts = noun(commands, "account")
    region_command(accounts, "list", "list accounts with their names, states and keys (operators only)", _list)
    describe = region_command(
        accounts,
        "describe",
        "show an account's state and quotas, and the evidence of its erasure (operators only)",
        _describe,
        examples=["acme"],
    )
    describe.add_argument("account", metavar="ACCOUNT", help=ACCOUNT_HELP)


def _list(options: argparse.Namespace, output: Output) -> None:
    accounts = with_client(options, _accounts)
    rows = [
        [
            account["Account"],
            account["Name"] or "-",
            account["State"] or "-",
            f"{account['Keys']:,} of {account['KeysMax']:,}",
            f"{account['BytesUsed']:,} of {account['BytesMax']:,}",
            "-" if account["ActiveAccessKeys"] is None else f"{account['ActiveAccessKeys']:,}",
            account["Service"] or "-",
            account["Creator"] or "-",
            when(account["Created"]),
        ]
        for account in accounts
    ]
    columns = ["ACCOUNT", "NAME", "STATE", "KEYS", "BYTES", "ACCESS KEYS", "SERVICE", "CREATOR", "CREATED"]
    output.table(columns, rows, value={"Accounts": accounts})


async def _accounts(client: KeyClient) -> list[dict[str, Any]]:
    entries = {entry.account: entry for entry in await all_accounts(client)}
    access_keys = await if_allowed(all_access_keys(client))  # The scope `accounts` may list only the accounts.
    services = [] if access_keys is None else await all_services(client)
    events = [(key.created, key.account) for key in access_keys or ()] + [(s.registered, s.account) for s in services]
    created = {account: time for time, account in sorted(events, reverse=True)}  # The earliest time wins.
    for account in created.keys() - entries.keys():  # The list may lack a service's account.
        entries[account] = await client.describe_account(account=account)
    active = Counter(key.account for key in access_keys or () if key.active)
    service_names = {service.account: service.name for service in services}
    return [
        {
            "Account": account,
            "Name": entry.name,
            "State": entry.state,
            "Keys": entry.keys,
            "KeysMax": entry.keys_max,
            "BytesUsed": entry.bytes_used,
            "BytesMax": entry.bytes_max,
            "ActiveAccessKeys": None if access_keys is None else active[account],
            "Service": service_names.get(account),
            "Creator": entry.creator,
            "Created": entry.created or created.get(account),
            "ClosesAt": entry.closes_at,
        }
        for account, entry in sorted(entries.items())
    ]


def _describe(options: argparse.Namespace, output: Output) -> None:
    async def act(client: KeyClient) -> AccountEntry:
        entry = await account_of(client, options.account)
        try:
            return await client.describe_account(account=entry.account)
        except errors.AccessDeniedException:
            if entry.closes_at is None:  # The scope `accounts` has the list's entry, which lacks only the erasure.
                return entry
            raise CommandFailed("the evidence of a closure needs the scope read, daily or all") from None

    account = with_client(options, act)
    rows = list(_rows(account))
    if (erasure := getattr(account, "erasure", None)) is not None:
        rows += erasure_rows(erasure)
    output.result(account, lines=[printable(f"{name:<16}{text}") for name, text in rows])


def _rows(account: AccountEntry) -> Iterator[tuple[str, str]]:
    yield "account", account.account
    yield "name", account.name or "-"
    yield "state", account.state or "-"
    yield "created", when(account.created) + (f", by {account.creator}" if account.creator else "")
    yield "keys", f"{account.keys:,} of {account.keys_max:,}, with up to {account.aliases_max:,} aliases each"
    yield "bytes", f"{account.bytes_used:,} of {account.bytes_max:,}"
    if account.suspended is not None:
        yield "suspended", when(account.suspended)
    if account.closes_at is not None:
        yield "erasure due", when(account.closes_at)
