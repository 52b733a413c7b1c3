"""A `ByteStream` that behaves like TCP over simulated links.

A connection has two ends (`SimStream`) and two directions (`Pipe`). A pipe guarantees that the receiver reads a prefix
of the sent data, in order. If the sender closed gracefully and nothing broke, it reads all of the data, followed by
EOF.

A segment that doesn't get through is retransmitted after 200 ms, with exponential backoff, and later data waits behind
it. Like a real stream between nodes (node/common/system/network.py), a stream breaks if the other side acknowledges
nothing for two seconds. An idle one sends keepalive probes and breaks after three. Client streams never time out. An
end that is closed, dead or broken responds to segments with a reset.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Protocol

import trio

from keycluster.cluster.environment import Receiver, SendRest
from keycluster.simulations.region.environment.links import Link

UNREAD_BYTES_MAX = 512 * 1024
"""The combined size of both sides' socket buffers. The sender blocks once this much is unread."""

READ_BYTES_MAX = 65_536
"""The size of one socket read, as in node/common/system/streams.py."""

RESET_LOSES_CHANCE = 0.5
"""Chance that a reset overtakes the data in flight."""


class Direction(Protocol):
    """One direction of a connection (`Pipe`), as its two ends see it."""

    link: Link
    unread: int

    @property
    def under_way(self) -> bool: ...
    def send(self, content: bytes) -> None: ...
    def finish(self) -> None: ...
    def reset(self) -> None: ...
    def drop(self) -> None: ...
    def orphan(self) -> None: ...
    def was_read(self, count: int) -> None: ...


class SimStream:
    """One end of a connection."""

    __slots__ = ("_arrived", "_on_gone", "_reader", "_room_waiter", "_sending", "_torn", "broken", "closed",
                 "ended", "gone", "heard_ns", "incoming", "name", "outgoing", "peer_address", "peer_certificate",
                 "peer_public_key")  # fmt: skip

    tls = "", ""
    incoming: Direction
    outgoing: Direction

    def __init__(self, name: str, on_gone: Callable[[], None], peer_address: str) -> None:
        self.name = name
        self.peer_address = peer_address
        self.peer_certificate: bytes | None = None
        self.peer_public_key: bytes | None = None
        self.closed = False  # Whether its owner has closed it.
        self.broken: str | None = None  # The reason why the stream broke, if it did.
        self.gone = False  # Whether the socket no longer exists. Segments then get a reset.
        self.heard_ns = 0  # The time at which something last arrived.
        self._on_gone = on_gone
        self._arrived: deque[bytes] = deque()
        self.ended = False  # Whether EOF has been received.
        self._torn = False  # A cancelled send left half a message behind.
        self._sending = False
        self._reader: trio.lowlevel.Task | None = None
        self._room_waiter: trio.lowlevel.Task | None = None

    async def receive_some(self, count_max: int) -> bytes:
        if self._reader is not None:
            raise trio.BusyResourceError("another task is receiving on this stream")
        if self._arrived or self.ended or self.closed or self.broken is not None:
            await trio.lowlevel.checkpoint()
        else:
            self._reader = trio.lowlevel.current_task()
            await trio.lowlevel.wait_task_rescheduled(self._stop_reading)
        if self.closed:
            raise trio.ClosedResourceError
        if self._arrived:
            return self._take(min(count_max, READ_BYTES_MAX))
        if self.broken is not None:
            raise trio.BrokenResourceError(f"receiving failed: {self.broken}")
        return b""

    async def receive_each(self, receiver: Receiver, count_max: int) -> bool:
        content = await self.receive_some(count_max)
        if content:
            receiver.take(content)
        return bool(content)

    async def send_all(self, content: bytes | bytearray | memoryview) -> None:
        rest = self.send_now(content)
        if rest is not None:
            await rest()

    def send_now(self, content: bytes | bytearray | memoryview) -> SendRest | None:
        if self._sending:
            raise trio.BusyResourceError("another task is sending on this stream")
        if self.closed:
            raise trio.ClosedResourceError
        if self.broken is not None or self._torn:
            raise trio.BrokenResourceError(f"sending failed: {self.broken or 'a send was cancelled'}")
        if not content:
            return None
        room = max(0, UNREAD_BYTES_MAX - self.outgoing.unread)
        if room:
            self.outgoing.send(bytes(content[:room]))
        if len(content) <= room:
            return None
        self._sending = self._torn = True
        return partial(self._send_rest, memoryview(content)[room:])

    async def aclose(self) -> None:
        self.close()
        await trio.lowlevel.checkpoint()

    def close(self) -> None:
        """Like `aclose`. Tasks that wait on the stream get `trio.ClosedResourceError`."""
        if not self.closed:
            self.closed = True
            self._wake()
            if not self.gone:
                self._leave(unread=bool(self._arrived))

    def refuse(self) -> None:
        """Closes the stream with a reset, after a failed handshake."""
        self.closed = True
        if not self.gone:
            self._leave(unread=True)

    # Called by pipes

    def take(self, content: bytes) -> None:
        """Receives bytes from the pipe."""
        self._arrived.append(content)
        if self._reader is not None:
            trio.lowlevel.reschedule(self._reader)
            self._reader = None

    def take_end(self) -> None:
        """Receives EOF: the other side has closed, and all its data has arrived."""
        self.ended = True
        self._wake()

    def break_off(self, reason: str) -> None:
        """Breaks the stream because of a reset or a timeout."""
        if not self.gone:
            self.gone = True
            self.broken = reason
            self.outgoing.drop()
            self._wake()
            self._on_gone()

    def made_room(self) -> None:
        """Wakes a blocked sender because the other side has read some bytes."""
        if self._room_waiter is not None:
            trio.lowlevel.reschedule(self._room_waiter)
            self._room_waiter = None

    def die(self, *, silently: bool) -> None:
        """Handles the death of this end's process, or of its whole machine if `silently` is set."""
        if self.gone:
            return
        self.broken = "the process has died"
        if not silently:
            self._leave(unread=bool(self._arrived) or self.outgoing.link.rng.random() < RESET_LOSES_CHANCE)
        else:
            self.gone = True
            self.outgoing.orphan()
            self._on_gone()
        self._wake()

    def _leave(self, *, unread: bool) -> None:
        """Closes like a real socket: with a reset if there are unread bytes, and otherwise with EOF after all data."""
        self.gone = True
        if unread:
            self.outgoing.reset()
        else:
            self.outgoing.finish()
        self._on_gone()

    def _wake(self) -> None:
        if self._reader is not None:
            trio.lowlevel.reschedule(self._reader)
            self._reader = None
        self.made_room()

    def _stop_reading(self, _: object) -> trio.lowlevel.Abort:
        self._reader = None
        return trio.lowlevel.Abort.SUCCEEDED

    def _take(self, count_max: int) -> bytes:
        arrived = self._arrived
        if len(arrived) > 1:
            joined = b"".join(arrived)
            arrived.clear()
        else:
            joined = arrived.popleft()
        if len(joined) > count_max:
            arrived.appendleft(joined[count_max:])
            joined = joined[:count_max]
        self.incoming.was_read(len(joined))
        return joined

    async def _send_rest(self, left: memoryview) -> None:
        try:
            while left:
                if self.closed:
                    raise trio.ClosedResourceError
                if self.broken is not None:
                    raise trio.BrokenResourceError(f"sending failed: {self.broken}")
                room = UNREAD_BYTES_MAX - self.outgoing.unread
                if room > 0:
                    self.outgoing.send(bytes(left[:room]))
                    left = left[room:]
                else:
                    await self._wait_for_room()
            self._torn = False
        finally:
            self._sending = False

    async def _wait_for_room(self) -> None:
        self._room_waiter = trio.lowlevel.current_task()

        def stop(_: object) -> trio.lowlevel.Abort:
            self._room_waiter = None
            return trio.lowlevel.Abort.SUCCEEDED

        await trio.lowlevel.wait_task_rescheduled(stop)
