"""The AWS API closes connections so that their clients can move to other nodes."""

import pytest
import trio
import trio.testing

from tests.support.node.kms.serving.api.aws_clients import connected, http, sign
from tests.support.node.kms.serving.api.region import ServingRegion

REQUEST = http(sign("ListKeys", b"{}"), b"{}")


@pytest.fixture
def region() -> ServingRegion:
    return ServingRegion()


async def test_busy_connections_are_told_and_idle_ones_closed(region: ServingRegion, nursery, autojump_clock) -> None:
    async with connected(region) as busy, connected(region) as idle, connected(region) as slow:
        assert "connection" not in (await idle.post("ListKeys")).headers
        await slow.raw.send(REQUEST[:-1])
        nursery.start_soon(region.aws_server.drain, 1.0)
        await trio.sleep(0.5)
        await busy.raw.send(2 * REQUEST)
        responses = [await busy.response(), await busy.response()]
        assert [(r.status, r.headers.get("connection")) for r in responses] == [(200, None), (200, "close")]
        assert await busy.is_closed()
        assert region.aws_server.connections.count == 2
        await trio.sleep(1)
        assert region.aws_server.connections.count == 1
        assert await idle.is_closed()
        await slow.raw.send(REQUEST[-1:])
        assert (await slow.response()).status == 200
        assert await slow.is_closed()


async def test_a_node_that_cannot_serve_closes_the_connection(region: ServingRegion, autojump_clock) -> None:
    """Otherwise all of an SDK's retries would reach this node, even behind a load balancer."""
    async with connected(region) as client:
        assert "connection" not in (await client.post("DescribeKey", {"KeyId": "alias/none"})).headers
        region.applied.serving = False
        response = await client.post("ListKeys")
        assert (response.status, response.headers["connection"]) == (500, "close")
        assert await client.is_closed()
