"""Reads and writes binary files: blocking files in a worker thread, async files directly."""

import inspect
import io
from collections.abc import Awaitable, Callable
from typing import Any, Protocol, TypeVar, cast

import anyio.to_thread

T = TypeVar("T")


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


class FileAdapter:
    """Gives blocking and async files one interface. It never closes the file."""

    def __init__(self, file: Source | AsyncSource | Sink | AsyncSink, method: str) -> None:
        self._call: Callable[..., Any] = getattr(file, method)
        self.is_async = inspect.iscoroutinefunction(self._call)

    def read_blocking(self, count: int) -> bytes:
        """Returns at most `count` bytes, none at the end. Called in a worker thread."""
        return _bytes_of(self._call(count))

    async def read(self, count: int) -> bytes:
        """Like `read_blocking`, for an async file."""
        return _bytes_of(await cast(Awaitable[Any], self._call(count)))

    def write_blocking(self, content: bytes | bytearray) -> None:
        """Writes all of `content`. Called in a worker thread."""
        view = memoryview(content)
        while len(view) > 0:
            view = view[_taken(self._call(view), len(view)) :]

    async def write(self, content: bytes | bytearray) -> None:
        """Like `write_blocking`, for an async file."""
        view = memoryview(content)
        while len(view) > 0:
            view = view[_taken(await cast(Awaitable[Any], self._call(view)), len(view)) :]


def _bytes_of(answer: object) -> bytes:
    if not isinstance(answer, bytes):
        raise TypeError(f"read() returned {type(answer).__name__}: open the file in binary, blocking mode")
    return answer


def _taken(answer: object, offered: int) -> int:
    """Returns the number of bytes that write() accepted. None counts as all: only non-blocking raw files, which
    aren't supported, use None for zero."""
    if answer is None:
        return offered
    if not isinstance(answer, int) or not 0 < answer <= offered:
        raise io.UnsupportedOperation(f"write() returned {answer!r} for {offered} bytes")
    return answer


async def in_thread(work: Callable[[], T]) -> T:
    """Runs `work` in a worker thread. A cancelled caller waits for it, so that two threads never share a file."""
    return await anyio.to_thread.run_sync(work)
