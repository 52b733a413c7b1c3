"""An ordered, bidirectional channel of msgpack frames between two processes of a node."""

from contextlib import suppress
from typing import Final

import msgspec
import trio

from keycluster.cluster.environment import ByteStream, SendRest
from keycluster.cluster.wire.frames import FrameSplitter, frame

FRAME_BYTES_MAX: Final = 64 << 20
READ_BYTES: Final = 65_536

_ENDED: Final = (trio.BrokenResourceError, trio.ClosedResourceError)
_encode: Final = msgspec.msgpack.Encoder().encode


class Link[In, Out]:
    """One end of a channel between two processes. `run` must be running while messages are sent.

    The send queue is bounded by its users, not by the link: each RPC has one response, only one `Follow` is in flight
    at a time, and a server checks `backlog` before it sends an RPC or a report.
    """

    def __init__(self, stream: ByteStream, decoder: msgspec.msgpack.Decoder[In]) -> None:
        self._stream = stream
        self._decoder = decoder
        self._splitter = FrameSplitter(FRAME_BYTES_MAX)
        self._rest: SendRest | None = None
        self._behind_rest = bytearray()
        self._is_stuck = trio.Event()

    @property
    def backlog(self) -> int:
        """Number of bytes queued for the other side."""
        return len(self._behind_rest)

    def send(self, message: Out) -> None:
        """Sends or queues a message without waiting.

        If the other side is gone, it is dropped; `receive` reports that.
        """
        content = frame(_encode(message))
        if self._rest is None:
            self._send_now(content)
        else:
            self._behind_rest += content

    async def receive(self) -> list[In]:
        """Waits for at least one message. Returns an empty list once the other side is gone."""
        with suppress(*_ENDED):
            while content := await self._stream.receive_some(READ_BYTES):
                if bodies := self._splitter.feed(content):
                    return [self._decoder.decode(body) for body in bodies]
        return []

    async def run(self) -> None:
        """Flushes data that the kernel didn't accept immediately. Runs until cancelled."""
        while True:
            await self._is_stuck.wait()
            while self._rest is not None:
                with suppress(*_ENDED):
                    await self._rest()
                content, self._rest = bytes(self._behind_rest), None
                self._behind_rest.clear()
                self._send_now(content)
            self._is_stuck = trio.Event()

    def _send_now(self, content: bytes) -> None:
        with suppress(*_ENDED):
            self._rest = self._stream.send_now(content)
        if self._rest is not None:
            self._is_stuck.set()
