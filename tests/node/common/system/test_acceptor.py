"""A port's handshakes have no tasks, and still wait, time out and end like tasks."""

import socket
import ssl
import threading
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial
from unittest.mock import Mock

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from keycluster.cluster.environment import ServeLimits
from keycluster.node.common.settings.addresses import split_address
from keycluster.node.common.system.network import RealNetwork
from keycluster.node.common.system.streams import TlsStream
from keycluster.node.common.system.tls_contexts import ServerContexts, client_context
from tests.support.node.common.system.tls_parties import new_parties


async def greet(stream):
    await stream.send_all(b"hello")
    await stream.receive_some(1)


@asynccontextmanager
async def port(*, chain_length=0, **limits):
    """Yields a function that connects to a TLS port, and the port's statistics."""
    network, parties = RealNetwork(), new_parties()
    identity = parties.node("n1", parties.client_ca).identity
    identity = replace(identity, chain=chain_length * (identity.certificate,))
    serve = partial(network.serve_plain, identity=identity, limits=ServeLimits(**{"handshake_seconds": 60, **limits}))
    with trio.fail_after(30):
        async with AsyncExitStack() as stack, trio.open_nursery() as nursery:
            address = await nursery.start(serve, "127.0.0.1:0", greet)

            async def connect():
                client = trio.socket.socket()
                client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
                await client.connect(split_address(address))
                return await stack.enter_async_context(trio.SocketStream(client))

            yield connect, network.statistics()[address]
            nursery.cancel_scope.cancel()


def hello(group="X25519"):
    context, outgoing = client_context(None), ssl.MemoryBIO()
    context.set_groups(group)
    with pytest.raises(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing).do_handshake()
    return outgoing.read()


async def greeting(client):
    return await trio.SSLStream(client, client_context(None), https_compatible=True).receive_some()


async def until(condition):
    while not condition():  # noqa: ASYNC110  # The port has no event.
        await trio.sleep(0.005)


async def test_half_open_connections_have_no_tasks():
    async with port() as (connect, statistics):
        await wait_all_tasks_blocked()
        tasks = trio.lowlevel.current_statistics().tasks_living
        silent, greeted = await connect(), await connect()
        await greeted.send_all(hello())
        await greeted.receive_some()
        assert (statistics.half_open, trio.lowlevel.current_statistics().tasks_living) == (2, tasks)
        assert await greeting(silent) == b"hello"


async def test_every_stalled_handshake_times_out():
    async with port(handshake_seconds=0.1) as (connect, statistics):
        for sent in (b"", hello()[:20], hello(), hello("P-384")):
            await (await connect()).send_all(sent)
        await until(lambda: statistics.handshakes_failed == 4)
        assert (statistics.half_open, statistics.connections) == (0, 0)


async def test_a_response_that_exceeds_the_sockets_buffer_is_sent_in_parts(monkeypatch):
    accept = socket.socket.accept

    def with_small_buffer(listener):
        accepted, address = accept(listener)
        accepted.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4_096)
        return accepted, address

    monkeypatch.setattr(socket.socket, "accept", with_small_buffer)
    async with port(chain_length=150) as (connect, _):
        assert await greeting(await connect()) == b"hello"


async def test_a_connection_can_be_evicted_while_its_step_runs_in_the_thread(monkeypatch):
    step, began, may_end = TlsStream.step, threading.Event(), threading.Event()

    def held(stream):
        if threading.current_thread() is not threading.main_thread():
            began.set()
            may_end.wait(30)
        step(stream)

    monkeypatch.setattr(TlsStream, "step", held)
    async with port(half_open_max=1) as (connect, statistics):
        evicted = await connect()
        await evicted.send_all(bytes(5_000))  # Too long to be spared by the limit.
        await until(began.is_set)
        newer = await connect()
        assert await evicted.receive_some() == b""
        may_end.set()
        assert await greeting(newer) == b"hello"
        assert (statistics.evicted, statistics.handshakes_failed, statistics.connections) == (1, 1, 1)


async def test_a_port_that_stops_closes_its_half_open_connections():
    async with port() as (connect, statistics):
        await connect()
        await until(lambda: statistics.half_open)
    assert (statistics.half_open, statistics.connections) == (0, 0)


@pytest.mark.parametrize(("owner", "method"), [(ServerContexts, "for_hello"), (TlsStream, "step")])
async def test_a_bug_in_a_handshake_stops_the_port(monkeypatch, owner, method):
    monkeypatch.setattr(owner, method, Mock(side_effect=ZeroDivisionError))
    with pytest.RaisesGroup(ZeroDivisionError, flatten_subgroups=True):
        async with port() as (connect, _):
            await (await connect()).send_all(hello("P-384"))
            await trio.sleep_forever()


async def test_a_client_that_has_closed_its_half_still_gets_close_notify():
    async with port() as (connect, _):
        client = trio.SSLStream(await connect(), client_context(None))
        assert await client.receive_some() == b"hello"
        await client.transport_stream.send_eof()
        assert await client.receive_some() == b""  # It raises if the alert is missing.
