"""Measures the garbage collector's longest pause in a node that caches many keys with their own policies.

It needs root, because it runs a script inside the node, which forbids that to its own user.
"""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import batched
from pathlib import Path
from statistics import median

import pytest

from keycluster import read_endpoints
from keycluster.simulations.benchmarks.processes import Region
from tests.support.policy_region import allow, policy
from tests.support.region.many_accounts import for_all
from tests.support.waiting import wait_for

COMMIT = os.environ.get("KEYCLUSTER_BESIDE")
pytestmark = pytest.mark.skipif(not COMMIT, reason="a measurement: KEYCLUSTER_BESIDE=COMMIT")
KEYS = int(os.environ.get("KEYCLUSTER_KEYS", "20000"))
ROUNDS = 9
RATIO_MAX = 0.2
COLLECT = """
import gc, os, time
began = time.thread_time()
gc.collect()
with open({path!r} + ".new", "w") as file:
    file.write(str(time.thread_time() - began))
os.rename({path!r} + ".new", {path!r})
"""


def use_many_keys(node: Region) -> None:
    endpoints = read_endpoints(node.endpoints_file)

    async def create_and_use(client, numbers):
        owner = allow("kms:*", (await client.sts.get_caller_identity()).arn)
        for number in numbers:
            condition = {"StringEquals": {"kms:EncryptionContext:tenant": f"tenant-{number}"}}
            tenant = allow(["kms:Decrypt", "kms:GenerateDataKey*"], owner["Principal"], Condition=condition)
            key = (await client.create_key(policy=policy(owner, tenant))).key_metadata.key_id
            await client.encrypt(key_id=key, plaintext=b"x")

    for_all(lambda _: endpoints, batched(range(KEYS), 250, strict=False), create_and_use)


def full_collection_ms(node: Region, folder: Path) -> float:
    """Forces the collection, so that it finds all keys. An unforced one may come when only four fifths are cached."""
    script, result = folder / "collect.py", folder / "seconds"
    script.write_text(COLLECT.format(path=str(result)))
    result.unlink(missing_ok=True)
    sys.remote_exec(node.server_pids()[0], script)
    wait_for(result.exists)
    return 1e3 * float(result.read_text())


@pytest.mark.timeout(1_800)
def test_the_longest_pause_is_a_fifth_of_what_it_was(nodes_beside: list[Region], tmp_path: Path) -> None:
    with ThreadPoolExecutor() as pool:
        list(pool.map(use_many_keys, nodes_beside))
    rounds = [[full_collection_ms(node, tmp_path) for node in nodes_beside] for _ in range(ROUNDS)]
    then, now = map(median, zip(*rounds, strict=True))
    ratio = median(now / then for then, now in rounds)
    print(f"\nA full collection with {KEYS:,} keys: {now:.0f} ms, and {then:.0f} ms at {COMMIT}: {ratio:.2f}")
    assert ratio <= RATIO_MAX
