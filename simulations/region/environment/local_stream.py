"""A socket pair between two processes on one machine. Nothing is lost or reordered, and it bypasses the simulated
network."""

from functools import partial
from random import Random
from typing import Final

import trio

from keycluster.cluster.environment import Receiver, SendRest
from keycluster.simulations.region.environment.wire import Wire

DELAYS_NS: Final = (20_000, 50_000, 200_000, 3_000_000)
"""Delays until the other process is scheduled. One is drawn for each write."""
UNREAD_BYTES_MAX: Final = 4_096
"""The buffer size. It is far smaller than a real socket's, so that senders block even in short runs."""


class LocalStream:
    """One end of a socket pair, implementing `ByteStream`."""

    peer_public_key = peer_certificate = None
    peer_address = "local:0"
    tls = "", ""
    other: LocalStream

    def __init__(self, wire: Wire, rng: Random) -> None:
        self._wire = wire
        self._rng = rng
        self._arrived = bytearray()
        self._unread = 0
        """The number of bytes that this end has sent and the other hasn't read."""
        self._arrives_ns = 0
        self._is_closed = self._is_ended = False
        self._moved = trio.Event()

    async def receive_some(self, count_max: int) -> bytes:
        await trio.lowlevel.checkpoint()
        while not (self._arrived or self._is_ended or self._is_closed):
            await self._moved.wait()
        if self._is_closed:
            raise trio.ClosedResourceError
        content = bytes(self._arrived[:count_max])
        del self._arrived[:count_max]
        self.other._unread -= len(content)
        self.other._move()
        return content

    async def receive_each(self, receiver: Receiver, count_max: int) -> bool:
        content = await self.receive_some(count_max)
        if content:
            receiver.take(content)
        return bool(content)

    async def send_all(self, content: bytes | bytearray | memoryview) -> None:
        rest = self.send_now(bytes(content))
        if rest is not None:
            await rest()

    def send_now(self, content: bytes) -> SendRest | None:
        if self._is_closed or self.other._is_closed:
            raise trio.ClosedResourceError if self._is_closed else trio.BrokenResourceError
        room = UNREAD_BYTES_MAX - self._unread
        if taken := content[:room]:
            self._unread += len(taken)
            self._carry(taken)
        return partial(self._send_rest, content[room:]) if len(content) > room else None

    async def aclose(self) -> None:
        self.close()
        await trio.lowlevel.checkpoint()

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._carry(b"")
            self._move()

    async def _send_rest(self, rest: bytes) -> None:
        while self._unread == UNREAD_BYTES_MAX and not (self._is_closed or self._is_ended):
            await self._moved.wait()
        await self.send_all(rest)

    def _carry(self, content: bytes) -> None:
        """Delivers content to the other end after a delay. Empty content means EOF."""
        self._arrives_ns = max(self._arrives_ns, self._wire.now_ns + self._rng.choice(DELAYS_NS))
        self._wire.at(self._arrives_ns, self.other._arrive, content)

    def _arrive(self, content: bytes) -> None:
        self._arrived += content
        self._is_ended = not content
        self._move()

    def _move(self) -> None:
        self._moved.set()
        self._moved = trio.Event()


def local_pair(wire: Wire, rng: Random) -> tuple[LocalStream, LocalStream]:
    one, other = LocalStream(wire, rng), LocalStream(wire, rng)
    one.other, other.other = other, one
    return one, other
