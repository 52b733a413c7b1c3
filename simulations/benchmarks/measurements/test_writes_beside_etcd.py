"""Compares CreateKey on three nodes with etcd's puts on three, in turns and on the same disk.

Needs `etcd` and etcd's load generator, `benchmark`, on the PATH. `tests/README.md` says how to get them.
"""

import os
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from statistics import median
from urllib.request import ProxyHandler, build_opener

import pytest
import trio

from keycluster import KeyClient
from keycluster.simulations.benchmarks.processes import processor_seconds
from tests.support.ports import free_port
from tests.support.region.closed_loop import CALLERS, calls_a_second
from tests.support.region.dev_region import COMMAND_S_MAX, HOST, START_S_MAX, DevRegion

pytestmark = [
    pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1"),
    pytest.mark.skipif(not (shutil.which("etcd") and shutil.which("benchmark")), reason="etcd isn't installed"),
]
ROUNDS = 10
KEYS_A_ROUND = 2_000
PUTS_A_ROUND = 10_000
VALUE_BYTES = 1_024


@contextmanager
def etcd(folder: Path) -> Iterator[dict[int, str]]:
    """Runs three etcd members, and yields their client URLs, keyed by pid."""
    peers = {name: f"http://{HOST}:{free_port()}" for name in ("e1", "e2", "e3")}
    members = {}
    with ExitStack() as stack:
        for name, peer in peers.items():
            url = f"http://{HOST}:{free_port()}"
            options = {
                "name": name,
                "data-dir": folder / name,
                "listen-peer-urls": peer,
                "initial-advertise-peer-urls": peer,
                "listen-client-urls": url,
                "advertise-client-urls": url,
                "initial-cluster": ",".join(map("=".join, peers.items())),
            }
            command = ["etcd", *(f"--{option}={value}" for option, value in options.items())]
            member = stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL))
            stack.callback(member.kill)
            members[member.pid] = url
        deadline = time.monotonic() + START_S_MAX
        while not all(map(is_healthy, members.values())):
            assert time.monotonic() < deadline, "etcd doesn't start"
            time.sleep(0.1)
        yield members


def is_healthy(url: str) -> bool:
    with suppress(OSError), build_opener(ProxyHandler({})).open(f"{url}/health", timeout=1):
        return True
    return False


def puts_a_second(members: dict[int, str]) -> float:
    """Measures puts over one connection to the leader, which is etcd's best case."""
    options = (
        f"--endpoints={','.join(members.values())} --target-leader --conns=1 --clients={CALLERS} "
        f"--total={PUTS_A_ROUND} --key-space-size={2**31} --val-size={VALUE_BYTES}"
    )
    said = subprocess.check_output(
        ["benchmark", "put", *options.split()], stderr=subprocess.DEVNULL, text=True, timeout=COMMAND_S_MAX
    )
    assert "Error distribution" not in said, said
    return float(re.search(r"Requests/sec:\s+([\d.]+)", said)[1])


async def keys_a_second(region: DevRegion) -> float:
    async with KeyClient.from_endpoints(region.endpoints_file) as client:
        return await calls_a_second(client.create_key, KEYS_A_ROUND)


@pytest.mark.timeout(600)
def test_keys_are_made_at_half_the_rate_of_puts(region: DevRegion, tmp_path: Path) -> None:
    with etcd(tmp_path) as members:
        ours = [node.pid for node in region.nodes()]
        before = [sum(map(processor_seconds, pids)) for pids in (ours, members)]
        rounds = [(trio.run(keys_a_second, region), puts_a_second(members)) for _ in range(ROUNDS)]
        key_s = (sum(map(processor_seconds, ours)) - before[0]) / (ROUNDS * KEYS_A_ROUND)
        put_s = (sum(map(processor_seconds, members)) - before[1]) / (ROUNDS * PUTS_A_ROUND)
    keys, puts = map(median, zip(*rounds, strict=True))
    ratio = median(of_ours / of_etcd for of_ours, of_etcd in rounds)
    print(
        f"\n{keys:,.0f} keys and {puts:,.0f} puts a second: {ratio:.2f}; "
        f"processor time of all three nodes for one: {key_s * 1e6:,.0f} and {put_s * 1e6:,.0f} µs"
    )
    assert ratio >= 0.5
