"""Lets commands take an account's name in place of its id. The region's writes take only ids."""

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from keycluster.cli.common.output import CommandFailed

if TYPE_CHECKING:
    from keycluster import KeyClient
    from keycluster.cluster.wire.admin import AccountEntry

ACCOUNT_HELP: Final = "the account's name or 12-digit id"


async def account_of(client: KeyClient, text: str) -> AccountEntry:
    """Returns the account with this name or id. Raises CommandFailed if there is none."""
    import re

    from keycluster.client import errors
    from keycluster.cluster.wire.admin import ACCOUNT_NAME

    try:
        found = (await client.list_accounts(name=text)).accounts if re.fullmatch(ACCOUNT_NAME, text) else ()
    except (errors.UnsupportedOperationException, errors.UnknownOperationException) as error:
        raise CommandFailed("accounts have no names or states before region version 7", code=error.code) from None
    if not found:
        hint = "`keycluster account list` shows the names and ids"
        raise CommandFailed(f"the region has no account {text}", code=errors.NotFoundException.code, hint=hint)
    return found[0]


async def account_id_of(client: KeyClient, text: str) -> str:
    """Looks up only a name, so an id may be unused, and works in a region of any version."""
    return text if text.replace("-", "").isdigit() else (await account_of(client, text)).account


async def account_ids_of(client: KeyClient, texts: Iterable[str] | None) -> list[str] | None:
    return None if texts is None else [await account_id_of(client, text) for text in texts]
