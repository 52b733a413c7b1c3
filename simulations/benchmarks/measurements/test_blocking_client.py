"""Measures `SyncKeyClient`: the memory of `map`, and 32 threads on one client against release 0.4.0."""

import os
import statistics
import subprocess
import sys

import pytest

from tests.support.region.dev_region import dev_region
from tests.support.released import released_python

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
ROUNDS = 20

START = """
import re, sys, time
from concurrent.futures import ThreadPoolExecutor
from keycluster import SyncKeyClient
client = SyncKeyClient.from_endpoints(sys.argv[1])
key = client.create_key().key_metadata.key_id
"""
RATE_OF_THREADS = """
def calls(_):
    return len([client.encrypt(key_id=key, plaintext=bytes(32)) for _ in range(200)])
with ThreadPoolExecutor(32) as pool:
    began = time.perf_counter()
    print(sum(pool.map(calls, range(32))) / (time.perf_counter() - began))
"""
PEAK_MIB_OF_MAP = r"""
items = ({"plaintext": number.to_bytes(32)} for number in range(int(sys.argv[2])))
assert sum(bool(result.ciphertext_blob) for result in client.map(client.encrypt, items, key_id=key)) == int(sys.argv[2])
print(int(re.search(r"VmHWM:\s*(\d+)", open("/proc/self/status").read())[1]) / 1024)
"""


@pytest.fixture
def measure(tmp_path):
    def run(python, program, *arguments):
        command = [python, "-P", "-c", START + program, region.endpoints_file, *map(str, arguments)]
        return float(subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=600).stdout)

    with dev_region(tmp_path / "region", "--nodes", "1") as region:
        yield run


@pytest.mark.timeout(900)
def test_threads_are_no_slower_than_in_release_0_4_0(measure):
    pythons = sys.executable, released_python("0.4.0")
    rounds = [[measure(python, RATE_OF_THREADS) for python in pythons] for _ in range(ROUNDS)]
    ratios = [new / old for new, old in rounds]
    print(f"32 threads: {statistics.median(ratios):.2f} of 0.4.0's rate ({min(ratios):.2f} to {max(ratios):.2f})")
    assert statistics.median(ratios) >= 1


@pytest.mark.timeout(900)
def test_the_memory_of_map_does_not_grow(measure):
    few, many = (measure(sys.executable, PEAK_MIB_OF_MAP, count) for count in (100_000, 1_000_000))
    print(f"peak memory: {few:.1f} MiB with 100,000 values, {many:.1f} MiB with 1,000,000")
    assert many < 1.05 * few
