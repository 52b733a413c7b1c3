"""A run's custom key store, which is created before the clients start and checked after recovery."""

from collections.abc import Sequence
from typing import Final

from keycluster.cluster.wire import operations as wire
from keycluster.simulations.region.hsms.cluster import CHECKER, TenantCluster
from keycluster.simulations.region.region import SimRegion
from keycluster.simulations.region.workload import SimWorkload
from keycluster.simulations.workload.pool import KnownKey, LastKnownState
from keycluster.simulations.workload.step_context import StepContext

ASK_S: Final = 5.0


async def make_tenant(region: SimRegion, work: SimWorkload, azs: Sequence[str]) -> TenantCluster:
    """Gives the first account HSM nodes in these AZs and a connected key store."""
    cluster = TenantCluster(region, azs)
    await cluster.found()
    await work.by_visitor(cluster.make_store)
    work.workload.shared.pool.of(work.account).key_store = cluster.store
    return cluster


async def demand_keys_in_hsms(cluster: TenantCluster, work: SimWorkload) -> None:
    """Checks that every key in the store that a client knows of works with any one HSM down."""
    await work.by_visitor(cluster.recover)
    if not cluster.is_well:
        return
    for hsm in cluster.hsms:
        await cluster.all_linked()
        hsm.kill()

        async def use_keys(step: StepContext, dead: str = hsm.name) -> None:
            for key in step.pool.keys:
                if key.store:
                    await _demand_use(cluster, step, key, dead)

        await work.by_visitor(use_keys)
        hsm.start()
    await cluster.all_linked()


async def _demand_use(cluster: TenantCluster, step: StepContext, key: KnownKey, dead: str) -> None:
    """Checks that a key can encrypt and decrypt. A disabled key is enabled first, and one pending deletion is
    skipped."""
    if not await _is_usable(step, key):
        return
    blobs = [known for known in step.pool.blobs if known.key_id == key.key_id]
    requests = [
        wire.EncryptRequest(key_id=key.key_id, plaintext=b"one HSM is dead"),
        *(wire.DecryptRequest(ciphertext_blob=one.blob, encryption_context=one.context) for one in blobs[:1]),
    ]
    for request in requests:
        if await step.ask(request, seconds=ASK_S) is None:
            cluster.region.checks.found(CHECKER, f"with {dead} dead: {step.shared.record.history.calls[-1].describe()}")


async def _is_usable(step: StepContext, key: KnownKey) -> bool:
    described = await step.ask(wire.DescribeKeyRequest(key_id=key.key_id), seconds=ASK_S)
    if not isinstance(described, wire.DescribeKeyResponse):
        return False
    if key.belief is LastKnownState.DISABLED:
        return await step.ask(wire.EnableKeyRequest(key_id=key.key_id), seconds=ASK_S) is not None
    return key.belief is LastKnownState.ENABLED
