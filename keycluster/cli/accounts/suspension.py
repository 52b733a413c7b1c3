"""`keycluster account suspend`, `resume` and `close`."""

import argparse
from collections.abc import Iterable
from functools import partial
from typing import Any, Final

from keycluster.cli.common.account_names import ACCOUNT_HELP, account_of
from keycluster.cli.common.arguments import whole_number
from keycluster.cli.common.completeness import bulk_change
from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import CommandFailed, Output, when
from keycluster.cli.common.own_scope import own_key_id
from keycluster.reports.bulk_change import step
from keycluster.reports.listings import all_access_keys, all_accounts, all_people
lazy from keycluster import KeyClient
lazy from keycluster.cluster.schema.iam.people import PERSON_PREFIX
lazy from keycluster.cluster.wire.admin import RESUMED_ACCOUNTS_MAX, AccessKeyEntry, AccountEntry
lazy from keycluster.reports.impacts.accounts import label, related_keys

SUSPEND: Final = (
    "Stops all calls of the accounts' users, roles and roots, and all use of their keys in this region, whatever the "
    "policies and grants. Every node enforces that when the command returns. Nothing is deleted."
)
CLOSE: Final = (
    "Suspends an account. After the waiting period, the region deletes its keys, whatever their policies, and its "
    "identities, grants and providers. Until then, `account resume` cancels that. --dry-run lists the other accounts "
    "and services that would lose access."
)


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    accounts = noun(commands, "account")
    suspend = region_command(
        accounts,
        "suspend",
        "stop accounts' calls and all use of their keys, reversibly (operators only)",
        _suspend,
        description=SUSPEND,
        destructive=True,
        examples=["acme", "--created-by AKIAOHJP7KI5MBAEKO7X"],
    )
    suspend.add_argument("accounts", nargs="*", metavar="ACCOUNT", help=ACCOUNT_HELP)
    suspend.add_argument(
        "--created-by",
        metavar="ID",
        help="after a theft: suspend all accounts that this access key or revoked person has created, and permanently "
        "deactivate the access key",
    )
    resume = region_command(
        accounts,
        "resume",
        "end accounts' suspensions, and cancel their closures (operators only)",
        _resume,
        custody=True,
        examples=["acme globex"],
    )
    resume.add_argument("accounts", nargs="+", metavar="ACCOUNT", help=f"{ACCOUNT_HELP}; one approval covers 1,000")
    close = region_command(
        accounts,
        "close",
        "suspend an account, and erase it after a waiting period (operators only)",
        _close,
        description=CLOSE,
        custody=True,
        destructive=True,
        examples=["acme --dry-run", "acme --days 7"],
    )
    close.add_argument("account", metavar="ACCOUNT", help=ACCOUNT_HELP)
    close.add_argument("--days", type=_days, metavar="N", help="the waiting period, 7 to 30 days (default: 30)")


def _days(text: str) -> int:
    if not 7 <= (days := whole_number(text)) <= 30:
        raise argparse.ArgumentTypeError(f"expected 7 to 30 days, not {days}")
    return days


async def _named(client: KeyClient, texts: Iterable[str]) -> list[AccountEntry]:
    """Looks up all accounts before any is changed, so that a typing error changes none."""
    found = [await account_of(client, text) for text in texts]
    return list({entry.account: entry for entry in found}.values())


async def stolen_key(client: KeyClient, options: argparse.Namespace) -> AccessKeyEntry | None:
    """Returns the access key that --created-by names. Returns None if it names a person, or isn't given."""
    if bool(options.accounts) == (options.created_by is not None):
        raise CommandFailed("give either accounts, or --created-by", status=2)
    if options.created_by is None:
        return None
    if options.created_by.startswith(PERSON_PREFIX):
        await _check_revoked(client, options.created_by)
        return None
    key = next((each for each in await all_access_keys(client) if each.access_key_id == options.created_by), None)
    if key is None:
        raise CommandFailed(f"the region has no access key {options.created_by}")
    if not key.operator:
        raise CommandFailed(f"{key.access_key_id} isn't an operator's access key, so it has created no account")
    if key.access_key_id == own_key_id(client):
        hint = "use another access key, with the scope daily or all"
        raise CommandFailed("--created-by would deactivate this command's own access key", hint=hint)
    return key


async def _check_revoked(client: KeyClient, person_id: str) -> None:
    person = next((each for each in await all_people(client) if each.person == person_id), None)
    if person is None:
        raise CommandFailed(f"the region has no person {person_id}", hint="see `keycluster operator list`")
    if person.revoked is None:
        hint = f"first run `keycluster operator revoke {person_id}`"
        raise CommandFailed(f"{person_id} can still sign on, and create further accounts", hint=hint)


async def to_suspend(client: KeyClient, options: argparse.Namespace) -> list[AccountEntry]:
    if options.created_by is None:
        return await _named(client, options.accounts)
    return await all_accounts(client, creator=options.created_by)


def _suspend(options: argparse.Namespace, output: Output) -> None:
    suspended: list[dict[str, Any]] = []
    deactivated = None

    def say(line: str) -> None:  # At once, because a later account's call may fail.
        if not output.json:
            print(line, flush=True)

    async def act(client: KeyClient) -> None:
        nonlocal deactivated
        if (key := await stolen_key(client, options)) is not None:
            if key.active:  # First, or its thief could create an account that the list lacks.
                deactivate = partial(client.deactivate_access_key, access_key_id=key.access_key_id)
                await change.run([step(f"deactivate {key.access_key_id}", deactivate)], then="suspend its accounts")
            deactivated = key.access_key_id
            say(f"{deactivated} is deactivated")
        entries = await to_suspend(client, options)
        await change.run([step(f"suspend account {label(entry)}", suspend, client, entry) for entry in entries])

    async def suspend(client: KeyClient, entry: AccountEntry) -> None:
        related = (await client.suspend_account(account=entry.account)).related_keys
        suspended.append({"Account": entry.account, "Name": entry.name, "RelatedKeys": related})
        say(f"account {label(entry)} is suspended")
        for each in related:
            say(f"  still usable: {related_keys(each)}; suspend the account there too")

    with bulk_change() as change:
        with_client(options, act)
    value = {"Accounts": suspended, "DeactivatedAccessKeyId": deactivated}
    output.result(value, lines=[] if suspended else ["it has created no account"])


def _resume(options: argparse.Namespace, output: Output) -> None:
    if len(options.accounts) > RESUMED_ACCOUNTS_MAX:
        raise CommandFailed(f"one command resumes at most {RESUMED_ACCOUNTS_MAX:,} accounts", status=2)

    async def act(client: KeyClient) -> list[AccountEntry]:
        entries = await _named(client, options.accounts)
        if inactive := [entry.account for entry in entries if entry.state != "Active"]:  # Else no approval is needed.
            await client.resume_accounts(accounts=inactive)
        return entries

    entries = with_client(options, act)
    output.result(
        {"Accounts": [{"Account": one.account, "Name": one.name, "PreviousState": one.state} for one in entries]},
        lines=[
            f"account {label(one)} is active" + (", and its closure is cancelled" if one.closes_at else "")
            for one in entries
        ],
    )


def _close(options: argparse.Namespace, output: Output) -> None:
    async def act(client: KeyClient) -> None:
        entry = await account_of(client, options.account)
        closed = await client.close_account(account=entry.account, pending_window_in_days=options.days)
        line = f"account {label(entry)} is suspended, and will be erased at {when(closed.closes_at)}"
        output.result(closed, lines=[line])

    with_client(options, act)
