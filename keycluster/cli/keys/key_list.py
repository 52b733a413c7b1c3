"""`keycluster key list`.

ListKeys gives ids and ARNs, and ListAliases the aliases. Everything else takes one DescribeKey for each key, with its
own permission and its own audit record, so it is requested only with --long.
"""

import argparse
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

import keycluster
from keycluster.cli.common.connection import with_client
from keycluster.cli.common.key_kinds import expiry_of
from keycluster.cli.common.key_names import all_aliases
from keycluster.cli.common.output import Output

if TYPE_CHECKING:
    from keycluster import KeyClient
    from keycluster.cluster.wire.operations import KeyListEntry, KeyMetadata

KEYS_PER_PAGE: Final = 1000  # The maximum page size of ListKeys.
DESCRIBED_AT_ONCE: Final = 32
COLUMNS: Final = ("KEY", "ARN", "ALIASES")
LONG_COLUMNS: Final = ("KEY", "STATE", "SPEC", "USAGE", "ORIGIN", "EXPIRES", "ALIASES", "DESCRIPTION")


def list_keys(options: argparse.Namespace, output: Output) -> None:

    async def act(client: "KeyClient") -> "tuple[list[KeyListEntry], bool, dict[str, list[str]] | None]":
        return *await _listed(client, options.limit), await _aliases_by_key(client)

    keys, more, aliases = with_client(options, act)
    if more:
        print(f"keycluster: there are more than {options.limit:,} keys; see --limit", file=sys.stderr)
    key_ids = [key.key_id or "" for key in keys]
    described = with_client(options, lambda client: _described(client, key_ids)) if options.long else {}
    rows: list[list[str]] = []
    entries: list[dict[str, Any]] = []
    for key_id, key in zip(key_ids, keys, strict=True):
        entry: dict[str, Any] = {"KeyId": key_id, "KeyArn": key.key_arn}
        names = "?"
        if aliases is not None:
            entry["Aliases"] = aliases.get(key_id, [])
            names = ",".join(entry["Aliases"]) or "-"
        if options.long:
            found = described[key_id]
            *cells, description = _cells(found)
            rows.append([key_id, *cells, names, description])
            entry["Error" if isinstance(found, str) else "KeyMetadata"] = found
        else:
            rows.append([key_id, key.key_arn or "", names])
        entries.append(entry)
    output.table(LONG_COLUMNS if options.long else COLUMNS, rows, value={"Keys": entries})


async def _aliases_by_key(client: "KeyClient") -> dict[str, list[str]] | None:
    """Returns the alias names by key id, or None if the caller may not list aliases."""
    try:
        aliases = await all_aliases(client)
    except keycluster.errors.AccessDeniedException:
        return None
    by_key: dict[str, list[str]] = {}
    for alias in aliases:
        by_key.setdefault(alias.target_key_id or "", []).append(alias.alias_name)
    return by_key


async def _listed(client: "KeyClient", limit: int) -> "tuple[list[KeyListEntry], bool]":
    keys: list[KeyListEntry] = []
    marker, more = None, True
    while more and len(keys) < limit:
        page = await client.list_keys(limit=min(KEYS_PER_PAGE, limit - len(keys)), marker=marker)
        keys += page.keys
        marker, more = page.next_marker, bool(page.truncated)
    return keys, more


async def _described(client: "KeyClient", key_ids: list[str]) -> "dict[str, KeyMetadata | str]":
    """Describes the keys concurrently. A key that is denied or was deleted meanwhile maps to the error code."""
    import trio

    found: dict[str, KeyMetadata | str] = {}
    failures: list[Exception] = []

    async def describe(waiting: Iterator[str]) -> None:
        for key_id in waiting:
            try:
                found[key_id] = (await client.describe_key(key_id=key_id)).key_metadata
            except (keycluster.errors.AccessDeniedException, keycluster.errors.NotFoundException) as refusal:
                found[key_id] = refusal.code
            except keycluster.errors.KeyclusterError as error:  # Raised below: the nursery would wrap it into a group.
                failures.append(error)
                nursery.cancel_scope.cancel()
                return

    shared = iter(key_ids)
    async with trio.open_nursery() as nursery:
        for _ in range(DESCRIBED_AT_ONCE):
            nursery.start_soon(describe, shared)
    if failures:
        raise failures[0]
    return found


def _cells(key: "KeyMetadata | str") -> list[str]:
    if isinstance(key, str):
        return ["?", "?", "?", "?", "?", f"({key})"]
    return [key.key_state, key.key_spec, key.key_usage, key.origin, expiry_of(key), key.description or "-"]
