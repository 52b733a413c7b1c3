"""Creates and connects the custom key store of `keycluster dev --hsm N` once. Afterwards the user manages it."""

import sys
from collections.abc import Sequence

import trio

from keycluster import KeyClient, errors
from keycluster.cli.common.hsm_setup import new_password, tell_region
from keycluster.cli.common.output import CommandFailed
from keycluster.cli.dev.hsm_nodes import explained
from keycluster.client.key_client import RegionOperations
from keycluster.cluster.environment import Environment
from keycluster.cluster.wire.hsm import KMS_USER, Spread
from keycluster.cluster.wire.hsm_officer import HsmStatus, SetPassword
from keycluster.cluster.wire.operations import CustomKeyStoresListEntry
from keycluster.node.common.identity.pki import to_pem
from keycluster.officer import Officer

STORES_MAX = 1_000
LOOK_AGAIN_S = 0.02
TRY_AGAIN_S = 0.2  # Each attempt is audited.
ATTEMPTS = 2
"""The most attempts that one run makes to connect the store. An earlier run's may have failed as its HSMs exited."""
USABLE_S_MAX = 15.0


async def provide_store(
    client: KeyClient, nodes: Sequence[str], officer: Officer, *, environment: Environment, is_new: bool
) -> str | None:
    """Returns the id of the store for the officer's cluster, once all nodes can use it and all HSMs have a session.

    Without `is_new`, a store that the user has disconnected or deleted is left that way. Raises CommandFailed or the
    client's errors.
    """
    if is_new:
        with explained():
            await _connect_new(client, officer, environment)
    store = await _find(client, officer)
    if store is None:
        return None
    # A connected store is shown as FAILED during an outage of its HSMs, and recovers by itself. It is in that state
    # here if the HSM nodes died in the last run, or took longer to start than the region waits for them.
    if store.connection_state in ("CONNECTED", "FAILED"):
        with trio.move_on_after(USABLE_S_MAX) as scope:
            async with trio.open_nursery() as waits:
                for node in nodes:
                    waits.start_soon(_until_usable, client.at(node), store.custom_key_store_id)
                waits.start_soon(_until_logged_in, officer)
        if scope.cancelled_caught:
            print("not all nodes reach the custom key store's HSMs: see their logs", file=sys.stderr, flush=True)
    return store.custom_key_store_id


async def _find(client: KeyClient, officer: Officer) -> CustomKeyStoresListEntry | None:
    """Finds the cluster's store. A cluster has at most one."""
    stores = (await client.describe_custom_key_stores(limit=STORES_MAX)).custom_key_stores
    return next((store for store in stores if store.cloud_hsm_cluster_id == officer.tenant.cluster_id), None)


async def _connect_new(client: KeyClient, officer: Officer, environment: Environment) -> None:
    """Creates and connects the store, resuming an interrupted earlier run."""
    await tell_region(client, officer.tenant, officer.members, environment)
    attempts = 0
    while True:
        store = await _find(client, officer)
        if store is None:
            await _create(client, officer, environment)
        elif store.connection_state == "CONNECTED":
            return
        elif store.connection_state == "DISCONNECTED":
            attempts += 1
            await client.connect_custom_key_store(custom_key_store_id=store.custom_key_store_id)
        elif store.connection_state == "FAILED":
            if attempts == ATTEMPTS:
                raise CommandFailed(f"the custom key store can't be connected: {store.connection_error_code}")
            await client.disconnect_custom_key_store(custom_key_store_id=store.custom_key_store_id)
        else:
            await trio.sleep(LOOK_AGAIN_S)


async def _create(client: KeyClient, officer: Officer, environment: Environment) -> None:
    password = new_password(environment.entropy)
    async with officer.any_link() as link:
        await link.ask(SetPassword(KMS_USER, password), Spread)
    await client.create_custom_key_store(
        custom_key_store_name=officer.tenant.cluster_id,
        cloud_hsm_cluster_id=officer.tenant.cluster_id,
        trust_anchor_certificate=to_pem(officer.tenant.ca),
        key_store_password=password,
    )


async def _until_usable(node: RegionOperations, store: str) -> None:
    """Returns once the node reaches an HSM of this store."""
    while True:
        try:
            await node.generate_random(number_of_bytes=1, custom_key_store_id=store)
        except errors.KmsError, errors.KeyClientError:
            await trio.sleep(TRY_AGAIN_S)
        else:
            return


async def _until_logged_in(officer: Officer) -> None:
    """Waits until the region is logged in at every responding HSM. Before that, losing one could fail requests."""
    while True:
        statuses = [status for status in (await officer.statuses()).values() if isinstance(status, HsmStatus)]
        if all(any(user.name == KMS_USER and user.client for user in status.users) for status in statuses):
            return
        await trio.sleep(TRY_AGAIN_S)
