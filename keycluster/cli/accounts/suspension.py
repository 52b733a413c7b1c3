"""`keycluster account suspend`, `resume` and `close`."""

import argparse
from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from keycluster.cli.common.account_names import ACCOUNT_HELP, account_of
from keycluster.cli.common.arguments import whole_number
from keycluster.cli.common.completeness import bulk_change
from keycluster.cli.common.connection import endpoints_file, read_region, region_command, with_client
from keycluster.cli.common.listings import all_access_keys, all_accounts
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import CommandFailed, Output, when
from keycluster.reports.bulk_change import step

if TYPE_CHECKING:
    from keycluster import KeyClient
    from keycluster.cluster.wire.admin import AccessKeyEntry, AccountEntry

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
        metavar="ACCESS_KEY_ID",
        help="after a theft: permanently deactivate this access key, and suspend all accounts that it has created",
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
    """Returns the access key that --created-by names, if it is given."""
    if bool(options.accounts) == (options.created_by is not None):
        raise CommandFailed("give either accounts, or --created-by", status=2)
    if options.created_by is None:
        return None
    key = next((each for each in await all_access_keys(client) if each.access_key_id == options.created_by), None)
    if key is None:
        raise CommandFailed(f"the region has no access key {options.created_by}")
    if not key.operator:
        raise CommandFailed(f"{key.access_key_id} isn't an operator's access key, so it has created no account")
    if key.access_key_id == _own_key(options):
        hint = "use another access key, with the scope daily or all"
        raise CommandFailed("--created-by would deactivate this command's own access key", hint=hint)
    return key


def _own_key(options: argparse.Namespace) -> str:
    return read_region(endpoints_file(options), options.region).credentials.access_key_id


async def to_suspend(client: KeyClient, options: argparse.Namespace) -> list[AccountEntry]:
    if options.created_by is None:
        return await _named(client, options.accounts)
    return await all_accounts(client, creator=options.created_by)


def _suspend(options: argparse.Namespace, output: Output) -> None:
    from keycluster.reports.impacts.accounts import label, related_keys

    suspended: list[dict[str, Any]] = []

    def say(line: str) -> None:  # At once, because a later account's call may fail.
        if not output.json:
            print(line, flush=True)

    async def act(client: KeyClient) -> None:
        if (key := await stolen_key(client, options)) is not None:
            if key.active:  # First, or its thief could create an account that the list lacks.
                deactivate = partial(client.deactivate_access_key, access_key_id=key.access_key_id)
                await change.run([step(f"deactivate {key.access_key_id}", deactivate)], then="suspend its accounts")
            say(f"{key.access_key_id} is deactivated")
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
    value = {"Accounts": suspended, "DeactivatedAccessKeyId": options.created_by}
    output.result(value, lines=[] if suspended else ["it has created no account"])


def _resume(options: argparse.Namespace, output: Output) -> None:
    from keycluster.cluster.wire.admin import RESUMED_ACCOUNTS_MAX
    from keycluster.reports.impacts.accounts import label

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
    from keycluster.reports.impacts.accounts import label

    async def act(client: KeyClient) -> None:
        entry = await account_of(client, options.account)
        closed = await client.close_account(account=entry.account, pending_window_in_days=options.days)
        line = f"account {label(entry)} is suspended, and will be erased at {when(closed.closes_at)}"
        output.result(closed, lines=[line])

    with_client(options, act)
