"""Reads the region's latest theft, and its *items*: the work that is left (docs/incidents/theft.md)."""

from collections.abc import Collection, Iterable, Sequence
from typing import Final

from keycluster.client.key_client import KeyClient, RegionOperations
from keycluster.cluster.wire.admin import Theft, TheftItem, TheftItemKind, TheftItemStatus


async def latest_theft(client: KeyClient) -> Theft | None:
    return (await client.describe_theft()).theft


def undeclared_text(nodes: Sequence[str]) -> str:
    return f"node {', '.join(nodes)} was stolen before region version 8, and the region still accepts its key material"


async def theft_items(
    client: KeyClient, *kinds: str, accounts: Collection[str] | None = None, includes_done: bool = False
) -> list[TheftItem]:
    """Returns the items of these kinds and accounts. The default for both is all."""
    found: list[TheftItem] = []
    for account in [None] if accounts is None else dict.fromkeys(accounts):
        pages = client.paginate(
            client.list_theft_items, account=account, kinds=kinds or None, includes_done=includes_done or None
        )
        found += [item async for page in pages for item in page.items]
    return found


async def own_theft_items(
    client: RegionOperations, *kinds: str, includes_done: bool = False
) -> tuple[float | None, list[TheftItem]]:
    """Returns the time at which the latest theft was declared, and the items of the caller's account."""
    pages = client.paginate(client.list_own_theft_items, kinds=kinds or None, includes_done=includes_done or None)
    found = [page async for page in pages]
    return found[0].declared, [item for page in found for item in page.items]


def in_order(items: Iterable[TheftItem]) -> list[TheftItem]:
    """Sorts items by their kind, in the order of the recovery's steps."""
    places = {kind.value: place for place, kind in enumerate(TheftItemKind)}
    return sorted(items, key=lambda item: places.get(item.kind, len(places)))


def open_subjects(items: Sequence[TheftItem]) -> list[str]:
    """Returns each subject once, although a key has an item for each material."""
    return list(dict.fromkeys(item.subject for item in items if item.subject and item.status == TheftItemStatus.OPEN))


def recently_used_keys(items: Sequence[TheftItem]) -> list[str]:
    return open_subjects([item for item in items if item.is_recently_used])


NEXT_COMMANDS: Final[dict[str, str]] = {
    TheftItemKind.REGION_KEYS: "keycluster region domain-key status",
    TheftItemKind.LOCK_OUT: "keycluster theft lock-out --dry-run",
    TheftItemKind.LINK: "keycluster region link list",
    TheftItemKind.CUSTODY_REVIEW: "keycluster theft rotate",
    TheftItemKind.TRAIL_REVIEW: "keycluster theft accept trail-review, after the review",
    TheftItemKind.ACCESS_KEY: "keycluster theft lock-out",
    TheftItemKind.ROOT: "keycluster theft replace-roots --save-to DIR",
    TheftItemKind.KEY_STORE: "its owner sets a new password",
    TheftItemKind.ROTATION: "keycluster theft rotate",
    TheftItemKind.REPLACEMENT: "its owner replaces the key",
    TheftItemKind.MATERIAL: "keycluster theft disable-material --dry-run",
    TheftItemKind.PUBLIC_KEY: "keycluster theft accept public-key, once nobody trusts those keys",
    TheftItemKind.REPLICA: "keycluster theft accept replica, once the other regions have disabled the material",
}
"""An operator's next step for each kind."""
