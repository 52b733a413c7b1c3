"""Measures a node's latencies at half its capacity, over minutes that include deliveries, digests and checkpoints."""

import json
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import repeat
from pathlib import Path
from statistics import median

import pytest
import trio

from keycluster import KeyClient
from keycluster.simulations.benchmarks.processes import Region, region
from keycluster.simulations.benchmarks.steady_rate import SteadyResult
from tests.support.region.closed_loop import a_round

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
SECONDS = int(os.environ.get("KEYCLUSTER_OPEN_LOOP_SECONDS", "300"))
ROUNDS = 5
SYNC_EVERY_S = 0.013  # Out of phase with periodic work that runs every 10 or 100 ms.


async def capacity(one: Region) -> float:
    """The highest rate of one `KeyClient`."""
    async with KeyClient.from_endpoints(one.endpoints_file) as client:
        keys = repeat((await client.create_key()).key_metadata.key_id)
        return median([(await a_round(client, keys, one.first_node()["pid"]))[0] for _ in range(ROUNDS)])


def bare_syncs(path: Path) -> dict[str, float]:
    """Returns the latencies of small synced writes over `SECONDS`, in ms. Each response waits for a similar sync."""
    taken, began = SteadyResult(), time.monotonic()
    with path.open("wb", buffering=0) as file:
        for number in range(int(SECONDS / SYNC_EVERY_S)):
            time.sleep(max(0, began + number * SYNC_EVERY_S - time.monotonic()))
            before = time.monotonic()
            os.pwrite(file.fileno(), bytes(1_000), number % 64 * 1_000)
            os.fdatasync(file.fileno())
            taken.note(time.monotonic() - before)
    return taken.percentiles()


@pytest.mark.timeout(SECONDS + 120)
def test_at_half_of_its_capacity_a_node_answers_evenly(tmp_path: Path) -> None:
    """The load runs in its own process, because pytest's garbage collection would count as a pause."""
    with region(tmp_path / "region", nodes=1) as one, ThreadPoolExecutor(1) as beside:
        rate = trio.run(capacity, one) / 2
        load = ["--endpoints", str(one.endpoints_file), "--rate", f"{rate:.0f}", "--seconds", str(SECONDS), "--json"]
        syncs = beside.submit(bare_syncs, tmp_path / "syncs")
        done = subprocess.run(
            [sys.executable, "-m", "keycluster", "test", "bench", *load], capture_output=True, check=False
        )
    assert done.returncode == 0, done.stderr
    latency = json.loads(done.stdout)["latency_ms"]
    print(f"\n{rate:,.0f} calls a second for {SECONDS} s, in ms: {latency}\nbare syncs beside them: {syncs.result()}")
    assert latency["p99"] <= 4 * latency["p50"]
    assert latency["max"] <= 50
