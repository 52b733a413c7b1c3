"""Streams that their port reads: real sockets on loopback, with TLS and without."""

import socket
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, closing
from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from keycluster.cluster.environment import ByteStream
from keycluster.node.common.system.network import RealNetwork
from keycluster.node.common.system.ready_sockets import ReadySockets, Traffic
from keycluster.node.common.system.streams import PlainStream
from keycluster.node.common.system.tls_contexts import client_context
from tests.support.node.common.system.tls_parties import new_parties

DEADLINE = 20.0
SETTLED = 0.05

Ends = tuple[trio.abc.Stream, ByteStream]


class Collected:
    """A receiver, and the task that waits for it."""

    def __init__(self, stream: ByteStream, *, count_max: int = 65_536) -> None:
        self.is_busy = False
        self.contents: list[bytes] = []
        self.tasks: set[trio.lowlevel.Task] = set()
        self.on_take: Callable[[], object] = lambda: None
        self.on_proceed: Callable[[], object] = lambda: None
        self.once = partial(stream.receive_each, self, count_max)

    def take(self, content: bytes) -> None:
        self.contents.append(content)
        self.tasks.add(trio.lowlevel.current_task())
        self.on_take()

    def proceed(self) -> None:
        self.on_proceed()

    async def to_the_end(self) -> None:
        while await self.once():
            pass


@asynccontextmanager
async def connected(*, tls: bool) -> AsyncIterator[Ends]:
    """A client's end, and the one that the port has accepted."""
    parties = new_parties()
    identity = parties.node("n1", parties.client_ca).identity if tls else None
    accepted, take_accepted = trio.open_memory_channel[ByteStream](1)

    async def keep(stream: ByteStream) -> None:
        await accepted.send(stream)
        await trio.sleep_forever()

    with trio.fail_after(DEADLINE):
        async with trio.open_nursery() as nursery:
            address = await nursery.start(partial(RealNetwork().serve_plain, "127.0.0.1:0", keep, identity=identity))
            client: trio.abc.Stream = await trio.open_tcp_stream("127.0.0.1", int(address.rpartition(":")[2]))
            if tls:
                client = trio.SSLStream(client, client_context(None), https_compatible=False)
                await client.do_handshake()
            try:
                yield client, await take_accepted.receive()
            finally:
                await trio.aclose_forcefully(client)
            nursery.cancel_scope.cancel()


both = pytest.mark.parametrize("tls", [False, True])


@both
async def test_bytes_are_taken_without_a_step_of_the_task_that_waits(tls: bool) -> None:
    async with connected(tls=tls) as (client, server), trio.open_nursery() as nursery:
        collected = Collected(server)
        collected.on_take = lambda: server.send_now(b"!")

        async def ask() -> None:
            for _ in range(5):
                await client.send_all(b"?")
                assert await client.receive_some() == b"!"
            await client.aclose()

        nursery.start_soon(ask)
        assert await collected.once() is False
    assert collected.contents == [b"?"] * 5
    assert trio.lowlevel.current_task() not in collected.tasks


@both
@pytest.mark.parametrize("count_max", [1_000, 65_536])
async def test_every_byte_comes_in_order_though_the_socket_is_silent(tls: bool, count_max: int) -> None:
    """One read of the socket may bring more than the receiver takes at a time."""
    sent = bytes(range(251)) * 2_000
    async with connected(tls=tls) as (client, server), trio.open_nursery() as nursery:
        collected = Collected(server, count_max=count_max)
        collected.on_take = lambda: sum(map(len, collected.contents)) == len(sent) and nursery.cancel_scope.cancel()
        nursery.start_soon(client.send_all, sent)
        await collected.to_the_end()
    assert b"".join(collected.contents) == sent
    assert max(map(len, collected.contents)) <= count_max


@both
async def test_nothing_is_read_for_a_busy_receiver(tls: bool) -> None:
    """Its task is told instead, so the port doesn't spin on the socket."""
    async with connected(tls=tls) as (client, server):
        collected = Collected(server)
        collected.is_busy = True
        await client.send_all(b"later")
        assert await collected.once() is True
        await wait_all_tasks_blocked(SETTLED)
        assert collected.contents == []
        collected.is_busy = False
        await client.aclose()
        await collected.to_the_end()
        assert collected.contents == [b"later"]


@both
async def test_receiver_s_error_is_raised_in_its_task(tls: bool) -> None:
    """The port goes on."""
    async with connected(tls=tls) as (client, server):
        collected = Collected(server)
        collected.on_take = lambda: 1 / 0
        for content in (b"one", b"two"):
            await client.send_all(content)
            with pytest.raises(ZeroDivisionError):
                await collected.once()
        assert collected.contents == [b"one", b"two"]


@both
async def test_waiting_ends_when_cancelled_or_closed(tls: bool) -> None:
    async with connected(tls=tls) as (client, server), trio.open_nursery() as nursery:
        collected = Collected(server)
        with trio.move_on_after(SETTLED):
            await collected.once()
        await client.send_all(b"for the next")
        assert await server.receive_some(100) == b"for the next"
        nursery.start_soon(server.aclose)
        with pytest.raises(trio.ClosedResourceError):
            await collected.once()
        assert collected.contents == []


async def test_all_that_are_ready_are_read_before_any_proceeds(nursery: trio.Nursery) -> None:
    steps = []
    with closing(ReadySockets(Traffic())) as port, ExitStack() as stack:
        for _ in range(3):
            client, accepted = map(stack.enter_context, socket.socketpair())
            collected = Collected(PlainStream(accepted, port))
            collected.on_take, collected.on_proceed = partial(steps.append, "take"), partial(steps.append, "proceed")
            nursery.start_soon(collected.once)
            client.sendall(b"?")
        await wait_all_tasks_blocked()
        with trio.move_on_after(SETTLED):
            await port.run()
        nursery.cancel_scope.cancel()
    assert steps == ["take"] * 3 + ["proceed"] * 3


async def test_bytes_that_are_no_tls_break_the_stream() -> None:
    async with connected(tls=True) as (client, server):
        assert isinstance(client, trio.SSLStream)
        await client.transport_stream.send_all(b"\x17\x03\x03\x00\x20" + bytes(32))
        with pytest.raises(trio.BrokenResourceError) as raised:
            await Collected(server).once()
        assert isinstance(raised.value.__context__, ssl.SSLError)


@both
async def test_what_the_system_does_not_take_at_once_follows(tls: bool) -> None:
    """Nothing else may be sent in between."""
    sent = bytes(range(251)) * 100_000
    async with connected(tls=tls) as (client, server), trio.open_nursery() as nursery:
        rest = server.send_now(sent)
        assert rest is not None
        with pytest.raises(trio.BusyResourceError):
            server.send_now(b"in between")

        async def send_on() -> None:
            await rest()
            await server.send_all(b"end")

        nursery.start_soon(send_on)
        received = bytearray()
        while len(received) < len(sent) + 3:
            received += await client.receive_some(1 << 20)
        assert received == sent + b"end"
