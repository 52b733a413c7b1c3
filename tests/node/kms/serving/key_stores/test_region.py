"""Custom key stores in a three-node region: leader failover, and the guarantee of Disconnect."""

from pathlib import Path

import pytest
import trio

from keycluster import KeyClient, errors
from keycluster.client.endpoints import read_endpoints
from keycluster.node.common.identity.pki import to_pem
from tests.support.full import FULL
from tests.support.node.hsm.cluster_in_process import HsmCluster, hsm_cluster
from tests.support.node.kms.region_in_process import RegionInProcess, new_client, region_in_process
from tests.support.node.kms.serving.key_stores.registering import write_endpoints
from tests.support.node.kms.serving.key_stores.whole_nodes import register

ROUNDS = 20 if FULL else 2


async def new_store(client: KeyClient, cluster: HsmCluster) -> str:
    created = await client.create_custom_key_store(
        custom_key_store_name="store",
        cloud_hsm_cluster_id=cluster.cluster_id,
        trust_anchor_certificate=to_pem(cluster.tenant_ca),
        key_store_password=cluster.password,
    )
    return created.custom_key_store_id


async def until_connected(client: KeyClient, store: str) -> None:
    with trio.fail_after(60):
        while True:
            [entry] = (await client.describe_custom_key_stores(custom_key_store_id=store)).custom_key_stores
            assert entry.connection_state in ("CONNECTING", "CONNECTED"), entry
            if entry.connection_state == "CONNECTED":
                return
            await trio.sleep(0.02)


async def three_nodes(region: RegionInProcess) -> None:
    await region.found("n0")
    for name, az in (("n1", "b"), ("n2", "c")):
        await region.join(name, az=az)
    await region.all_serve(voters=3)


class User:
    """Decrypts at one node, again and again."""

    def __init__(self, client: KeyClient, sealed: bytes) -> None:
        self._client = client
        self._sealed = sealed
        self.began_last = 0.0
        """When the last request that succeeded was sent."""
        self.successes = 0

    async def run(self) -> None:
        while True:
            began = trio.current_time()
            try:
                await self._client.decrypt(ciphertext_blob=self._sealed)
            except errors.KMSInvalidStateException:
                await trio.sleep(0.001)
                continue
            self.began_last = began
            self.successes += 1


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_store_is_connected_though_its_leader_is_lost_and_disconnected_at_all_nodes_at_once(
    tmp_path: Path,
) -> None:
    """Another leader completes the connection. No request sent after Disconnect has returned succeeds at any node."""
    async with hsm_cluster(tmp_path / "hsm") as cluster, region_in_process(tmp_path) as region:
        await three_nodes(region)
        await register(region, cluster)
        async with new_client(read_endpoints(write_endpoints(tmp_path, region))) as client:
            store = await new_store(client, cluster)
            await client.connect_custom_key_store(custom_key_store_id=store)
            await region.kill(await region.leader())
            await until_connected(client, store)
            key = (await client.create_key(origin="AWS_CLOUDHSM", custom_key_store_id=store)).key_metadata
            sealed = (await client.encrypt(key_id=key.key_id, plaintext=b"x")).ciphertext_blob
            users = [User(client.at(name), sealed) for name in region.running]
            async with trio.open_nursery() as nursery:
                for user in users:
                    nursery.start_soon(user.run)
                for _ in range(ROUNDS):
                    before = [user.successes for user in users]
                    while any(user.successes == had for user, had in zip(users, before, strict=True)):  # noqa: ASYNC110
                        await trio.sleep(0.01)
                    await client.disconnect_custom_key_store(custom_key_store_id=store)
                    disconnected = trio.current_time()
                    await trio.sleep(0.2)  # Gives wrong responses time to arrive.
                    assert all(user.began_last < disconnected for user in users)
                    await client.connect_custom_key_store(custom_key_store_id=store)
                    await until_connected(client, store)
                nursery.cancel_scope.cancel()
