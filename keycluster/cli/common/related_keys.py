"""Finds the multi-Region keys that an operator's command affects, and shows them before the command acts."""

import argparse
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

import keycluster
from keycluster.cli.common.output import Output, printable
lazy from keycluster import KeyClient
lazy from keycluster.cluster.wire.admin import RelatedKeyEntry

PAGE_KEYS: Final = 1_000
SHOWN_KEYS_MAX: Final = 20
"""The number of keys that a command names for each effect. A dry run names all."""
AWAITS_REPLICAS: Final = "PendingReplicaDeletion"


@dataclass(slots=True)
class Preview:
    """The expected effects of a command."""

    effects: dict[str, str] = field(default_factory=dict)
    """The effect on each key, by key id."""
    warnings: list[str] = field(default_factory=list)
    failures: dict[str, str] = field(default_factory=dict)
    """The error for each key that couldn't be examined."""

    def lines(self, *, keys_max: int | None = None) -> list[str]:
        """Groups the keys by effect, so that a rare effect isn't hidden among thousands of keys."""
        groups: dict[str, list[str]] = {}
        for key_id, effect in self.effects.items():
            groups.setdefault(effect, []).append(key_id)
        lines = []
        for effect, key_ids in groups.items():
            shown = key_ids[:keys_max]
            lines.append(f"{len(key_ids):,} {'key' if len(key_ids) == 1 else 'keys'}: {effect}")
            lines += (f"  {key_id}" for key_id in shown)
            if shown != key_ids:
                lines.append(f"  and {len(key_ids) - len(shown):,} more (--dry-run lists all)")
        return list(map(printable, lines))


def add_dry_run(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--dry-run", action="store_true", help="only list the affected keys")


async def show_preview(
    options: argparse.Namespace, output: Output, find: Callable[[], Awaitable[Preview]], *, is_required: bool
) -> Preview:
    """Prints the preview: as the result of a dry run, or else on standard error.

    Unless the command needs the preview to select its keys, a refused listing doesn't stop it.
    """
    try:
        preview = await find()
    except keycluster.errors.KmsError as error:
        if is_required or options.dry_run:
            raise
        if not output.json:
            print(f"warning: can't list the affected keys: {error.code}", file=sys.stderr)
        return Preview()
    warnings = [printable(f"warning: {warning}") for warning in preview.warnings]
    if options.dry_run:
        keys = [{"KeyId": key_id, "Effect": effect} for key_id, effect in preview.effects.items()]
        lines = [*(preview.lines() or ["no key is affected"]), *warnings, "dry run: nothing was changed"]
        output.result({"DryRun": True, "Keys": keys, "Warnings": preview.warnings}, lines=lines)
    elif not output.json:  # With --json, standard error holds only the error object.
        for line in preview.lines(keys_max=SHOWN_KEYS_MAX) + warnings:
            print(line, file=sys.stderr)
    return preview


async def related_keys(
    client: KeyClient, region: str, key_id: str | None = None, *, single_copies: bool = False
) -> list[RelatedKeyEntry]:
    """Lists the keys that have a related key in `region`, or only the one with this id.

    `single_copies` adds the keys that have lost their last related key there.
    """
    if key_id is not None:
        # Ids are sorted and end in a hex digit, so the key is among the 16 that follow its prefix.
        page = await client.list_related_keys(
            related_region=region,
            marker=key_id[:-1] or None,
            limit=16,
            include_unlisted=True,
            include_single_copies=single_copies or None,
        )
        return [key for key in page.keys if key.key_id == key_id]
    pages = client.paginate(
        client.list_related_keys,
        related_region=region,
        limit=PAGE_KEYS,
        include_unlisted=True,
        include_single_copies=single_copies or None,
    )
    return [key async for page in pages for key in page.keys]
