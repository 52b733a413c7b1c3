"""Measures a client's slowest calls when the leader, which is also its preferred node, is killed or hangs."""

import os
import signal
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from statistics import median

import pytest
import trio

from keycluster import KeyClient
from tests.support.region.dev_region import DevRegion, dev_region

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
ROUNDS, READERS = 10, 16
BEFORE_S, AFTER_S = 1.0, 4.0


async def slowest_call(call: Callable[[], Awaitable[object]], slowest: dict[str, float], kind: str, end: float) -> None:
    """Repeats the call until `end`. An error fails the test."""
    while (began := trio.current_time()) < end:
        await call()
        slowest[kind] = max(slowest[kind], trio.current_time() - began)


async def measure_round(region: DevRegion, fault: signal.Signals) -> dict[str, float]:
    slowest = {"read": 0.0, "write": 0.0}
    async with KeyClient.from_endpoints(region.endpoints_file) as client:
        key = (await client.create_key()).key_metadata.key_id
        leader = region.node((await client.node_status()).leader)
    async with KeyClient.from_endpoints(region.endpoints_file, az=leader.az) as client, trio.open_nursery() as nursery:
        encrypt = partial(client.encrypt, key_id=key, plaintext=bytes(1_024))
        end = trio.current_time() + BEFORE_S + AFTER_S
        nursery.start_soon(slowest_call, client.create_key, slowest, "write", end)
        for _ in range(READERS):
            nursery.start_soon(slowest_call, encrypt, slowest, "read", end)
        await trio.sleep(BEFORE_S)
        leader.signal(fault)
    if fault is signal.SIGSTOP:
        leader.signal(signal.SIGCONT)  # Otherwise it would ignore the SIGTERM that ends the region.
    return slowest


@pytest.mark.timeout(600)
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "stopped"])
async def test_no_call_fails(tmp_path: Path, fault: signal.Signals) -> None:
    rounds = []
    for number in range(ROUNDS):
        with dev_region(tmp_path / f"region{number}") as region:
            rounds.append(await measure_round(region, fault))
    for kind in ("read", "write"):
        times = [slowest[kind] for slowest in rounds]
        print(f"\nthe slowest {kind} of {ROUNDS} rounds: median {median(times):.2f} s, at most {max(times):.2f} s")
