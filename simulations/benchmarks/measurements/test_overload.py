"""Measures one node at twice its capacity: what it still serves, how quickly it refuses the rest, and its lease."""

import os
import selectors
import time
from collections import deque
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from statistics import mean, quantiles

import pytest
import trio

from keycluster.cluster.wire.frames import decode_failure, decode_replies
from keycluster.node.kms.serving.api.overload import RECOVERY_SECONDS
from keycluster.simulations.benchmarks.light import Connection
from keycluster.simulations.benchmarks.processes import Region, region
from keycluster.simulations.benchmarks.ready_made import logged_in, native_unit
from tests.support.region.closed_loop import new_key

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
SECONDS = float(os.environ.get("OVERLOAD_SECONDS", "60"))
CAPACITY_SECONDS = SECONDS / 6
CLIENTS = 100
BATCH = 16
"""The requests in one frame. `KeyClient` sends all waiting calls in one, too."""
CLIENTS_AT_CAPACITY = 20
FRAMES_AT_CAPACITY = 2
"""While the capacity is measured, this many clients keep this many frames in flight. No request is late with so few."""
DRAIN_S_MAX = 30


@dataclass
class Results:
    """The latency of each frame's requests, from the time that they were due."""

    served: list[float] = field(default_factory=list)
    refused: list[float] = field(default_factory=list)
    last_response: float = 0.0


class Client:
    """A connection that sends frames of Encrypt requests, and gets their responses in order."""

    def __init__(self, connected, frame: bytes, results: Results) -> None:
        self.connection = Connection(connected, self._take_replies)
        self.due: deque[float] = deque()
        self._frame, self._results, self._replies = frame, results, 0

    def send(self, due: float) -> None:
        self.due.append(due)
        self.connection.send(self._frame)

    def _take_replies(self, buffer: bytearray) -> int:
        while len(buffer) >= 4 and len(buffer) >= (end := 4 + int.from_bytes(buffer[:4])):
            replies = decode_replies(bytes(buffer[4:end]))
            del buffer[:end]
            now = self._results.last_response = time.perf_counter()
            self._replies += len(replies)
            while self._replies >= BATCH:
                self._replies -= BATCH
                last = replies[-self._replies - 1]  # A frame's requests are all served, or all refused.
                if last.failed:
                    assert decode_failure(last.body).code == "ThrottlingException"
                (self._results.refused if last.failed else self._results.served).append(now - self.due.popleft())
        return 0


def run(node: Region, frame: bytes, seconds: float, rate: float | None) -> tuple[float, Results]:
    """Sends `rate` requests a second, or without one as many as are served. Returns the served rate and latencies."""
    endpoints, results = node.endpoints(), Results()
    login = node.first_node()["native"], endpoints["access_key_id"], endpoints["secret_access_key"]
    with ExitStack() as stack, selectors.DefaultSelector() as selector:
        clients = [Client(stack.enter_context(logged_in(*login)), frame, results) for _ in range(CLIENTS)]
        for client in clients:
            selector.register(client.connection.socket, selectors.EVENT_READ, client)
        began, sent = time.perf_counter(), 0
        while (now := time.perf_counter()) < began + seconds or any(client.due for client in clients):
            assert now < began + seconds + DRAIN_S_MAX
            if rate is not None:
                while (due := began + sent * BATCH / rate) < min(now, began + seconds):
                    clients[sent % CLIENTS].send(due)
                    sent += 1
            elif now < began + seconds:
                for client in clients[:CLIENTS_AT_CAPACITY]:
                    if not client.due:
                        for _ in range(FRAMES_AT_CAPACITY):
                            client.send(now)
            for key, _ in selector.select(0.002):
                key.data.connection.receive()
    assert rate is not None or not results.refused
    return len(results.served) * BATCH / (results.last_response - began), results


def percentiles(latencies: list[float]) -> str:
    each = quantiles(latencies, n=100)
    return f"median {each[49] * 1000:.0f} ms, p99 {each[98] * 1000:.0f} ms"


@pytest.mark.timeout(SECONDS * 2 + 240)
def test_node_at_twice_its_capacity(tmp_path: Path) -> None:
    with region(tmp_path / "region", nodes=3) as node:
        frame = native_unit("Encrypt", trio.run(new_key, node), requests=BATCH)
        run(node, frame, 1.0, None)
        before, _ = run(node, frame, CAPACITY_SECONDS, None)
        logs = {path: len(path.read_text()) for path in node.folder.rglob("*.log")}
        served, results = run(node, frame, SECONDS, 2 * before)
        time.sleep(RECOVERY_SECONDS)
        after, _ = run(node, frame, CAPACITY_SECONDS, None)  # Again, because the machine's speed drifts.
        logged = "".join(path.read_text()[start:] for path, start in logs.items())
    print(f"\ncapacity {before:,.0f} and {after:,.0f} a second; served {served / mean([before, after]):.2f} of it")
    print(f"served: {percentiles(results.served)}; refused: {percentiles(results.refused)}")
    assert logs
    assert "not serving" not in logged
    assert "this node is the leader" not in logged
