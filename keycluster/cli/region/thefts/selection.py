"""Finds the theft, and the accounts, that a command works on."""

import argparse

from keycluster import KeyClient
from keycluster.cli.common.account_names import account_of
from keycluster.cli.common.output import CommandFailed
from keycluster.cluster.wire.admin import Theft
from keycluster.reports.theft_items import latest_theft


async def declared_theft(client: KeyClient) -> Theft:
    """Raises CommandFailed if there is none."""
    if (theft := await latest_theft(client)) is None:
        hint = "`keycluster node remove NODE --stolen` or `keycluster theft declare` does that"
        raise CommandFailed("no theft has been declared in this region", hint=hint)
    return theft


async def chosen_accounts(client: KeyClient, options: argparse.Namespace) -> list[str] | None:
    """Returns None for all accounts. Ids are looked up too, because a mistyped one would have no open item."""
    if not options.accounts:
        return None
    return list(dict.fromkeys([(await account_of(client, text)).account for text in options.accounts]))
