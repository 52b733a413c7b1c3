"""The custom key store of `keycluster dev --hsm N`: made and connected once, and then the user's."""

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
from keycluster.node.hsm.officer import Officer
from keycluster.node.identity.pki import to_pem

STORES_MAX = 1_000
LOOK_AGAIN_S = 0.02
TRY_AGAIN_S = 0.2  # Each attempt is on record.
ATTEMPTS = 2
"""To connect. An earlier run's attempt may have failed because its HSM nodes ended."""
USABLE_S_MAX = 15.0


async def provide_store(
    client: KeyClient, nodes: Sequence[str], officer: Officer, *, environment: Environment, is_new: bool
) -> str | None:
    """The id of the store that uses the officer's cluster. Returns once all nodes can use it, and all HSMs are used.

    Without `is_new` the user may have disconnected or deleted it since, and it stays so. Raises CommandFailed, or what
    the client raises.
    """
    if is_new:
        with explained():
            await _connect_new(client, officer, environment)
    store = await _find(client, officer)
    if store is None:
        return None
    if store.connection_state == "CONNECTED":
        with trio.move_on_after(USABLE_S_MAX) as scope:
            async with trio.open_nursery() as waits:
                for node in nodes:
                    waits.start_soon(_until_usable, client.at(node), store.custom_key_store_id)
                waits.start_soon(_until_logged_in, officer)
        if scope.cancelled_caught:
            print("not all nodes reach the custom key store's HSMs: see their logs", file=sys.stderr, flush=True)
    return store.custom_key_store_id


async def _find(client: KeyClient, officer: Officer) -> CustomKeyStoresListEntry | None:
    """There is at most one."""
    stores = (await client.describe_custom_key_stores(limit=STORES_MAX)).custom_key_stores
    return next((store for store in stores if store.cloud_hsm_cluster_id == officer.tenant.cluster_id), None)


async def _connect_new(client: KeyClient, officer: Officer, environment: Environment) -> None:
    """Goes on where an earlier run was ended."""
    await _register(client, officer, environment)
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


async def _register(client: KeyClient, officer: Officer, environment: Environment) -> None:
    """A new region refuses this until it has found out that all its nodes can do it."""
    deadline = trio.current_time() + USABLE_S_MAX
    while True:
        try:
            await tell_region(client, officer.tenant, officer.members, environment)
        except errors.UnsupportedOperationException:
            if trio.current_time() > deadline:
                raise
            await trio.sleep(TRY_AGAIN_S)
        else:
            return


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
        except (errors.KmsError, errors.KeyClientError):
            await trio.sleep(TRY_AGAIN_S)
        else:
            return


async def _until_logged_in(officer: Officer) -> None:
    """Returns once the region is logged in at each HSM that answers. Until then the loss of one would show."""
    while True:
        statuses = [status for status in (await officer.statuses()).values() if isinstance(status, HsmStatus)]
        if all(any(user.name == KMS_USER and user.client for user in status.users) for status in statuses):
            return
        await trio.sleep(TRY_AGAIN_S)
