"""Measures the CPU time of an idle link with many replicated keys, and the time from ReplicateKey to `Enabled`."""

import os
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from statistics import median, quantiles

import pytest
import trio

from keycluster import KeyClient, errors
from keycluster.cli.dev.runner import DELIVER_SECONDS, DIGEST_SECONDS
from keycluster.node.multi_region.replicator import COMPARE_EVERY_S
from keycluster.simulations.benchmarks.processes import processor_seconds
from tests.support.region.dev_region import DevRegion, dev_region

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
EAST, WEST = "us-east-1", "eu-west-1"
KEYS = 10_000
TIMED_KEYS = 100
CALLERS = 16
SETTLE_S = DELIVER_SECONDS + DIGEST_SECONDS + 15  # The audit records of the setup are delivered and signed.
IDLE_S = DIGEST_SECONDS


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


async def idle_shares(
    dev: DevRegion, begin: Callable[[], Awaitable[object]] = trio.lowlevel.checkpoint
) -> dict[str, float]:
    """Returns the share of a core that each region's three nodes use together."""
    await trio.sleep(SETTLE_S)

    def used(region: str) -> float:
        return sum(processor_seconds(node.pid) for node in dev.nodes(region))

    before, began = {region: used(region) for region in (EAST, WEST)}, time.monotonic()
    await begin()
    await trio.sleep(IDLE_S)
    return {region: (used(region) - seconds) / (time.monotonic() - began) for region, seconds in before.items()}


@pytest.mark.timeout(3_600)
async def test_an_idle_link_takes_under_1_percent_of_a_core(tmp_path: Path) -> None:
    """The link's cost is the difference to the same six nodes, with the same keys, after the link is removed.

    A change to the link starts a comparison in both directions. Its CPU time is spread over the comparisons' interval.
    """
    with dev_region(tmp_path / "dev", "--regions", f"{EAST},{WEST}", "--nodes", "3") as dev:
        east, west = (KeyClient.from_endpoints(dev.endpoints_file, region=name, timeout=60) for name in (EAST, WEST))
        async with east, west:
            began, remaining = time.monotonic(), iter(range(KEYS - TIMED_KEYS))

            async def replicate_some() -> None:
                for _ in remaining:
                    await replicate(east, west)

            async with trio.open_nursery() as nursery:
                for _ in range(CALLERS):
                    nursery.start_soon(replicate_some)
            print(f"\n{CALLERS} callers replicate {(KEYS - TIMED_KEYS) / (time.monotonic() - began):.0f} keys a second")
            times = [await replicate(east, west) * 1_000 for _ in range(TIMED_KEYS)]
            print(f"ReplicateKey to Enabled: median {median(times):.0f} ms, p90 {quantiles(times, n=10)[-1]:.0f} ms")
            linked = await idle_shares(dev)
            comparing = await idle_shares(
                dev, partial(east.update_region_link, peer_region=WEST, add_accounts=["1" * 12])
            )
            for client, peer in ((east, WEST), (west, EAST)):
                leader = (await client.node_status()).leader
                [link] = (await client.at(leader).list_region_links()).links
                assert (link.state, link.connected, link.lag_seconds) == ("active", True, 0), peer
            await east.remove_region_link(peer_region=WEST)
            await west.remove_region_link(peer_region=EAST)
            unlinked = await idle_shares(dev)
    for region in (EAST, WEST):
        print(f"{region}, idle, of a core: {linked[region]:.2%} with the link, {unlinked[region]:.2%} without")
    comparison_s = (sum(comparing.values()) - sum(linked.values())) * IDLE_S
    share = sum(linked.values()) - sum(unlinked.values()) + comparison_s / COMPARE_EVERY_S
    print(
        f"a comparison takes at most {comparison_s:.1f} s of CPU time; with them, the link takes {share:.2%} of a core"
    )
    assert share < 0.01
