"""Measures how the CPU time of start-up and of operators' commands grows from 10,000 keys to 100,000."""

import os
import subprocess
from pathlib import Path
from statistics import median

import psutil
import pytest

from tests.support.processes import THIS_CHECKOUT
from tests.support.region.archived_region import FIRST, ArchivedRegion, until_archived
from tests.support.region.closed_loop import calls_a_second

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
MANY = int(os.environ.get("KEYCLUSTER_KEYS", "100000"))
ROUNDS = 3
RATIO_MAX = 12


def node_cpu_s(region: ArchivedRegion) -> float:
    node = psutil.Process(region.pid(FIRST))
    return sum(sum(process.cpu_times()[:4]) for process in (node, *node.children(recursive=True)))


def command_cpu_s(region: ArchivedRegion, *words: str, shows: str) -> float:
    """Returns the CPU time of the command and of the node. `doctor` may fail, because the region has only one node."""
    before = node_cpu_s(region) + sum(os.times()[2:4])
    command = [*THIS_CHECKOUT, *words, "--endpoints", str(region.endpoints)]
    done = subprocess.run(command, cwd=region.folder, capture_output=True, text=True, timeout=600, check=False)
    assert shows in done.stdout, done.stdout + done.stderr
    assert "respond" not in done.stdout, done.stdout  # A timeout would hide the rest of the work.
    return node_cpu_s(region) + sum(os.times()[2:4]) - before


async def measure_round(region: ArchivedRegion) -> dict[str, float]:
    region.stop(FIRST)
    region.start(FIRST)
    async with region.client() as client:
        await region.until_all_serve(client)
    (region.folder / "region.backup").unlink(missing_ok=True)
    return {
        "start-up": node_cpu_s(region),
        "status": command_cpu_s(region, "status", shows=FIRST),
        "doctor": command_cpu_s(region, "doctor", shows="archive"),
        "backup": command_cpu_s(region, "backup", "create", "region.backup", shows="region.backup"),
    }


@pytest.mark.timeout(3_600)
async def test_ten_times_the_keys_cost_at_most_twelve_times_as_much(tmp_path: Path) -> None:
    (tmp_path / "archive").mkdir()
    medians = []
    with ArchivedRegion(tmp_path / "region", str(tmp_path / "archive")) as region:
        await region.found()
        region.run("account", "quota", "123456789012", "--keys", str(MANY))
        for new_keys in (MANY // 10, MANY - MANY // 10):
            async with region.client() as client:
                await calls_a_second(client.create_key, new_keys)
                await until_archived(client)
            rounds = [await measure_round(region) for _ in range(ROUNDS)]
            medians.append({name: median(one[name] for one in rounds) for name in rounds[0]})
    few, many = medians
    for name in few:
        print(f"\n{name}: {few[name]:.1f} s and {many[name]:.1f} s, {many[name] / few[name]:.1f} times", end="")
    assert all(many[name] <= RATIO_MAX * few[name] for name in few)
