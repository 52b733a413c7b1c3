"""Measures the cost of an idle node and of scraping it, in CPU time, which other programs barely affect."""

import os
import time
from http.client import HTTPConnection
from statistics import median
from urllib.parse import urlsplit

import pytest
import trio

from keycluster import KeyClient
from keycluster.cli.dev.runner import DELIVER_SECONDS, DIGEST_SECONDS
from keycluster.node.common.monitoring.listener import KEPT_S
from keycluster.simulations.benchmarks.processes import processor_seconds
from tests.support.region.dev_region import DevRegion, NodeEndpoint

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
# The leader generates an RSA key for the first digest, once per region.
SETTLE_S = DELIVER_SECONDS + DIGEST_SECONDS + 15
IDLE_S = DIGEST_SECONDS
SCRAPES = 11
SCRAPE_EVERY_S = 15
CALLERS = 32


def scrape(node: NodeEndpoint) -> float:
    """Returns the node's CPU time for one scrape, from connecting to the end of the response."""
    before = processor_seconds(node.pid)
    connection = HTTPConnection(urlsplit(node.metrics).netloc, timeout=10)
    try:
        connection.request("GET", "/metrics")
        assert b'operation="Encrypt"' in connection.getresponse().read()
    finally:
        connection.close()
    return processor_seconds(node.pid) - before


@pytest.mark.timeout(300)
def test_an_idle_node_takes_under_2_percent_of_a_core(region: DevRegion) -> None:
    """Checks all three nodes, including the leader."""
    time.sleep(SETTLE_S)
    before, began = {node: processor_seconds(node.pid) for node in region.nodes()}, time.monotonic()
    time.sleep(IDLE_S)
    shares = {
        node.id: (processor_seconds(node.pid) - used) / (time.monotonic() - began) for node, used in before.items()
    }
    print("\nidle, of a core:", ", ".join(f"{name} {share:.2%}" for name, share in shares.items()))
    assert max(shares.values()) < 0.02


async def test_scrapes_take_under_1_percent_of_a_busy_node(region: DevRegion) -> None:
    """A node has one core, so the CPU time of scrapes reduces its peak rate.

    Rates vary by more than 1 % from second to second, so the load pauses and each scrape is measured alone.
    """
    node, costs, calls = region.node("n1"), [], 0
    async with KeyClient.from_endpoints(region.endpoints_file) as client:
        key = (await client.create_key()).key_metadata.key_id

        async def call(until: float) -> None:
            nonlocal calls
            while trio.current_time() < until:
                await client.at(node.id).encrypt(key_id=key, plaintext=b"x")
                calls += 1

        before = processor_seconds(node.pid)
        for _ in range(SCRAPES):
            async with trio.open_nursery() as nursery:
                for _ in range(CALLERS):
                    nursery.start_soon(call, trio.current_time() + 1.1 * KEPT_S)  # No scrape gets a cached response.
            costs.append(scrape(node))
        call_s, scrape_s = (processor_seconds(node.pid) - before - sum(costs)) / calls, median(costs)
    print(
        f"\na scrape takes {scrape_s * 1000:.1f} ms, as {scrape_s / call_s:.0f} Encrypts do: of the highest rate "
        f"{scrape_s / SCRAPE_EVERY_S:.3%} at one every {SCRAPE_EVERY_S} s, {scrape_s:.2%} at one a second"
    )
    assert scrape_s / SCRAPE_EVERY_S < 0.01
