"""Many TLS handshakes at once at a client port, over loopback sockets."""

import ssl
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

import pytest
import trio
import trio.testing

from keycluster.cluster.environment import ServeLimits
from keycluster.node.api.limits import DEFAULT_LIMITS, port_limits
from keycluster.node.system.network import HALF_OPEN_WHEN_FULL, HANDSHAKE_STEPS_PER_TURN, RealNetwork
from tests.support.node.system.tls_parties import new_parties

pytestmark = pytest.mark.slow
CLIENTS = 100
HALF_OPEN_MAX = port_limits(DEFAULT_LIMITS).half_open_max


async def greet(stream):
    await stream.send_all(b"hello")


@asynccontextmanager
async def silent_clients(**limits):
    """Yields `CLIENTS` connections that the port has accepted, a function that opens another, and the statistics."""
    network, parties = RealNetwork(), new_parties()
    serve = partial(
        network.serve_plain,
        identity=parties.node("n1", parties.client_ca).identity,
        limits=ServeLimits(half_open_max=HALF_OPEN_MAX, handshake_seconds=60, **limits),
    )
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
            address = await nursery.start(serve, "127.0.0.1:0", greet)
            statistics = network.statistics()[address]

            async def connect():
                return await stack.enter_async_context(await trio.open_tcp_stream("127.0.0.1", int(address[10:])))

            clients = [await connect() for _ in range(CLIENTS)]
            while statistics.accepted + statistics.over_limit < CLIENTS:  # noqa: ASYNC110  # The port has no event.
                await trio.sleep(0.01)
            yield clients, connect, statistics
            nursery.cancel_scope.cancel()


def client_context():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


async def greeting(connection):
    return await trio.SSLStream(connection, client_context(), https_compatible=True).receive_some()


async def test_slow_clients_of_a_burst_do_not_evict_each_other():
    async with silent_clients() as (clients, _, _):
        assert [await greeting(client) for client in clients] == [b"hello"] * CLIENTS


async def test_half_open_connections_do_not_fill_a_port():
    async with silent_clients(connections_max=HALF_OPEN_WHEN_FULL + 16) as (_, connect, statistics):
        assert await greeting(await connect()) == b"hello"
        assert statistics.over_limit == 0


async def test_handshakes_that_arrive_together_share_the_event_loop(monkeypatch):
    hello, turn, steps = ssl.MemoryBIO(), 0, Counter()
    with suppress(ssl.SSLWantReadError):
        client_context().wrap_bio(ssl.MemoryBIO(), hello).do_handshake()
    content, do_handshake = hello.read(), ssl.SSLObject.do_handshake

    class CountTurns(trio.abc.Instrument):
        def after_io_wait(self, _timeout):
            nonlocal turn
            turn += 1

    def counted(self):
        steps[turn] += 1
        do_handshake(self)

    async with silent_clients() as (clients, _, _), trio.open_nursery() as nursery:
        await trio.testing.wait_all_tasks_blocked()
        monkeypatch.setattr(ssl.SSLObject, "do_handshake", counted)
        trio.lowlevel.add_instrument(CountTurns())
        for client in clients:
            nursery.start_soon(client.send_all, content)
            nursery.start_soon(client.receive_some)
    assert steps.total() == CLIENTS
    assert max(steps.values()) <= HANDSHAKE_STEPS_PER_TURN
