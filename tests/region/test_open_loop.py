"""Latencies of a node at half of its capacity, over minutes: so with deliveries, digests and checkpoints in between."""

import json
import os
import subprocess
import sys
from itertools import repeat
from pathlib import Path
from statistics import median

import pytest
import trio

from keycluster import KeyClient
from keycluster.simulations.benchmarks.processes import Region, region
from tests.region.closed_loop import a_round

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
SECONDS = int(os.environ.get("KEYCLUSTER_OPEN_LOOP_SECONDS", "300"))
ROUNDS = 5


async def capacity(one: Region) -> float:
    """The highest rate of one `KeyClient`."""
    async with KeyClient.from_endpoints(one.endpoints_file) as client:
        keys = repeat((await client.create_key()).key_metadata.key_id)
        return median([(await a_round(client, keys, one.first_node()["pid"]))[0] for _ in range(ROUNDS)])


@pytest.mark.timeout(SECONDS + 120)
def test_at_half_of_its_capacity_a_node_answers_evenly(tmp_path: Path) -> None:
    """The load has a process of its own: in this one, the collection of pytest's garbage would count as a pause."""
    with region(tmp_path / "region", nodes=1) as one:
        rate = trio.run(capacity, one) / 2
        load = ["--endpoints", str(one.endpoints_file), "--rate", f"{rate:.0f}", "--seconds", str(SECONDS), "--json"]
        done = subprocess.run([sys.executable, "-m", "keycluster", "bench", *load], capture_output=True, check=False)
    assert done.returncode == 0, done.stderr
    latency = json.loads(done.stdout)["latency_ms"]
    print(f"\n{rate:,.0f} calls a second for {SECONDS} s, in ms: {latency}")
    assert latency["p99"] <= 4 * latency["p50"]
    assert latency["max"] <= 50
