"""A bug in parsing, auditing or encoding closes one connection. A failing machine still stops the node."""

import contextlib
from pathlib import Path

import pytest
import trio
from structlog.testing import capture_logs

from keycluster.cluster.store.errors import StoreDamaged
from keycluster.cluster.wire.frames import encode_requests
from keycluster.node.kms.audit import recorder
from keycluster.node.kms.serving.api import aws, native
from tests.support.node.kms.serving.api import region as harness
from tests.support.node.kms.serving.api.aws_clients import connected, http, sign
from tests.support.node.kms.serving.api.region import KeptAtOnce, ServingRegion


@pytest.fixture(autouse=True)
def _allow_failed_connections(monkeypatch):
    async def serve(server, stream):
        async with contextlib.aclosing(stream):
            await server.serve(stream)

    monkeypatch.setattr(harness, "_serve", serve)


@contextlib.contextmanager
def failing(owner, name, error):
    def fail(*_, **__):
        raise error

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, fail)
        yield


def check_aftermath(server, spool, lines):
    assert (server.connections.failed, server.connections.count, server.in_flight.count) == (1, 0, 0)
    assert [line["cause"].split()[0] for line in lines] == ["IndexError"]
    assert "a secret" not in str(lines)
    assert [record.number for record in spool.records] == list(range(1, len(spool.records) + 1))


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        (native, "decode_requests"),
        (recorder, "AuditRecord"),
        (native, "encode_replies"),
    ],
)
async def test_a_bug_closes_one_native_connection_without_a_response(owner, name):
    region = ServingRegion(spool=(spool := KeptAtOnce()))
    async with region.native() as bystander, region.native() as victim:
        with failing(owner, name, IndexError("a secret")), capture_logs() as lines:
            await victim.send(encode_requests([victim.request("ListKeys", {})]))
            assert await victim.is_closed()
        await bystander.ask_for("ListKeys", {}, dict)
    check_aftermath(region.native_server, spool, lines)


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        (aws.HttpParser, "feed"),
        (recorder, "AuditRecord"),
        (aws, "encode_http"),
    ],
)
async def test_a_bug_closes_one_aws_connection_without_a_response(owner, name):
    region = ServingRegion(spool=(spool := KeptAtOnce()))
    async with connected(region) as bystander, connected(region) as victim:
        with failing(owner, name, IndexError("a secret")), capture_logs() as lines:
            await victim.raw.send(http(sign("ListKeys")))
            assert await victim.is_closed()
        assert (await bystander.post("ListKeys")).status == 200
    check_aftermath(region.aws_server, spool, lines)


async def test_an_os_error_outside_the_stores_is_a_bug():
    region = ServingRegion()
    async with connected(region) as client:
        with failing(recorder, "AuditRecord", OSError()):
            await client.raw.send(http(sign("ListKeys")))
            assert await client.is_closed()
    assert region.aws_server.connections.failed == 1


@pytest.mark.parametrize("error", [StoreDamaged(Path("state.db"), "a test"), MemoryError()])
async def test_a_failing_machine_still_stops_the_node(error):
    with failing(recorder, "AuditRecord", error), pytest.RaisesGroup(type(error), flatten_subgroups=True):
        async with connected(ServingRegion()) as client:
            await client.raw.send(http(sign("ListKeys")))
            await trio.sleep(10)
