"""Measures the memory of `SyncKeyClient.map`."""

import os
import subprocess
import sys

import pytest

from tests.support.region.dev_region import dev_region

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")

START = """
import re, sys
from keycluster import SyncKeyClient
client = SyncKeyClient.from_endpoints(sys.argv[1])
key = client.create_key().key_metadata.key_id
"""
PEAK_MIB_OF_MAP = r"""
items = ({"plaintext": number.to_bytes(32)} for number in range(int(sys.argv[2])))
assert sum(bool(result.ciphertext_blob) for result in client.map(client.encrypt, items, key_id=key)) == int(sys.argv[2])
print(int(re.search(r"VmHWM:\s*(\d+)", open("/proc/self/status").read())[1]) / 1024)
"""


@pytest.fixture
def measure(tmp_path):
    def run(program, *arguments):
        command = [sys.executable, "-P", "-c", START + program, region.endpoints_file, *map(str, arguments)]
        return float(subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=600).stdout)

    with dev_region(tmp_path / "region", "--nodes", "1") as region:
        yield run


@pytest.mark.timeout(900)
def test_the_memory_of_map_does_not_grow(measure):
    few, many = (measure(PEAK_MIB_OF_MAP, count) for count in (100_000, 1_000_000))
    print(f"peak memory: {few:.1f} MiB with 100,000 values, {many:.1f} MiB with 1,000,000")
    assert many < 1.05 * few
