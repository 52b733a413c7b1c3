"""Measures the cost of using very many keys at the same time. KEYCLUSTER_TURNS_KEYS sets their number."""

import os
from collections.abc import Iterator
from itertools import cycle
from pathlib import Path
from statistics import median

import pytest

from keycluster import KeyClient
from keycluster.simulations.benchmarks.bench import grow_to, use_each
from keycluster.simulations.benchmarks.processes import region, resident_mib
from tests.support.region.closed_loop import CALLS_A_ROUND, a_round, calls_a_second

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
MANY = int(os.environ.get("KEYCLUSTER_TURNS_KEYS", "100000"))
FEW = 1_000
ROUNDS = 10


async def describe_rate(client: KeyClient, keys: Iterator[str]) -> float:
    return await calls_a_second(lambda: client.describe_key(key_id=next(keys)), CALLS_A_ROUND)


@pytest.mark.timeout(1_500 + MANY // 300)
async def test_many_keys_in_turns_cost_little_more_than_few(tmp_path: Path) -> None:
    """The client has its own core and may be the bottleneck, so the node's CPU time is measured too."""
    with region(tmp_path / "region", nodes=1) as one:
        async with KeyClient.from_endpoints(one.endpoints_file) as client:
            await client.set_account_quota(account=one.endpoints()["account"], keys_max=MANY, bytes_max=10_000 * MANY)
            keys = await grow_to(client, MANY, print)
        one.stop()
        start_s = one.start()
        pid = one.first_node()["pid"]
        print(f"start: {start_s:.1f} s, {resident_mib(pid):.0f} MiB")
        async with KeyClient.from_endpoints(one.endpoints_file) as client:
            await use_each(client, keys)
            few, many = cycle(keys[:FEW]), cycle(keys)
            rounds = [(await a_round(client, few, pid), await a_round(client, many, pid)) for _ in range(ROUNDS)]
            describes = median([await describe_rate(client, many) / await describe_rate(client, few) for _ in range(3)])
        by_rate = median(of_many[0] / of_few[0] for of_few, of_many in rounds)
        by_processor = median(of_few[1] / of_many[1] for of_few, of_many in rounds)
        print(
            f"{len(keys):,} keys against {FEW:,}: {by_rate:.2f} of the rate, {by_processor:.2f} by processor time; "
            f"{median(of_many[0] for _, of_many in rounds):,.0f} calls a second, {resident_mib(pid):.0f} MiB; "
            f"DescribeKey {describes:.2f} of the rate"
        )
    assert min(by_rate, by_processor) >= 0.7
    assert describes >= 0.6
