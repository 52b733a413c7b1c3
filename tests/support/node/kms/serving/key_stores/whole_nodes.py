"""Connects a custom key store in a region of whole nodes that has n0 and n1."""

from typing import Any

import msgspec
import trio
from msgspec.structs import replace

from keycluster.cluster.wire import hsm_clusters
from keycluster.cluster.wire import operations as wire
from keycluster.node.common.identity.pki import to_pem
from keycluster.node.hsm.tenant import certify
from keycluster.node.kms.audit.record import RequestOrigin
from keycluster.node.kms.serving.api.route import PendingRequest, RequestOptions
from tests.support.node.hsm.cluster_in_process import HsmCluster
from tests.support.node.kms.region_in_process import ACCESS_KEY, RegionInProcess
from tests.support.node.kms.serving.api.region import pass_out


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


async def register(region: RegionInProcess, cluster: HsmCluster) -> None:
    """The tenant registers the cluster, and certifies the region's key."""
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


async def create_store(region: RegionInProcess, cluster: HsmCluster) -> str:
    """Registers the cluster, and connects a store."""
    await register(region, cluster)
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
