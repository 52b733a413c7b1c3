"""Lets commands take an account's name in place of its id. The region's writes take only ids."""

import re
from collections.abc import Iterable
from typing import Final

from keycluster.cli.common.output import CommandFailed
from keycluster.cluster.wire.account_names import ACCOUNT_NAME, looks_like_id
lazy from keycluster import KeyClient
lazy from keycluster.client import errors
lazy from keycluster.cluster.wire.admin import AccountEntry

ACCOUNT_HELP: Final = "the account's name or 12-digit id"
_SHOWN_MAX: Final = 100


async def account_of(client: KeyClient, text: str) -> AccountEntry:
    """Returns the account with this name or id. Raises CommandFailed if there is none."""
    found = (await client.list_accounts(name=text)).accounts if re.fullmatch(ACCOUNT_NAME, text) else ()
    if not found:
        hint = "`keycluster account list` shows the names and ids"
        shown = text if len(text) <= _SHOWN_MAX else f"{text[:_SHOWN_MAX]}…"
        raise CommandFailed(f"the region has no account {shown}", code=errors.NotFoundException.code, hint=hint)
    return found[0]


async def account_id_of(client: KeyClient, text: str) -> str:
    """Looks up only a name, so an id may be unused."""
    return text if looks_like_id(text) else (await account_of(client, text)).account


async def account_ids_of(client: KeyClient, texts: Iterable[str] | None) -> list[str] | None:
    return None if texts is None else [await account_id_of(client, text) for text in texts]
