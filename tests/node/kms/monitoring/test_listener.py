"""The monitoring port: its responses, the information it exposes, and its handling of bad input."""

import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from unittest.mock import ANY

import pytest
import trio
from prometheus_client.openmetrics.parser import text_string_to_metric_families as read_openmetrics
from prometheus_client.parser import text_string_to_metric_families as read_text

from keycluster.node.common.monitoring import listener
from keycluster.node.common.monitoring.metric import Kind
from keycluster.node.common.settings.listeners import MetricsConfig
from keycluster.node.common.system.network import RealNetwork
from keycluster.node.kms.monitoring.catalogue import METRICS
from keycluster.node.kms.monitoring.listener import MonitoringListener
from keycluster.node.kms.monitoring.snapshot import NO_LEASE, NO_RECORDS, MetricsSnapshot
from keycluster.node.kms.run import Node
from tests.support.node.kms.region_in_process import ACCESS_KEY, ACCOUNT, region_in_process

ANSWER_S_MAX = 20.0


@dataclass
class Monitored:
    """A region of one node, and the address of its port."""

    node: Node
    address: str

    async def ask(self, content: bytes) -> tuple[int, str, str]:
        """Sends these bytes and returns the response's status, headers and body."""
        host, _, port = self.address.rpartition(":")
        received = b""
        with trio.fail_after(ANSWER_S_MAX):
            async with await trio.open_tcp_stream(host, int(port)) as stream:
                await stream.send_all(content)
                async for part in stream:
                    received += part
        head, _, body = received.decode().partition("\r\n\r\n")
        return int(head.split()[1]) if head else 0, head, body

    async def until_ready(self) -> None:
        """A machine that is busy with other things may cost the node its lease for a moment."""
        with trio.fail_after(ANSWER_S_MAX):
            while await self.get("/ready") != (200, ANY, "ready\n"):
                pass

    async def get(self, path: str, accept: str = "*/*") -> tuple[int, str, str]:
        return await self.ask(f"GET {path} HTTP/1.1\r\nHost: x\r\nAccept: {accept}\r\n\r\n".encode())


@asynccontextmanager
async def monitored(folder: Path, *, looks: Callable[[], None] = lambda: None) -> AsyncIterator[Monitored]:
    async with region_in_process(folder) as region, trio.open_nursery() as nursery:
        await region.found("n0")
        node = region.node("n0")

        def look() -> MetricsSnapshot:
            looks()
            return MetricsSnapshot(
                node.config,
                release="1.2.3",
                commit=None,
                member=node.member,
                server=node.request_server,
                duties=node.duties,
                clock=node.member._clock,
                restarts=lambda: 0,
            )

        served = MonitoringListener(
            MetricsConfig("127.0.0.1:0", connections_max=4), network=RealNetwork(), identity=None, look=look
        )
        yield Monitored(node, await nursery.start(served.run))
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_a_node_is_alive_and_ready_or_says_why_not(tmp_path: Path) -> None:
    """Load balancers go by the status; a node without a lease is alive all the same."""
    async with monitored(tmp_path) as region:
        assert (await region.get("/health"))[::2] == (200, "alive\n")
        await region.until_ready()
        region.node.request_server.room.report("the disk is gone")
        assert (await region.get("/ready"))[2] in (f"not ready: {NO_RECORDS}\n", f"not ready: {NO_LEASE}\n")
        region.node.request_server.room.report("")
        await region.node.member.consensus.retire()
        assert (await region.get("/ready"))[::2] == (503, f"not ready: {NO_LEASE}\n")
        assert (await region.get("/health"))[0] == 200


@pytest.mark.slow
async def test_metrics_are_what_the_catalogue_says(tmp_path: Path) -> None:
    """Prometheus' own parsers read both formats, and find the types and labels in the manual."""
    async with monitored(tmp_path) as region:
        _, head, text = await region.get("/metrics")
        assert "Content-Type: text/plain; version=0.0.4" in head
        _, head, newer = await region.get("/metrics", "application/openmetrics-text;version=1.0.0,text/plain;q=0.5")
        assert "Content-Type: application/openmetrics-text" in head
        assert newer.endswith("# EOF\n")
    found = {family.name: family for family in read_text(text)}
    assert {family.name for family in read_openmetrics(newer)} == set(found)
    for metric in METRICS:
        family = found.pop(metric.name.removesuffix("_total") if metric.kind is Kind.COUNTER else metric.name)
        assert (family.type, family.documentation) == (metric.kind, metric.text)
        assert {name for sample in family.samples for name in sample.labels} <= {*metric.labels, "le"}
    assert found
    assert all(name.startswith("process_") for name in found)
    values = {sample.name: sample.value for family in read_text(text) for sample in family.samples}
    assert values["keycluster_leader"] == values["keycluster_node_info"] == 1
    assert abs(values["keycluster_clock_offset_seconds"]) < 1
    assert values["keycluster_disk_free_bytes"] > 0


@pytest.mark.slow
async def test_who_reaches_the_port_learns_no_names(tmp_path: Path) -> None:
    """Metrics contain neither accounts nor access keys."""
    async with monitored(tmp_path) as region:
        answers = "".join([(await region.get(path))[2] for path in ("/health", "/ready", "/metrics", "/else")])
    assert ACCOUNT not in answers
    assert ACCESS_KEY.access_key_id not in answers


@pytest.mark.slow
async def test_metrics_are_read_once_a_second_however_many_ask(tmp_path: Path) -> None:
    looked = []
    async with monitored(tmp_path, looks=lambda: looked.append(trio.current_time())) as region:
        began = trio.current_time()
        for _ in range(20):
            assert (await region.get("/metrics"))[0] == 200
        assert len(looked) <= 1 + (trio.current_time() - began) / listener.KEPT_S


@pytest.mark.slow
@pytest.mark.parametrize(
    ("request_", "status"),
    [
        (b"POST /metrics HTTP/1.1\r\nHost: x\r\n\r\n", 405),
        (b"GET /secrets HTTP/1.1\r\nHost: x\r\n\r\n", 404),
        (b"GET /metrics HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nhello", 413),
        (b"GET /metrics HTTP/1.1\r\nHost: x\r\nX: " + b"x" * 20_000 + b"\r\n\r\n", 431),
        (b"GET /metrics HTTP/1.1\r\n" + b"X: x\r\n" * 100 + b"\r\n", 431),
        (b"\x16\x03\x01 what is this\r\n\r\n", 400),
        (b"GET " + b"/" * 100_000, 431),
    ],
    ids=["method", "path", "body", "long header", "many headers", "no HTTP", "no end"],
)
async def test_bad_requests_get_an_answer(tmp_path: Path, request_: bytes, status: int) -> None:
    """The next valid request is served too."""
    async with monitored(tmp_path) as region:
        assert (await region.ask(request_))[0] == status
        assert (await region.ask(b"HEAD /health HTTP/1.1\r\nHost: x\r\n\r\n"))[::2] == (200, "")


@pytest.mark.slow
async def test_silent_clients_cannot_keep_others_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Connections are few, and none lasts."""
    monkeypatch.setattr(listener, "CONNECTION_S_MAX", 0.5)
    async with monitored(tmp_path) as region:
        host, _, port = region.address.rpartition(":")
        silent = [await trio.open_tcp_stream(host, int(port)) for _ in range(4)]
        with trio.fail_after(ANSWER_S_MAX):
            assert [await stream.receive_some() for stream in silent] == [b""] * 4
        assert (await region.get("/health"))[0] == 200


@pytest.mark.slow
async def test_a_taken_port_keeps_no_node_from_running(tmp_path: Path) -> None:
    """The second node of a machine finds the default port taken by the first."""
    async with region_in_process(tmp_path) as region:
        await region.found("n0")
        await region.stop("n0")
        with socket.create_server(("127.0.0.1", 0)) as other:
            taken = MetricsConfig(f"127.0.0.1:{other.getsockname()[1]}", is_default=True)
            region._configs["n0"] = replace(region.config("n0"), metrics=taken)
            await region.start("n0")
            await region.all_serve()
