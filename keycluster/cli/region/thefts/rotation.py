"""`theft rotate`: contains the theft after a review of the custody changes, and rotates the exposed keys."""

import argparse
import math
from typing import Final

import anyio

from keycluster import KeyClient
from keycluster.cli.common.completeness import bulk_change
from keycluster.cli.common.confirmation import confirm, has_terminal
from keycluster.cli.common.connection import with_client
from keycluster.cli.common.output import CommandFailed, Output, printable
from keycluster.cli.region.custody import IN_FORCE, in_force, list_changes
from keycluster.cli.region.thefts.bulk import for_each, require_none_left
from keycluster.cli.region.thefts.selection import declared_theft
from keycluster.client import errors
from keycluster.cluster.backoff import Backoff
from keycluster.cluster.wire.admin import Theft, TheftItem, TheftItemKind, TheftItemStatus
from keycluster.reports.bulk_change import BulkChange
from keycluster.reports.impacts.accounts import counted
from keycluster.reports.theft_items import theft_items

IF_NOT_OURS: Final = "If a change isn't yours, undo it, and run `keycluster theft declare` again"
WAITING: Final = "its new material waits for the archive or a replica"


def rotate(options: argparse.Namespace, output: Output) -> None:
    theft = with_client(options, declared_theft)
    review = _reviewed(theft, options, output)  # Also if it is contained: the thief may have confirmed the review.
    if theft.contained is None:
        with_client(options, lambda client: client.contain_theft(review=review))
    with bulk_change() as change:
        count, left = with_client(options, lambda client: _rotate_all(client, options.wait, change, output))
    lines = [f"rotated {counted(count, 'key')}"]
    if not left:
        lines.append("next: have the owners re-encrypt their data, and see `keycluster theft status`")
    output.result({"Rotated": count, "Remaining": sorted(left)}, lines=lines)
    hint = "`keycluster status` shows the archive and the links. It is safe to run the command again"
    require_none_left(left, "some keys still encrypt with exposed material", hint=hint)


def _reviewed(theft: Theft, options: argparse.Namespace, output: Output) -> str:
    """Returns the review token that the operator has confirmed. Raises CommandFailed.

    The token was read before the changes are, so the region refuses it after a change that wasn't shown.
    """
    if theft.obstacles:
        hint = f"first {'; '.join(theft.obstacles)}"
        raise CommandFailed("no key was rotated, because the thief could obtain the new material", hint=hint)
    if options.reviewed == theft.review:
        return theft.review
    if options.reviewed:
        hint = "`keycluster theft status` shows the changes, and their review token"
        raise CommandFailed("the review is out of date: it doesn't cover all custody changes", hint=hint)
    if not output.json:
        list_changes(options, output)
        print(IN_FORCE, *(f"  {printable(item)}" for item in with_client(options, in_force)), sep="\n")
        if has_terminal():
            if confirm(f"{IF_NOT_OURS}. Is none of the thief's changes still in force?"):
                return theft.review
            raise CommandFailed("no key was rotated", hint=IF_NOT_OURS)
    hint = f"{IF_NOT_OURS}. Otherwise add --reviewed {theft.review}"
    raise CommandFailed("no key was rotated, because the custody changes need your review", hint=hint)


async def _rotate_all(
    client: KeyClient, wait_s: float, change: BulkChange, output: Output
) -> tuple[int, dict[str, object]]:
    """Returns the number of keys that are no longer exposed, and the reason for each of the others.

    Only the region's list says which keys are done. A key that was in another rotation is tried again once its item
    has changed, because that rotation's material may be exposed too.
    """
    tried: dict[str, TheftItem] = {}
    reasons: dict[str, object] = {}

    async def rotate_one(key: str) -> None:
        await client.rotate_exposed_key(key_id=key)
        reasons[key] = WAITING

    def is_busy(key: str) -> bool:
        return isinstance(reasons[key], errors.ConflictException)

    deadline, backoff = math.inf, Backoff(first_s=0.25, longest_s=5.0)  # The list reads every key.
    while True:
        items = await theft_items(client, TheftItemKind.ROTATION)
        left = {item.subject: item for item in items if item.subject and item.status == TheftItemStatus.OPEN}
        if due := [key for key in left if key not in tried or (is_busy(key) and left[key] != tried[key])]:
            tried |= left
            reasons.update(await for_each(due, rotate_one, work="rotate key", change=change, output=output))
            deadline = min(deadline, anyio.current_time() + wait_s)
        elif anyio.current_time() > deadline or not any(is_busy(key) or reasons[key] == WAITING for key in left):
            return len(tried.keys() - left), {key: reasons[key] for key in left}
        else:
            change.plan(f"wait for key {key}" for key in left)
            await anyio.sleep(backoff.take())
