"""Measures Encrypt at this checkout and at an earlier commit in turns, to show the effect of a change."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, chdir
from pathlib import Path
from statistics import median
from unittest.mock import patch

import pytest
import trio

from keycluster.simulations.benchmarks.light import Load, connect, count_frame_replies, count_http_responses, drive
from keycluster.simulations.benchmarks.processes import Region, processor_seconds, region
from keycluster.simulations.benchmarks.ready_made import aws_unit, logged_in, native_unit
from tests.support.region.closed_loop import new_key
from tests.support.released import unpack

COMMIT = os.environ.get("KEYCLUSTER_BESIDE")
pytestmark = pytest.mark.skipif(not COMMIT, reason="a measurement: KEYCLUSTER_BESIDE=COMMIT")
ROUNDS = 40
SECONDS = 0.35
"""The duration of one measurement. It is short, because a shared machine's speed changes within seconds."""
NOISE = 1.1


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[Region]]:
    """Starts two single-process nodes: one from the earlier commit (not compiled), and one from this checkout."""
    unpack(COMMIT, tmp_path / "source")
    with ExitStack() as stack:
        with chdir(tmp_path / "source"), patch.dict(os.environ, PYTHONPATH=str(tmp_path / "source")):
            earlier = stack.enter_context(region(tmp_path / "earlier", nodes=1))
        yield [earlier, stack.enter_context(region(tmp_path / "today", nodes=1))]


def a_round(node: Region, key: str, api: str, connections: int) -> tuple[float, float]:
    """Returns the Encrypt calls per second, and the node's CPU time per call."""
    address, pid, endpoints = node.first_node()[api].removeprefix("http://"), node.first_node()["pid"], node.endpoints()
    secrets = endpoints["access_key_id"], endpoints["secret_access_key"]
    if api == "aws":
        unit, count = aws_unit(address, key, *secrets), count_http_responses
        sockets = [connect(address, tls=False) for _ in range(connections)]
    else:
        unit, count = native_unit("Encrypt", key), count_frame_replies
        sockets = [logged_in(address, *secrets) for _ in range(connections)]
    used = processor_seconds(pid)
    rate = drive(Load(unit, count, in_flight=1, seconds=SECONDS, warm_up_seconds=0), sockets)
    used = processor_seconds(pid) - used
    for one in sockets:
        one.close()
    return rate, used / SECONDS / rate


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("api", "connections"), [("aws", 16), ("native", 64)])
def test_encrypt_costs_no_more_than_before(nodes: list[Region], api: str, connections: int) -> None:
    keys = [trio.run(new_key, node) for node in nodes]
    rounds = [[a_round(*pair, api, connections) for pair in zip(nodes, keys, strict=True)] for _ in range(ROUNDS)]
    rate, used = (median(today[figure] / earlier[figure] for earlier, today in rounds) for figure in (0, 1))
    print(f"\n{api}, {connections} connections, against {COMMIT}: {rate:.2f} of the rate, {used:.2f} of processor time")
    assert used <= NOISE
