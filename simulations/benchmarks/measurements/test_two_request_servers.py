"""Measures the gain from a second request server, on two cores that are shared with the load."""

import os
import time
from pathlib import Path
from statistics import median

import pytest
import trio

from keycluster.simulations.benchmarks.light import Load, connect, count_http_responses, drive
from keycluster.simulations.benchmarks.processes import Region, processor_seconds, region
from keycluster.simulations.benchmarks.ready_made import aws_unit
from tests.support.region.closed_loop import new_key

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
CONNECTIONS = 128
ROUNDS = 10
SECONDS = 1.0


def a_round(node: Region, pids: list[int], key: str) -> tuple[float, float, float]:
    """Returns the AWS API's Encrypt calls per second, the node's CPU time per call, and the cores used by the load."""
    address, endpoints = node.first_node()["aws"].removeprefix("http://"), node.endpoints()
    unit = aws_unit(address, key, endpoints["access_key_id"], endpoints["secret_access_key"])
    sockets = [connect(address, tls=False) for _ in range(CONNECTIONS)]
    used, own = sum(map(processor_seconds, pids)), time.process_time()
    rate = drive(Load(unit, count_http_responses, in_flight=1, seconds=SECONDS, warm_up_seconds=0), sockets)
    used, own = sum(map(processor_seconds, pids)) - used, time.process_time() - own
    for one in sockets:
        one.close()
    return rate, used / SECONDS / rate, own / SECONDS


def test_two_servers_answer_nearly_twice_as_much(tmp_path: Path) -> None:
    """One server has a core to itself. Two share theirs with the load, so their rate is scaled to two cores."""
    spare = len(os.sched_getaffinity(0)) - 2
    with region(tmp_path / "one", nodes=1) as one, region(tmp_path / "two", nodes=1, processes=2) as two:
        nodes = [(node, node.server_pids(), trio.run(new_key, node)) for node in (one, two)]
        rounds = [[a_round(*node) for node in nodes] for _ in range(ROUNDS)]
    as_measured = median(of_two[0] / of_one[0] for of_one, of_two in rounds)
    scaled = median(of_two[0] / of_one[0] * 2 / (2 - max(0, of_two[2] - spare)) for of_one, of_two in rounds)
    for name, taken in zip(("one", "two"), zip(*rounds, strict=True), strict=True):
        rate, used, _ = map(median, zip(*taken, strict=True))
        print(f"\n{name}: {rate:,.0f} a second, {used * 1e6:.0f} µs each", end="")
    print(f"\ntwo against one: {as_measured:.2f}, and {scaled:.2f} without the load's share")
    assert scaled >= 1.7
