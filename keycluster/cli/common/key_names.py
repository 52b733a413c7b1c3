"""Resolves aliases and store names for every command, because most AWS operations need an id or an ARN."""

import argparse
import re
from collections.abc import Awaitable, Callable
from typing import Final

import keycluster
from keycluster.cli.common.connection import with_client
from keycluster.cli.common.output import CommandFailed
from keycluster.client.related_keys import is_alias
lazy from keycluster import KeyClient
lazy from keycluster.client.aliases import ALIASES_PER_PAGE, PERMISSIONS_TEXT, resolve_alias
lazy from keycluster.cluster.wire.operations import AliasListEntry, CustomKeyStoresListEntry

KEY_HELP: Final = "key id, ARN, alias or alias ARN"


def with_key[T](options: argparse.Namespace, act: Callable[[KeyClient, str], Awaitable[T]]) -> tuple[T, str]:
    """Runs `act` with the id or ARN of the command's key. Raises CommandFailed.

    Also returns the key's name for messages. For an alias it includes the key id, because aliases can be reassigned.
    """

    async def run(client: KeyClient) -> tuple[T, str]:
        key = await key_id_of(client, options.key)
        name = key if key == options.key else f"{options.key} ({key.rpartition(':key/')[2]})"
        return await act(client, key), name

    return with_client(options, run)


async def key_id_of(client: KeyClient, key: str) -> str:
    """The ARN of the key that an alias names. Any other name is returned unchanged, without a request.

    The caller needs kms:DescribeKey on the key, or kms:ListAliases. Raises CommandFailed or KmsError.
    """
    if not is_alias(key):
        return key
    try:
        return await resolve_alias(client, key)
    except keycluster.errors.AccessDeniedException as denied:
        raise CommandFailed(denied.message, code=denied.code, hint=PERMISSIONS_TEXT) from None


async def all_aliases(client: KeyClient, key_id: str | None = None) -> list[AliasListEntry]:
    """The aliases in the caller's account, or those of one key."""
    pages = client.paginate(client.list_aliases, key_id=key_id, limit=ALIASES_PER_PAGE)
    return [alias async for page in pages for alias in page.aliases]


STORE_ID: Final = re.compile(r"cks-[0-9a-f]{17}")


async def store_id_of(client: KeyClient, store: str) -> str:
    """The id of a store that is given by name or id. A name needs kms:DescribeCustomKeyStores."""
    return store if STORE_ID.fullmatch(store) else (await find_store(client, store)).custom_key_store_id


async def find_store(client: KeyClient, store: str) -> CustomKeyStoresListEntry:
    if STORE_ID.fullmatch(store):
        found = await client.describe_custom_key_stores(custom_key_store_id=store)
    else:
        found = await client.describe_custom_key_stores(custom_key_store_name=store)
    return found.custom_key_stores[0]
