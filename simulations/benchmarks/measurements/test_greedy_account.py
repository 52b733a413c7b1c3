"""Measures how an account that writes as much as it may affects others. `GREEDY_SECONDS=600` runs it for ten minutes.

It needs enough cores for three nodes and their clients. With fewer, it only measures CPU scheduling.
"""

import os
import shutil
import statistics
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from keycluster import KeyClient
from keycluster.node.kms.upkeep.consensus.disk_space import FLOOR_BYTES
from tests.support.paths import SUPPORT
from tests.support.region.dev_region import DevRegion

SECONDS = float(os.environ.get("GREEDY_SECONDS", "0"))
QUIET_SECONDS = min(SECONDS, 60.0)
PAUSE_S = 0.02
FACTOR_MAX = 3.0
GREEDY, OTHER = "222222222222", "333333333333"

pytestmark = pytest.mark.skipif(not SECONDS, reason="a measurement: GREEDY_SECONDS=600")


async def times(client: KeyClient, seconds: float) -> list[float]:
    """Returns the latencies of sequential CreateKey calls."""
    taken = []
    end = trio.current_time() + seconds
    while (began := trio.current_time()) < end:
        await client.create_key(timeout=30)
        taken.append(trio.current_time() - began)
        await trio.sleep(PAUSE_S)
    return taken


def slowest(taken: list[float]) -> float:
    """The 99th percentile."""
    return statistics.quantiles(taken, n=100)[98]


@pytest.mark.timeout(SECONDS + QUIET_SECONDS + 120)
async def test_others_hardly_notice_a_greedy_account(region: DevRegion, tmp_path: Path) -> None:
    """Other accounts' p99 write latency at most triples, no node stops serving, and no disk fills up."""
    files = {account: tmp_path / f"{account}.json" for account in (GREEDY, OTHER)}
    at_region = ("--endpoints", str(region.endpoints_file))
    for account, file in files.items():
        made = region.command("access-key", "create", *at_region, "--account", account, "--save", str(file))
        assert made.returncode == 0, made.stderr
    async with KeyClient.from_endpoints(files[OTHER]) as client:
        alone = await times(client, QUIET_SECONDS / 2)
        program = SUPPORT / "region/greedy_program.py"
        greedy = subprocess.Popen([sys.executable, program, files[GREEDY]])
        try:
            beside = slowest(await times(client, SECONDS))
            assert greedy.poll() is None
        finally:
            greedy.kill()
            greedy.wait()
        alone += await times(client, QUIET_SECONDS / 2)  # Again, because the machine's speed drifts.
    quiet = slowest(alone)
    print(f"\nCreateKey, 99th percentile: {quiet * 1000:.1f} ms alone, {beside * 1000:.1f} ms beside a greedy account")
    folders = [region.node_folder(node.id) for node in region.nodes()]
    largest = max(sum(path.stat().st_size for path in folder.glob("data/*/*.db*")) for folder in folders)
    free = min(shutil.disk_usage(folder).free for folder in folders)
    print(f"the largest node's log and state take {largest >> 20:,} MiB; {free >> 20:,} MiB are free")
    assert free > FLOOR_BYTES
    assert beside < FACTOR_MAX * quiet
    logs = [path.read_text() for path in region.folder.rglob("*.log")]
    assert len(logs) >= len(region.nodes())
    assert not any("not serving" in text for text in logs)
    assert sum(text.count("this node is the leader") for text in logs) == 1
