"""`keycluster account organisation …`: groups accounts, so that policies can test `aws:PrincipalOrgID`."""

import argparse

from keycluster.cli.common.account_names import ACCOUNT_HELP, account_id_of
from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.nouns import add_group, noun
from keycluster.cli.common.output import Output, when
from keycluster.reports.listings import all_organisation_accounts
lazy from keycluster import KeyClient
lazy from keycluster.reports.kept_settings import kept


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    organisations = add_group(
        noun(commands, "account"), "organisation", "group accounts for policies with aws:PrincipalOrgID"
    )
    add = region_command(organisations, "add", "add an account to an organisation (operators only)", _add, custody=True)
    add.add_argument("organisation", metavar="ORGANISATION", help="the id that policies use, such as o-a1b2c3d4e5")
    add.add_argument("account", metavar="ACCOUNT", help=ACCOUNT_HELP)
    add.add_argument(
        "--path",
        help="the account's unit, for aws:PrincipalOrgPaths, such as r-ab12/ou-ab12-11111111, or / for none "
        "(default: unchanged)",
    )
    remove = region_command(
        organisations,
        "remove",
        "remove an account from its organisation (operators only)",
        _remove,
        custody=True,
        destructive=True,
    )
    remove.add_argument("account", metavar="ACCOUNT", help=ACCOUNT_HELP)
    region_command(organisations, "list", "list the accounts that are in organisations (operators only)", _list)


def _add(options: argparse.Namespace, output: Output) -> None:
    organisation = options.organisation

    async def act(client: KeyClient) -> tuple[str, str]:
        account = await account_id_of(client, options.account)
        paths = {(one.organisation_id, one.account): one.path for one in await all_organisation_accounts(client)}
        path: str = kept("--path", options.path, stored=paths.get((organisation, account)), default="")
        # Policies write the path with the organisation's id before it and a slash after it.
        path = path.removeprefix(f"{organisation}/").removesuffix("/")
        await client.add_account_to_organisation(account=account, organisation_id=organisation, path=path or None)
        return account, path

    account, path = with_client(options, act)
    value = {"Account": account, "OrganisationId": organisation, "Path": path}
    output.result(value, lines=[f"{account} is in {organisation}" + (f", at {path}" if path else "")])


def _remove(options: argparse.Namespace, output: Output) -> None:
    async def act(client: KeyClient) -> str:
        account = await account_id_of(client, options.account)
        await client.remove_account_from_organisation(account=account)
        return account

    account = with_client(options, act)
    output.result({"Account": account}, lines=[f"removed {account} from its organisation"])


def _list(options: argparse.Namespace, output: Output) -> None:
    found = sorted(with_client(options, all_organisation_accounts), key=lambda entry: entry.organisation_id)
    rows = [[entry.organisation_id, entry.account, entry.path or "-", when(entry.added)] for entry in found]
    output.table(["ORGANISATION", "ACCOUNT", "PATH", "ADDED"], rows, value={"Accounts": found})
