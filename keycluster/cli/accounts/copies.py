"""`keycluster region former-places`, `region confirm-wipe` and `account abandon-key-store`."""

import argparse
from typing import Final

from keycluster.cli.common.account_names import ACCOUNT_HELP, account_of
from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import Output, printable, when
lazy from keycluster import KeyClient
lazy from keycluster.reports.impacts.copies import former_places

CONFIRM: Final = (
    "Attests that a former node's disks were wiped or destroyed, or that a former archive or key store has none of the "
    "region's keys any more. The evidence of erased accounts then shows that, with the time and your access key. The "
    "region doesn't check it, and wipes nothing. It needs the scope all."
)
ABANDON: Final = (
    "Ends the region's attempts to delete an erased account's key material in HSMs that are gone, or refuse its "
    "password. The evidence lists the store until `region confirm-wipe`. It needs the scope all."
)


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    region = noun(commands, "region")
    region_command(
        region, "former-places", "list the former nodes, archives and key stores, which may have deleted keys", _list
    )
    confirm = region_command(
        region,
        "confirm-wipe",
        "attest that a former node, archive or key store was wiped",
        _confirm,
        description=CONFIRM,
        destructive=True,
        examples=["n3"],
    )
    confirm.add_argument("place", metavar="NAME", help="a name from `region former-places`")
    abandon = region_command(
        noun(commands, "account"),
        "abandon-key-store",
        "abandon an erased account's custom key store (operators only)",
        _abandon,
        description=ABANDON,
        destructive=True,
        examples=["acme cks-1234567890abcdef0"],
    )
    abandon.add_argument("account", metavar="ACCOUNT", help=ACCOUNT_HELP)
    abandon.add_argument("store", metavar="STORE_ID", help="the key store's id, from `account describe`")


def _list(options: argparse.Namespace, output: Output) -> None:
    places = with_client(options, former_places)
    rows = [[one.name, "no" if one.wiped is None else when(one.wiped), one.text] for one in places]
    output.table(["NAME", "WIPED", "PLACE"], rows, value={"Places": places})


def _confirm(options: argparse.Namespace, output: Output) -> None:
    with_client(options, lambda client: client.confirm_wipe(name=options.place))
    output.result({"Name": options.place}, lines=[printable(f"{options.place} counts as wiped")])


def _abandon(options: argparse.Namespace, output: Output) -> None:
    async def act(client: KeyClient) -> str:
        account = (await account_of(client, options.account)).account
        await client.abandon_key_store(account=account, custom_key_store_id=options.store)
        return account

    account = with_client(options, act)
    lines = [
        f"abandoned key store {options.store}: its HSMs may still have the keys' material",
        f"once their officer has deleted it, run: keycluster region confirm-wipe key-store:{options.store}",
    ]
    output.result({"Account": account, "CustomKeyStoreId": options.store}, lines=lines)
