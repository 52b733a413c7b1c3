"""Custom key stores in a region of two whole nodes, with two whole HSM nodes, all in this process."""

from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio
from msgspec.structs import replace

from keycluster.cluster.wire import hsm_clusters
from keycluster.cluster.wire import operations as wire
from keycluster.node.api.route import PendingRequest, RequestOptions
from keycluster.node.audit.record import RequestOrigin
from keycluster.node.hsm import passwords
from keycluster.node.hsm.tenant import certify
from keycluster.node.identity.pki import to_pem
from keycluster.node.membership import version_raiser
from tests.support.node.api.region import pass_out
from tests.support.node.hsm.cluster_in_process import HsmCluster, hsm_cluster
from tests.support.node.region_in_process import ACCESS_KEY, RegionInProcess, region_in_process

IN_FLIGHT = 8  # At each node.


@pytest.fixture(autouse=True)
def _impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(version_raiser, "LOOK_EVERY_S", 0.05)
    monkeypatch.setattr(passwords, "ARGON2_ITERATIONS", 1)
    monkeypatch.setattr(passwords, "ARGON2_MEMORY_KIB", 64)


async def ask(region: RegionInProcess, name: str, operation: str, request: Any) -> Any:
    """Handles a request as the node's servers do. Returns the response or the error code."""
    server = region.node(name).request_server
    native, context = server.native, server.context
    credential = context.credential(ACCESS_KEY.access_key_id)
    assert credential is not None
    dispatch, caller = native.dispatch, credential.caller("test")
    answer = dispatch.begin(
        dispatch.native_routes,
        operation,
        msgspec.msgpack.encode(request),
        number=1,
        caller=caller,
        serving=dispatch.enter(native.clock.suspensions),
    )
    if isinstance(answer, PendingRequest):
        answer = await dispatch.perform(answer, RequestOptions(trio.current_time() + 20, dispatch.running_time, None))
    [released] = await pass_out(native.gate, [answer], RequestOrigin())
    return released.response if released.error is None else released.error.code


async def create_store(region: RegionInProcess, cluster: HsmCluster) -> str:
    """The tenant registers the cluster, certifies the region's key, and connects a store."""
    registered = hsm_clusters.RegisterHsmClusterRequest(
        cluster_id=cluster.cluster_id,
        trust_anchor=cluster.tenant_ca,
        hsms=tuple(
            hsm_clusters.Hsm(node_id=one.node, az=one.az, address=one.address, identity_key=one.identity_key)
            for one in cluster.members
        ),
    )
    told = await ask(region, "n0", "RegisterHsmCluster", registered)
    entropy, now = cluster.environment.entropy, cluster.environment.clock.wall()
    certificate = certify(cluster.tenant, "kms", told.public_key, entropy=entropy, now=now)
    await ask(region, "n1", "RegisterHsmCluster", replace(registered, client_certificate=certificate))
    request = wire.CreateCustomKeyStoreRequest(
        custom_key_store_name="store",
        cloud_hsm_cluster_id=cluster.cluster_id,
        trust_anchor_certificate=to_pem(cluster.tenant_ca),
        key_store_password=cluster.password,
    )
    store: str = (await ask(region, "n0", "CreateCustomKeyStore", request)).custom_key_store_id
    await connect(region, store)
    return store


async def connect(region: RegionInProcess, store: str) -> None:
    await ask(region, "n1", "ConnectCustomKeyStore", wire.ConnectCustomKeyStoreRequest(custom_key_store_id=store))
    described = wire.DescribeCustomKeyStoresRequest(custom_key_store_id=store)
    with trio.fail_after(30):
        while (await state_of(region, described)) == "CONNECTING":  # noqa: ASYNC110  # As a tenant waits for it.
            await trio.sleep(0.05)
    assert await state_of(region, described) == "CONNECTED"


async def state_of(region: RegionInProcess, described: wire.DescribeCustomKeyStoresRequest) -> str:
    [store] = (await ask(region, "n0", "DescribeCustomKeyStores", described)).custom_key_stores
    state: str = store.connection_state
    return state


@pytest.mark.slow
async def test_disconnected_store_gives_nothing_at_any_node(tmp_path: Path) -> None:
    """Contract 2, under load: a key created at one node works at the other immediately, and no call that completes
    after Disconnect has returned decrypts anything. Keys work again after the next Connect."""
    answers: list[tuple[str, bool]] = []
    is_over = False

    async def use(region: RegionInProcess, name: str, blob: bytes) -> None:
        while not is_over:
            answer = await ask(region, name, "Decrypt", wire.DecryptRequest(ciphertext_blob=blob))
            answers.append((answer if isinstance(answer, str) else "decrypted", is_disconnected))
            await trio.lowlevel.checkpoint()

    async with hsm_cluster(tmp_path / "hsms") as cluster, region_in_process(tmp_path) as region:
        await region.found("n0")
        await region.join("n1", az="b")
        await region.all_serve()
        await region.until(lambda: region.node("n1").request_server.context.region_record.version > 1)
        store = await create_store(region, cluster)
        created = wire.CreateKeyRequest(origin="AWS_CLOUDHSM", custom_key_store_id=store)
        key = (await ask(region, "n0", "CreateKey", created)).key_metadata.key_id
        sealed = await ask(region, "n1", "Encrypt", wire.EncryptRequest(key_id=key, plaintext=b"x"))

        is_disconnected = False
        async with trio.open_nursery() as nursery:
            for name in ("n0", "n1") * IN_FLIGHT:
                nursery.start_soon(use, region, name, sealed.ciphertext_blob)
            await cluster.until(lambda: len(answers) > 200)
            disconnect = wire.DisconnectCustomKeyStoreRequest(custom_key_store_id=store)
            assert not isinstance(await ask(region, "n0", "DisconnectCustomKeyStore", disconnect), str)
            is_disconnected, count = True, len(answers)
            await cluster.until(lambda: len(answers) > count + 100)
            is_over = True
        assert {code for code, after in answers if after} == {"KMSInvalidStateException"}
        assert ("decrypted", False) in answers

        await connect(region, store)
        for name in ("n0", "n1"):
            opened = await ask(region, name, "Decrypt", wire.DecryptRequest(ciphertext_blob=sealed.ciphertext_blob))
            assert opened.plaintext == b"x"
