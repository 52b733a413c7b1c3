"""TCP proxies between programs, through which the nemesis injects network faults.

A link is one direction between two programs. Bytes on a stopped link wait in the proxy and are delivered later, as with
TCP retransmissions. Meanwhile neither side learns anything, not even that the other has closed. New connections are
still accepted, but carry no bytes either.
"""

import contextlib
import random
import socket
import struct
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

import trio

from keycluster.cluster.types import SECOND

LinkName = tuple[str, str]
"""Sender and receiver."""

READ_BYTES: Final = 65_536
RETRANSMISSION_S: Final = (0.2, 0.4)
"""The range of the delay for a lost segment: one to two times Linux's minimum retransmission timeout."""
_RESET_AT_CLOSE: Final = struct.pack("ii", 1, 0)  # SO_LINGER with a zero timeout makes close send RST.


@dataclass(frozen=True, slots=True)
class LinkConditions:
    """Simulated loss and delay for the chunks of a stream. They apply to every link that isn't spared."""

    loss: float = 0.0
    """Chance that a chunk is delayed as if it had been retransmitted."""
    delay: float = 0.0
    """Chance that a chunk is delayed by up to `delay_ns_max`."""
    delay_ns_max: int = 0


class Links:
    """The state of all links in a run.

    Several faults may stop the same link, which resumes when the last of them ends. Link conditions don't apply to the
    links of the program named `spared`.
    """

    def __init__(self, rng: random.Random, *, spared: str | None = None) -> None:
        self._rng = rng
        self._spared = spared
        self._stopped: Counter[LinkName] = Counter()
        self._goes_on: dict[LinkName, trio.Event] = {}
        self._conditions: dict[int, LinkConditions] = {}  # By the fault's number.
        self._is_felt: dict[int, Callable[[], None]] = {}  # Callbacks of conditions that have had no effect yet.
        self._connections: dict[Connection, None] = {}

    def stop(self, links: Iterable[LinkName]) -> None:
        for link in links:
            self._stopped[link] += 1
            if link not in self._goes_on:
                self._goes_on[link] = trio.Event()

    def go_on(self, links: Iterable[LinkName]) -> None:
        """Resumes links. Must be called once for each `stop`."""
        for link in links:
            self._stopped[link] -= 1
            if self._stopped[link] <= 0:
                del self._stopped[link]
                self._goes_on.pop(link).set()

    def begin_conditions(self, number: int, conditions: LinkConditions, *, is_felt: Callable[[], None]) -> None:
        """Activates link conditions. `is_felt` is called once, when they first delay a chunk."""
        self._conditions[number] = conditions
        self._is_felt[number] = is_felt

    def end_conditions(self, number: int) -> None:
        self._conditions.pop(number, None)
        self._is_felt.pop(number, None)

    def reset(self, one: str, other: str) -> int:
        """Resets all connections between the two programs, and returns their number."""
        broken = [link for link in self._connections if {link.source, link.target} == {one, other}]
        for connection in broken:
            connection.reset()
        return len(broken)

    async def passes(self, link: LinkName) -> None:
        """Waits until a chunk may pass over `link`."""
        if self._spared not in link:
            for number, conditions in tuple(self._conditions.items()):
                if self._rng.random() < conditions.loss:
                    await self._feel(number, self._rng.uniform(*RETRANSMISSION_S))
                if self._rng.random() < conditions.delay:
                    await self._feel(number, self._rng.uniform(0, conditions.delay_ns_max / SECOND))
        while link in self._goes_on:
            await self._goes_on[link].wait()

    async def _feel(self, number: int, seconds: float) -> None:
        if number in self._is_felt:
            self._is_felt.pop(number)()
        await trio.sleep(seconds)

    async def carry(self, connection: Connection) -> None:
        """Forwards bytes in both directions until the connection closes."""
        self._connections[connection] = None
        try:
            await connection.run(self)
        finally:
            del self._connections[connection]


class Connection:
    """A proxied connection from `source` to `target`, which is behind the proxy."""

    def __init__(self, source: str, target: str, asking: trio.SocketStream, answering: trio.SocketStream) -> None:
        self.source = source
        self.target = target
        self._asking = asking
        self._answering = answering
        self._scope = trio.CancelScope()

    async def run(self, links: Links) -> None:
        """Forwards bytes in both directions, and finally closes both sides."""
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._pump, links, (self.source, self.target), self._asking, self._answering)
                    nursery.start_soon(self._pump, links, (self.target, self.source), self._answering, self._asking)
        finally:
            with trio.CancelScope(shield=True):
                await trio.aclose_forcefully(self._asking)
                await trio.aclose_forcefully(self._answering)

    async def _pump(self, links: Links, link: LinkName, source: trio.SocketStream, sink: trio.SocketStream) -> None:
        try:
            while True:
                piece = await source.receive_some(READ_BYTES)
                await links.passes(link)
                if not piece:
                    await sink.send_eof()
                    return
                await sink.send_all(piece)
        except trio.BrokenResourceError, trio.ClosedResourceError:
            await links.passes(link)  # A stopped link holds back a reset too.
            self.reset()

    def reset(self) -> None:
        """Sends RST to both sides."""
        for stream in (self._asking, self._answering):
            with contextlib.suppress(OSError):
                stream.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_AT_CLOSE)
        self._scope.cancel()


@dataclass(frozen=True, slots=True)
class Proxy:
    """A proxy in front of one port of `target`. `source` maps a peer's address to its name, or to None if it is
    unknown."""

    target: str
    host: str
    port: int
    source: Callable[[str], str | None]

    async def serve(
        self,
        links: Links,
        *,
        listen_host: str,
        listen_port: int = 0,
        task_status: trio.TaskStatus[int] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serves until cancelled, and reports its port through `task_status`. Raises OSError."""
        listeners = await trio.open_tcp_listeners(listen_port, host=listen_host)

        async def carry(asking: trio.SocketStream) -> None:
            source = self.source(asking.socket.getpeername()[0])
            answering = None if source is None else await self._dial(links, source)
            if source is None or answering is None:
                await trio.aclose_forcefully(asking)
                return
            await links.carry(Connection(source, self.target, asking, answering))

        async with trio.open_nursery() as nursery:
            task_status.started(listeners[0].socket.getsockname()[1])
            nursery.start_soon(trio.serve_listeners, carry, listeners)

    async def _dial(self, links: Links, source: str) -> trio.SocketStream | None:
        """Connects to the target. While the link is stopped, the caller can't tell whether the target is up."""
        await links.passes((source, self.target))
        try:
            return await trio.open_tcp_stream(self.host, self.port)
        except OSError:
            await links.passes((self.target, source))
            return None
