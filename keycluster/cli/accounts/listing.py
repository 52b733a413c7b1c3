"""`keycluster account list` and `account describe`."""

import argparse
from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from keycluster.cli.common.account_names import ACCOUNT_HELP, account_of
from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.listings import all_access_keys, all_accounts, all_services
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import CommandFailed, Output, printable, when

if TYPE_CHECKING:
    from keycluster import KeyClient
    from keycluster.cluster.wire.admin import AccountEntry, AccountErasure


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
    """Before region version 7 there is no list of accounts, but each has a root access key or is a service's."""
    from keycluster.client import errors
    from keycluster.reports.last_use import if_allowed

    entries: dict[str, AccountEntry]
    try:
        entries = {entry.account: entry for entry in await all_accounts(client)}
    except errors.UnsupportedOperationException, errors.UnknownOperationException:
        entries = {}
    # The scope `accounts` may list only the accounts.
    access_keys = await (if_allowed(all_access_keys(client)) if entries else all_access_keys(client))
    services = [] if access_keys is None else await all_services(client)
    events = [(key.created, key.account) for key in access_keys or ()] + [(s.registered, s.account) for s in services]
    created = {account: time for time, account in sorted(events, reverse=True)}  # The earliest time wins.
    for account in created.keys() - entries.keys():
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
        from keycluster.client import errors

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
        rows += _erasure_rows(erasure)
    output.result(account, lines=[printable(f"{name:<16}{text}") for name, text in rows])


def _rows(account: AccountEntry) -> Iterator[tuple[str, str]]:
    yield "account", account.account
    yield "name", account.name or "-"
    yield "state", account.state or "-"
    yield "created", when(account.created) + (f", by access key {account.creator}" if account.creator else "")
    yield "keys", f"{account.keys:,} of {account.keys_max:,}, with up to {account.aliases_max:,} aliases each"
    yield "bytes", f"{account.bytes_used:,} of {account.bytes_max:,}"
    if account.suspended is not None:
        yield "suspended", when(account.suspended)
    if account.closes_at is not None:
        yield "erasure due", when(account.closes_at)


def _erasure_rows(erasure: AccountErasure) -> Iterator[tuple[str, str]]:
    yield "erased", "not yet" if erasure.erased is None else when(erasure.erased)
    if erasure.waiting:
        yield "waiting", erasure.waiting
    if erasure.key_stores_left:
        yield "HSMs", f"may still have key material of {', '.join(erasure.key_stores_left)}"
    if erasure.is_archive_pruned is None:
        yield "archive", "the region has none"
    elif erasure.is_archive_pruned:
        yield "archive", "has lost the keys: its current timeline has no object from before the erasure"
    else:
        yield "archive", f"still has the keys, and should lose them by {when(erasure.archive_loses_keys)}"
    for number, copy in enumerate(erasure.remaining_copies):
        yield "" if number else "can't erase", copy.text
