"""The CPU time that the most expensive requests take from a real node's event loop, and from its other threads."""

import os
import time
from pathlib import Path

import pytest

from tests.support.expensive_requests import ABUSES, Tenant, measure
from tests.support.region.callers import ACCOUNT, Callers
from tests.support.region.dev_region import dev_region

LOOP_MS_MAX = 20.0
ROUNDS = 3
"""The number of times that each request is measured. Only the fastest counts, because the others include noise."""
ONLY = os.environ.get("KEYCLUSTER_ONLY", "")

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")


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
