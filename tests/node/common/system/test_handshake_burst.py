"""Many TLS handshakes at once at a client port, over loopback sockets."""

import ssl
import threading
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import pytest
import trio

from keycluster.cluster.environment import ServeLimits
from keycluster.node.common.server_limits import DEFAULT_LIMITS, port_limits
from keycluster.node.common.system.acceptor import HALF_OPEN_WHEN_FULL
from keycluster.node.common.system.network import RealNetwork
from tests.support.node.common.system.tls_parties import new_parties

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
        limits=ServeLimits(**{"half_open_max": HALF_OPEN_MAX, "handshake_seconds": 60, **limits}),
    )
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
            address = await nursery.start(serve, "127.0.0.1:0", greet)
            statistics = network.statistics()[address]

            async def connect(source="127.0.0.1"):
                stream = await trio.open_tcp_stream("127.0.0.1", int(address[10:]), local_address=source)
                return await stack.enter_async_context(stream)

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


async def test_a_source_that_floods_the_port_evicts_only_its_own_connections():
    async with silent_clients(half_open_max=CLIENTS + 1) as (_, connect, statistics):
        other = await connect(source="127.0.0.2")
        for _ in range(2 * CLIENTS):
            await connect()
        while statistics.evicted < 2 * CLIENTS:  # noqa: ASYNC110  # The port has no event.
            await trio.sleep(0.01)
        assert await greeting(other) == b"hello"


async def test_a_burst_that_waits_for_the_server_loses_no_connection(monkeypatch):
    """The clients arrive faster than handshakes may run beside established connections."""
    monkeypatch.setattr("keycluster.node.common.system.handshakes.LOOP_SHARE", 0.02)
    network, parties = RealNetwork(), new_parties()
    limits = ServeLimits(half_open_max=CLIENTS // 2, handshake_seconds=60)
    serve = partial(network.serve_plain, identity=parties.node("n1", parties.client_ca).identity, limits=limits)
    context, greetings = client_context(), []
    context.set_ecdh_curve("prime256v1")

    async def client(connection):
        async with connection:
            greetings.append(await trio.SSLStream(connection, context, https_compatible=True).receive_some())

    with trio.fail_after(60):
        async with trio.open_nursery() as server:
            address = await server.start(serve, "127.0.0.1:0", greet)
            async with trio.open_nursery() as clients:
                for _ in range(3 * CLIENTS):
                    network.traffic.reads[0] += 1
                    clients.start_soon(client, await trio.open_tcp_stream("127.0.0.1", int(address[10:])))
            server.cancel_scope.cancel()
    assert greetings == [b"hello"] * 3 * CLIENTS


@pytest.mark.parametrize(
    ("newest", "group", "protocols", "expected"),
    [
        (ssl.TLSVersion.TLSv1_3, "prime256v1", 0, [True, True]),
        (ssl.TLSVersion.TLSv1_3, "prime256v1", 30, [False, True]),
        (ssl.TLSVersion.TLSv1_3, "secp384r1", 0, [False, True]),
        (ssl.TLSVersion.TLSv1_2, "prime256v1", 0, [False, False]),
    ],
)
async def test_only_steps_that_are_known_to_be_short_run_on_the_event_loop(
    monkeypatch, newest, group, protocols, expected
):
    on_loop, do_handshake = [], ssl.SSLObject.do_handshake

    def noted(self):
        if self.server_side:
            on_loop.append(threading.current_thread() is threading.main_thread())
        do_handshake(self)

    monkeypatch.setattr(ssl.SSLObject, "do_handshake", noted)
    context = client_context()
    context.maximum_version = newest
    context.set_ecdh_curve(group)
    context.set_alpn_protocols(["http/1.1", *protocols * [200 * "x"]])
    async with silent_clients() as (clients, _, _):
        assert await trio.SSLStream(clients[0], context, https_compatible=True).receive_some() == b"hello"
    assert on_loop == expected
