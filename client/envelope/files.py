"""Reads and writes files and byte streams: blocking ones in a worker thread, async ones directly."""

import inspect
import io
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final, Literal, Protocol, cast

import anyio.to_thread
from anyio.abc import ByteReceiveStream, ByteSendStream, ObjectReceiveStream, ObjectSendStream

from keycluster.client.calls import to_bytes

RUN_BLOCKING: Final = ContextVar[Callable[[Callable[[], Any]], Awaitable[Any]]]("runs a stream's blocking work")
"""Set by the blocking client, whose caller is idle anyway. anyio's workers hang if gevent has patched their queue."""


class Source(Protocol):
    """A blocking binary file. `read` may return fewer bytes than requested, and returns none at the end."""

    def read(self, count: int, /) -> bytes: ...


class AsyncSource(Protocol):
    """Like `Source`, but `read` is awaited, as with anyio's and trio's files."""

    async def read(self, count: int, /) -> bytes: ...


class Sink(Protocol):
    """A blocking binary file. `write` may accept only part of the data, as raw files do."""

    def write(self, content: Any, /) -> int | None: ...


class AsyncSink(Protocol):
    """Like `Sink`, but `write` is awaited."""

    async def write(self, content: Any, /) -> int | None: ...


class TrioSource(Protocol):
    async def receive_some(self, max_bytes: int, /) -> bytes | bytearray: ...


class TrioSink(Protocol):
    async def send_all(self, content: bytes, /) -> None: ...


class AnyioSource(Protocol):
    async def receive(self) -> bytes: ...


class AnyioSink(Protocol):
    async def send(self, content: bytes, /) -> None: ...


AnySource = Source | AsyncSource | TrioSource | AnyioSource
AnySink = Sink | AsyncSink | TrioSink | AnyioSink
"""asyncio's `StreamReader` is an `AsyncSource`, and its `StreamWriter` has the signature of a `Sink`."""


def _reader(source: Any) -> Callable[[int], Any]:
    async def from_trio(count: int) -> Any:
        return await source.receive_some(count)

    async def from_anyio(_count: int) -> Any:
        with suppress(anyio.EndOfStream):
            while True:
                if content := _bytes_of(await source.receive()):  # An empty item doesn't end such a stream.
                    return content
        return b""

    if hasattr(source, "read"):
        return cast("Callable[[int], Any]", source.read)
    if hasattr(source, "receive_some"):
        return from_trio
    if isinstance(source, ByteReceiveStream | ObjectReceiveStream):
        return from_anyio
    raise TypeError(f"the source must be a binary file or a byte stream, not {type(source).__name__}")


def _writer(sink: Any) -> Callable[[memoryview], Any]:
    async def to_asyncio(content: memoryview) -> None:
        # Its `write` isn't thread-safe, and without `drain` it would buffer the whole message.
        sink.write(bytes(content))
        await sink.drain()

    async def to_trio(content: memoryview) -> None:
        await sink.send_all(content)

    async def to_anyio(content: memoryview) -> None:
        await sink.send(bytes(content))

    if hasattr(sink, "write"):
        drains = inspect.iscoroutinefunction(getattr(sink, "drain", None))
        return to_asyncio if drains and not inspect.iscoroutinefunction(sink.write) else sink.write
    if hasattr(sink, "send_all"):
        return to_trio
    if isinstance(sink, ByteSendStream | ObjectSendStream):
        return to_anyio
    raise TypeError(f"the sink must be a binary file or a byte stream, not {type(sink).__name__}")


class FileAdapter:
    """Gives files and streams, blocking and async, one interface. It never closes them."""

    def __init__(self, file: AnySource | AnySink, method: Literal["read", "write"]) -> None:
        self._call: Callable[..., Any] = _reader(file) if method == "read" else _writer(file)
        self.is_async = inspect.iscoroutinefunction(self._call)

    def read_blocking(self, count: int) -> bytes:
        """Returns at most `count` bytes, none at the end. Called in a worker thread."""
        return _bytes_of(self._call(count))

    async def read(self, count: int) -> bytes:
        """Like `read_blocking`, for an async file."""
        return _bytes_of(await cast(Awaitable[Any], self._call(count)))

    def write_blocking(self, content: bytes) -> None:
        """Writes all of `content`. Called in a worker thread."""
        view = memoryview(content)
        while len(view) > 0:
            view = view[_taken(self._call(view), len(view)) :]

    async def write(self, content: bytes) -> None:
        """Like `write_blocking`, for an async file."""
        view = memoryview(content)
        while len(view) > 0:
            view = view[_taken(await cast(Awaitable[Any], self._call(view)), len(view)) :]


def _bytes_of(answer: object) -> bytes:
    if answer is None or isinstance(answer, str):
        raise TypeError(f"read() returned {type(answer).__name__}: open the file in binary, blocking mode")
    return to_bytes("the source's data", answer)


def _taken(answer: object, offered: int) -> int:
    """Returns the number of bytes that write() accepted. None counts as all: only non-blocking raw files, which
    aren't supported, use None for zero."""
    if answer is None:
        return offered
    if not isinstance(answer, int) or not 0 < answer <= offered:
        raise io.UnsupportedOperation(f"write() returned {answer!r} for {offered} bytes")
    return answer


async def in_thread[T](work: Callable[[], T]) -> T:
    """Runs `work` in a worker thread. A cancelled caller waits for it, so that two threads never share a file."""
    return cast("T", await RUN_BLOCKING.get(anyio.to_thread.run_sync)(work))
