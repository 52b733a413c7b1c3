"""Measures a node's memory during a usage report over 10,000,000 records, with the limit of a 1 GiB container.

Needs root: the node reads its limit from a file in a private mount namespace. `KEYCLUSTER_TRAIL` names a directory in
which the generated trail is kept between runs.
"""

import os
import shutil
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from keycluster import SyncKeyClient
from tests.support.region.dev_region import DevRegion
from tests.support.region.large_trail import NODES, RARE_USER, write_trail

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
RECORDS = 10_000_000
ACCOUNT = "111122223333"
LIMIT = 1 << 30
LIMITED = (
    "mount -t tmpfs none /sys/fs/cgroup && mkdir /sys/fs/cgroup/memory && "
    f'echo {LIMIT} | tee /sys/fs/cgroup/memory.max > /sys/fs/cgroup/memory/memory.limit_in_bytes && exec "$@"'
)
UNSHARE = ["unshare", "--mount", "--propagation", "private", "sh", "-c", LIMITED, "sh", sys.executable]
PROGRAM = ("-c", f"import os, sys; os.execvp('unshare', {UNSHARE} + ['-m', 'keycluster'] + sys.argv[1:])")


def search(client: SyncKeyClient) -> None:
    token = None
    while not (page := client.lookup_events(next_token=token)).events:
        token = page.next_token
        assert token


def search_and_report(endpoints: Path):
    with SyncKeyClient.from_endpoints(endpoints, timeout=60) as client:
        search(client)
        client.lookup_events(principal=f"user/{RARE_USER}")
        while (usage := client.get_usage()).status.computed_at is None:
            time.sleep(1)
        search(client)
        return usage


@pytest.mark.timeout(3_600)
def test_the_processes_of_a_node_stay_within_its_container(tmp_path):
    trail = Path(os.environ.get("KEYCLUSTER_TRAIL", tmp_path / "trail"))
    if not trail.exists():
        write_trail(trail, ACCOUNT, records=RECORDS, seconds=21_000, keys=100_000)
    region = DevRegion(tmp_path / "region", "--nodes", "1", "--processes", "2", "--account", ACCOUNT, program=PROGRAM)
    peaks = {}
    try:
        node = psutil.Process(region.start().nodes()[0].pid)
        shutil.copytree(trail, region.folder / "objects", dirs_exist_ok=True)
        with ThreadPoolExecutor(1) as pool:
            begun, report = time.monotonic(), pool.submit(search_and_report, region.endpoints_file)
            while not report.done():
                for process in (node, *node.children(recursive=True)):
                    with suppress(OSError, IndexError):  # The kernel's high-water mark misses no short peak.
                        status = Path(f"/proc/{process.pid}/status").read_text()
                        peaks[process.pid] = int(status.split("VmHWM:")[1].split()[0]) << 10
                time.sleep(0.1)
        seconds, calls = time.monotonic() - begun, sum(month.calls for month in report.result().months)
    finally:
        region.stop()
    each = " + ".join(str(peak >> 20) for peak in peaks.values())
    print(f"\n{calls:,} calls in {seconds:.0f} s; peak resident memory: {each} = {sum(peaks.values()) >> 20} MiB")
    assert calls == -(-RECORDS // len(NODES)) * len(NODES)
    assert sum(peaks.values()) < LIMIT
