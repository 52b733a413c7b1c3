"""The CPU time that the most expensive requests take from a real node's event loop, and from its other threads."""

import os
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.expensive_requests import ABUSES, Tenant
from tests.support.region.callers import ACCOUNT, Callers
from tests.support.region.dev_region import dev_region

LOOP_MS_MAX = 20.0
ROUNDS = 3
"""The number of times that each request is measured. Only the fastest counts, because the others include noise."""
ONLY = os.environ.get("KEYCLUSTER_ONLY", "")

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")


def cpu_ms(pid: int) -> tuple[float, float]:
    """The CPU time of the main thread, which runs the event loop, and of all other threads."""
    tasks = {int(task.name): task / "schedstat" for task in Path(f"/proc/{pid}/task").iterdir()}
    used = {thread: int(stat.read_text().split()[0]) / 1e6 for thread, stat in tasks.items()}
    return used.pop(pid), sum(used.values())


def measure(pid: int, send: Callable[[], str]) -> tuple[float, float, str]:
    while True:
        loop, others = cpu_ms(pid)
        outcome = send()
        if outcome != "ThrottlingException":  # The account pays for the requests before this one.
            break
        time.sleep(0.2)
    time.sleep(0.005)  # The kernel updates the counters when a thread stops running.
    loop_after, others_after = cpu_ms(pid)
    return loop_after - loop, max(0.0, others_after - others), outcome


@pytest.mark.timeout(900)
def test_no_request_holds_the_event_loop_for_long(tmp_path: Path) -> None:
    """The node is restarted first, so each request finds the caches empty. Most also pay for a new TLS connection."""
    with dev_region(tmp_path / "region", "--nodes", "1") as region:
        (node,) = region.nodes()
        tenant = Tenant(Callers(region).root, ACCOUNT, node)
        prepared = {name: [prepare(tenant) for _ in range(ROUNDS)] for name, prepare in ABUSES.items() if ONLY in name}
        region.kill_node(node.id)
        pid = region.restart_node(node.id).process.pid
        while tenant.sending("kms", "create_key")() != "ok":
            time.sleep(0.2)
        found = {name: min(measure(pid, send) for send in sends) for name, sends in prepared.items()}
    print(f"\n{'event loop':>12}{'threads':>12}")
    for name, (loop, others, outcome) in sorted(found.items(), key=lambda item: item[1], reverse=True):
        print(f"{loop:9.1f} ms{others:9.1f} ms  {name}: {outcome}")
    assert max(loop for loop, _, _ in found.values()) < LOOP_MS_MAX
