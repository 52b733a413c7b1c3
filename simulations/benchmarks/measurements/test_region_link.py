"""Measures the CPU time of an idle link with many replicated keys, and the time from ReplicateKey to `Enabled`.

The set-up takes over 20 minutes. With KEYCLUSTER_MEASURE_DIR its keys stay in that directory for the next run.
"""

import os
import time
from contextlib import suppress
from pathlib import Path
from statistics import mean, median, quantiles

import pytest
import trio

from keycluster import KeyClient, errors
from keycluster.cli.dev.runner import DELIVER_SECONDS, DIGEST_SECONDS
from keycluster.cluster.state_machine.requests import DROPPED_PER_TICK, REMEMBERED_FREELY, REMEMBERED_NS
from keycluster.cluster.types import SECOND
from keycluster.node.kms.upkeep.maintenance import LOOK_EVERY_S
from keycluster.node.kms.upkeep.multi_region.replicator import COMPARE_EVERY_S
from keycluster.simulations.benchmarks.processes import processor_seconds
from tests.support.region.dev_region import DevRegion, dev_region

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
EAST, WEST = "us-east-1", "eu-west-1"
KEYS = 10_000
TIMED_KEYS = 100
CALLERS = 64
SETTLE_S = DELIVER_SECONDS + DIGEST_SECONDS + 15  # The work after a start is done.
SAMPLE_S = DIGEST_SECONDS  # Each sample has the same periodic work, apart from the comparisons.
FORGET_S = REMEMBERED_NS / SECOND + REMEMBERED_FREELY / DROPPED_PER_TICK * LOOK_EVERY_S
"""The time until the ticks have deleted the set-up's idempotency records, which takes more CPU time than the link."""
OPTIONS = ("--regions", f"{EAST},{WEST}", "--nodes", "3")


async def replicate(east: KeyClient, west: KeyClient) -> float:
    """Creates a key, and returns the seconds from calling ReplicateKey until DescribeKey shows an enabled replica."""
    key_id = (await east.create_key(multi_region=True)).key_metadata.key_id
    began = time.monotonic()
    await east.replicate_key(key_id=key_id, replica_region=WEST)
    while True:
        with suppress(errors.NotFoundException):
            if (await west.describe_key(key_id=key_id)).key_metadata.key_state == "Enabled":
                return time.monotonic() - began
        await trio.sleep(0.005)


def client_of(dev: DevRegion, region: str) -> KeyClient:
    return KeyClient.from_endpoints(dev.endpoints_file, region=region, timeout=60)


async def count_replicas(west: KeyClient) -> int:
    pages = west.paginate(west.list_related_keys, related_region=EAST, limit=1_000)
    return sum([key.key_state == "Enabled" async for page in pages for key in page.keys])


async def fill(dev: DevRegion) -> None:
    """Replicates the keys that the directory still lacks."""
    async with client_of(dev, EAST) as east, client_of(dev, WEST) as west:
        remaining = iter(range(await count_replicas(west), KEYS - TIMED_KEYS))

        async def replicate_some() -> None:
            for _ in remaining:
                key_id = (await east.create_key(multi_region=True)).key_metadata.key_id
                await east.replicate_key(key_id=key_id, replica_region=WEST)

        async with trio.open_nursery() as nursery:
            for _ in range(CALLERS):
                nursery.start_soon(replicate_some)
        if await count_replicas(west) < KEYS:
            times = [await replicate(east, west) * 1_000 for _ in range(TIMED_KEYS)]
            print(f"\nReplicateKey to Enabled: median {median(times):.0f} ms, p90 {quantiles(times, n=10)[-1]:.0f} ms")
            await trio.sleep(FORGET_S)


async def sample_shares(*devs: DevRegion) -> list[float]:
    """Returns, for each pair of regions, the share of a core that its six nodes use during the same time."""

    def used(dev: DevRegion) -> float:
        return sum(processor_seconds(node.pid) for region in (EAST, WEST) for node in dev.nodes(region))

    before, began = list(map(used, devs)), time.monotonic()
    await trio.sleep(SAMPLE_S)
    return [(used(dev) - seconds) / (time.monotonic() - began) for dev, seconds in zip(devs, before, strict=True)]


@pytest.mark.timeout(7_200)
async def test_an_idle_link_takes_under_1_percent_of_a_core(tmp_path: Path) -> None:
    """The link's cost is the difference to six nodes without a link or keys, which run at the same time.

    Regions compare their keys when they start, so the interval after `SETTLE_S` has one comparison in each direction.
    """
    directory = Path(os.environ.get("KEYCLUSTER_MEASURE_DIR") or tmp_path) / "linked"
    with dev_region(directory, *OPTIONS) as linked:
        await fill(linked)
    with dev_region(directory, *OPTIONS) as linked, dev_region(tmp_path / "unlinked", *OPTIONS) as unlinked:
        for region, peer in ((EAST, WEST), (WEST, EAST)):
            async with client_of(unlinked, region) as client:
                await client.remove_region_link(peer_region=peer)
        await trio.sleep(SETTLE_S)
        samples = [await sample_shares(linked, unlinked) for _ in range(round(COMPARE_EVERY_S / SAMPLE_S))]
        for region in (EAST, WEST):
            async with client_of(linked, region) as client:
                leader = (await client.node_status()).leader
                [link] = (await client.at(leader).list_region_links()).links
                assert (link.state, link.connected, link.lag_seconds) == ("active", True, 0), region
                assert region == EAST or await count_replicas(client) >= KEYS
    costs = [with_link - without for with_link, without in samples]
    with_link, without = map(mean, zip(*samples, strict=True))
    print(f"\nidle, of a core: {with_link:.2%} with the link, {without:.2%} without")
    print(f"the link, in each {SAMPLE_S} s: {' '.join(f'{cost:.2%}' for cost in costs)}")
    print(f"the link takes {mean(costs):.2%} of a core, and {median(costs):.2%} between comparisons")
    assert mean(costs) < 0.01
