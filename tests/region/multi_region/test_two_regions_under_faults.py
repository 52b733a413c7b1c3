"""Two linked regions of real processes keep each other's ciphertexts readable under link cuts and leader kills."""

import random
from collections import Counter
from collections.abc import Mapping
from contextlib import AsyncExitStack, suppress
from functools import partial
from itertools import cycle, permutations
from pathlib import Path

import pytest
import trio

from keycluster import KeyClient, errors
from keycluster.client.endpoints import split_address
from keycluster.cluster.types import SECOND
from keycluster.simulations.checkers.history import History
from keycluster.simulations.linked.workload import LinkedWorkload
from keycluster.simulations.torture.links import Links, Proxy
from keycluster.simulations.workload.api_client import NativeApiClient
from keycluster.simulations.workload.step_context import Record
from tests.support.full import FULL
from tests.support.region.dev_region import HOST, DevRegion, dev_region

pytestmark = pytest.mark.product_timing

REGIONS = ("us-east-1", "eu-west-1")
FAULTS_MINUTES = 10 if FULL else 2
FAULTS_S = 60 * FAULTS_MINUTES
CONVERGE_S_MAX = 180
REPORTED_S_MAX = 120
CUT_S = (0.5, 15)
HEALED_S = (5, 20)
DOWN_S = (0.1, 4)
BETWEEN_KILLS_S = (10, 30)


class Faults:
    """Cuts the link at proxies in front of all native ports, and kills leaders."""

    def __init__(self, dev: DevRegion, clients: Mapping[str, KeyClient]) -> None:
        self.counts: Counter[str] = Counter()
        self._dev = dev
        self._clients = clients
        self._rng = random.Random("faults")
        self._links = Links(self._rng)

    async def insert_proxies(self, nursery: trio.Nursery) -> None:
        for source, target in permutations(REGIONS):
            addresses = []
            for node in self._dev.nodes(target):
                proxy = Proxy(target, *split_address(node.native), source=lambda _, source=source: source)
                port = await nursery.start(partial(proxy.serve, self._links, listen_host=HOST))
                addresses.append(f"{HOST}:{port}")
            await self._clients[source].update_region_link(peer_region=target, addresses=tuple(addresses))

    async def cut_link(self, *, until: float) -> None:
        """The first cut lasts until a region reports it, which proves that the link goes through the proxies."""
        self._links.stop(permutations(REGIONS))
        with trio.fail_after(REPORTED_S_MAX):
            while all([await self._is_connected(region) for region in REGIONS]):
                await trio.sleep(1)
        self._links.go_on(permutations(REGIONS))
        directions = cycle((1, 2, 2))  # Not random, because a short run could then miss a kind.
        while trio.current_time() < until or not self.counts["cuts"]:
            await trio.sleep(self._rng.uniform(*HEALED_S))
            cut = self._rng.sample(list(permutations(REGIONS)), next(directions))
            self._links.stop(cut)
            await trio.sleep(self._rng.uniform(*CUT_S))
            self.counts["cuts" if len(cut) == 2 else "one-way cuts"] += 1
            if self._rng.random() < 0.5:
                self._links.reset(*REGIONS)
            self._links.go_on(cut)

    async def kill_leaders(self, region: str, *, until: float) -> None:
        while trio.current_time() < until:
            await trio.sleep(self._rng.uniform(*BETWEEN_KILLS_S))
            if leader := await self._leader(region):
                await trio.to_thread.run_sync(self._dev.kill_node, leader, region)
                self.counts[f"leaders killed in {region}"] += 1
                await trio.sleep(self._rng.uniform(*DOWN_S))
                await trio.to_thread.run_sync(self._dev.restart_node, leader, region)

    async def _leader(self, region: str) -> str | None:
        with suppress(errors.KeyclusterError):
            return (await self._clients[region].node_status()).leader
        return None

    async def _is_connected(self, region: str) -> bool:
        """Returns False only if the leader reports that the link is down."""
        if leader := await self._leader(region):
            with suppress(errors.KeyclusterError):
                [link] = (await self._clients[region].at(leader).list_region_links(timeout=1)).links
                return link.connected is not False
        return True


@pytest.mark.nightly
@pytest.mark.timeout(FAULTS_S + CONVERGE_S_MAX + 300)
async def test_every_ciphertext_decrypts_in_both_regions(tmp_path: Path) -> None:
    """Keys rotate and change their primary meanwhile. The simulator's workload checks every response."""
    history, findings = History(), []
    record = Record(history, lambda: round(trio.current_time() * SECOND))
    with dev_region(tmp_path / "dev", "--regions", ",".join(REGIONS), "--nodes", "3") as dev:
        async with AsyncExitStack() as stack:
            clients = {
                region: await stack.enter_async_context(KeyClient.from_endpoints(dev.endpoints_file, region=region))
                for region in REGIONS
            }
            work = LinkedWorkload(
                {region: NativeApiClient(client) for region, client in clients.items()},
                record,
                lambda checker, message: findings.append(f"{checker}: {message}"),
                rng=random.Random("workload"),
            )
            faults = Faults(dev, clients)
            async with trio.open_nursery() as proxies:
                await faults.insert_proxies(proxies)
                until = trio.current_time() + FAULTS_S
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(partial(work.run, seconds=FAULTS_S, clients=8, steps_per_s=30))
                    nursery.start_soon(partial(faults.cut_link, until=until))
                    for region in REGIONS:
                        nursery.start_soon(partial(faults.kill_leaders, region, until=until))
                await work.converge(seconds=CONVERGE_S_MAX)
                decrypted = await work.decrypt_all()
                proxies.cancel_scope.cancel()
        exited = [(region, node.id) for region in REGIONS for node in dev.nodes(region) if not node.is_running]
        assert not exited, dev.says()
    calls = history.counts()
    print(f"\n{decrypted:,} ciphertexts of {len(work.keys)} keys decrypt in both regions\n{faults.counts}\n{calls}")
    assert not findings, findings[:10]
    assert decrypted == len(work.ciphertexts) > 100 * FAULTS_MINUTES
    assert min(calls["RotateKeyOnDemand ok"], calls["UpdatePrimaryRegion ok"]) >= 2 * FAULTS_MINUTES
    assert len(faults.counts) == 4  # Both kinds of cut, and kills in both regions.
