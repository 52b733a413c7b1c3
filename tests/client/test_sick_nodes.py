"""A client leaves a node that is silent or holds its writes, whatever its timeout and concurrency."""

from contextlib import suppress

import anyio
import pytest

from keycluster import errors
from keycluster.client import connection, nodes, region
from keycluster.client.calls import reading
from keycluster.cluster.wire.operations import Shape
from tests.support.client.fake_region import echo, hold
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def succeed(call, tasks=1):
    async def repeat():
        while True:
            with suppress(errors.DeadlineExceeded, errors.NodesUnreachable):
                return await call()

    async with anyio.create_task_group() as group:
        for _ in range(tasks):
            group.start_soon(repeat)


@pytest.mark.parametrize(("timeout", "tasks"), [(0.1, 1), (0.5, 1), (0.25, 8), (10, 1)])
def test_silent_node_loses_its_calls_and_its_connection(run, region_of, monkeypatch, timeout, tasks):
    monkeypatch.setattr(connection, "SILENCE_SECONDS_MAX", 0.4)

    async def body():
        async with region_of(2) as fake, fake.client() as client:
            await client.at("node-1").describe_key(key_id="k")
            fake.nodes[0].handler, fake.nodes[0].is_mute = hold, True
            await succeed(lambda: client.describe_key(key_id="k", timeout=timeout), tasks)
            await until(lambda: not client.statistics()[0].is_connected)

    run(body)


def test_silent_login_leaves_time_for_another_node(run, region_of, monkeypatch):
    monkeypatch.setattr(region, "CONNECT_PATIENCE_SECONDS", 60)

    async def body():
        async with region_of(2) as fake:
            fake.nodes[0].is_mute = True
            async with fake.client(timeout=2.5) as client:
                assert client.statistics()[1].is_connected

    run(body)


@pytest.mark.parametrize("tasks", [1, 8])
@pytest.mark.parametrize("after_outage", [False, True])
def test_writes_avoid_a_cut_off_node_until_it_serves_a_read(run, region_of, monkeypatch, tasks, after_outage):
    monkeypatch.setattr(nodes, "REST_SECONDS_MAX", 1e-6)

    def cut_off(request):
        if request.operation == "NodeStatus":  # It needs no lease.
            return Shape()
        return hold(request) if request.request_id else errors.KeyUnavailableException("no lease")

    async def body():
        async with region_of(2) as fake, fake.client() as client:
            first, second = fake.nodes
            for node in fake.nodes:
                await client.at(node.node).describe_key(key_id="k")
                node.handler = cut_off
            if after_outage:
                with pytest.raises((errors.KeyUnavailableException, errors.DeadlineExceeded)):
                    await client.describe_key(key_id="k", timeout=0.1)
            second.handler = echo
            await succeed(lambda: client.create_key(timeout=0.2), tasks)
            for _ in range(5):
                await client.describe_key(key_id="k")
                await client._call(reading("NodeStatus", lambda: Shape), Shape(), None)
                await client.create_key()
            first.handler = echo
            await client.describe_key(key_id="k")
            first.batches.clear()
            await client.create_key()
            assert [request.operation for request in first.requests] == ["CreateKey"]

    run(body)
