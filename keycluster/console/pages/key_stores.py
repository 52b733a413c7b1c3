"""Custom key stores: their state, HSMs and keys."""

from collections.abc import Mapping
from functools import partial
from typing import Final

from starlette.responses import Response

from keycluster.cluster.wire.hsm_clusters import HsmHealth
from keycluster.cluster.wire.operations import CustomKeyStoresListEntry
from keycluster.console.changes import Change, change
from keycluster.console.drafts import Done
from keycluster.console.failures import attempt, attempt_all
from keycluster.console.formatting import url
from keycluster.console.page import Page, Section
from keycluster.console.permissions import permissions
from keycluster.reports.command_lines import command
from keycluster.reports.impacts import Impact
from keycluster.reports.impacts import keys as impacts
from keycluster.reports.last_use import if_allowed

SECTION = Section("Custom key stores", "/key-stores", icon="store", order=60)

KEYS_SHOWN: Final = 20
ACTIONS: Final = ("kms:ConnectCustomKeyStore", "kms:DisconnectCustomKeyStore", "kms:CreateKey")
CAUSES: Final = {
    "INVALID_CREDENTIALS": "The password is not kmsuser's. Set it with keycluster key-store update --password.",
    "USER_NOT_FOUND": "The HSM cluster has no kmsuser. Create it with keycluster hsm service-user set kmsuser.",
    "USER_LOCKED_OUT": "kmsuser is locked after wrong passwords. "
    "Unlock it with keycluster hsm service-user set kmsuser.",
    "USER_LOGGED_IN": "Another client is logged in as kmsuser.",
    "CLUSTER_NOT_FOUND": "The HSM cluster isn't registered. See keycluster hsm register.",
    "INSUFFICIENT_CLOUDHSM_HSMS": "The HSM cluster's members respond, but none serves. See keycluster hsm status.",
    "NETWORK_ERRORS": "The region's nodes can't reach a member of the HSM cluster.",
}


@SECTION.get("/key-stores")
async def list_stores(page: Page) -> Response:
    stores = await attempt(page.client.describe_custom_key_stores())
    return page.render("key_stores/list.html", failure=stores.failure, stores=stores.value)


async def _store(page: Page) -> CustomKeyStoresListEntry:
    found = await page.client.describe_custom_key_stores(custom_key_store_id=page.path["store_id"])
    return found.custom_key_stores[0]


@SECTION.get("/key-stores/{store_id}")
async def show_store(page: Page) -> Response:
    store = await _store(page)
    clusters, keys = await attempt_all(
        page.client.list_hsm_clusters(health_of=store.cloud_hsm_cluster_id),
        page.client.search_keys(custom_key_store_id=store.custom_key_store_id, limit=KEYS_SHOWN),
    )
    listed = clusters.value.hsm_clusters if clusters.value else ()
    cluster = next((each for each in listed if each.cluster_id == store.cloud_hsm_cluster_id), None)
    health = {each.node_id: each for each in (cluster.health if cluster else None) or ()}
    return page.render(
        "key_stores/store.html",
        store=store,
        may=await permissions(page, *ACTIONS),
        clusters=clusters,
        keys=keys,
        causes=CAUSES,
        hsms=cluster.hsms if cluster else (),
        health=health,
        cut_off=_cut_off(health),
        counts=_counts(health),
    )


def _cut_off(health: Mapping[str, HsmHealth]) -> dict[str, list[str]]:
    """Returns, for each member, the running members that it can't reach. The others may simply be down."""
    running = {node for node, each in health.items() if each.counts or not each.trouble}
    unreached = {node: sorted(running.intersection(each.unreached)) for node, each in health.items()}
    return {node: others for node, others in unreached.items() if others}


def _counts(health: Mapping[str, HsmHealth]) -> dict[str, dict[str, int]]:
    """Returns the counts by the title of their kind, and then by member."""
    counts: dict[str, dict[str, int]] = {}
    for node, member in health.items():
        for each in member.counts:
            title = each.kind.replace("_", " ").capitalize().replace("Kmip", "KMIP")
            counts.setdefault(title, {})[node] = each.count
    return counts


@SECTION.get("/key-stores/{store_id}/state")
async def show_state(page: Page) -> Response:
    store, may = await _store(page), await permissions(page, *ACTIONS)
    return page.render("key_stores/state.html", store=store, may=may, causes=CAUSES)


@change(SECTION, "/key-stores/{store_id}/connect")
async def connect(page: Page) -> Change:
    store_id = page.path["store_id"]
    return Change(
        "Connect",
        Impact(target=f"key store {store_id}", effect="Its enabled keys can be used again.", undo="Disconnect it."),
        command("key-store connect", store_id),
        partial(page.client.connect_custom_key_store, custom_key_store_id=store_id),
        Done(url("/key-stores", store_id), "The region has started to connect the key store."),
        facts=await _facts(page),
    )


@change(SECTION, "/key-stores/{store_id}/disconnect")
async def disconnect(page: Page) -> Change:
    store_id = page.path["store_id"]
    return Change(
        "Disconnect",
        await impacts.disconnect_store(page.client, store_id),
        command("key-store disconnect", store_id),
        partial(page.client.disconnect_custom_key_store, custom_key_store_id=store_id),
        Done(url("/key-stores", store_id), "The key store is disconnected."),
        is_destructive=True,
        facts=await _facts(page),
    )


async def _facts(page: Page) -> list[tuple[str, str]]:
    store = await if_allowed(_store(page))
    return [("Name", store.custom_key_store_name or "")] if store else []
