"""Calls one method for each item of an iterable, for `map` of both clients.

The caller reads the items in chunks, and keeps `CHUNKS_AHEAD` of them started while it consumes the oldest. That bounds
memory, and costs the blocking client one thread switch for each chunk. Each item is an ordinary call, with its own
timeout, retries and audit record. The connection batches them.
"""

from collections import deque
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import batched
from numbers import Number
from typing import Any, Final, override

import anyio.lowlevel

from keycluster.client.calls import to_bytes
from keycluster.client.errors import ClientClosed
from keycluster.client.region import Region
from keycluster.client.runtime import Event, current_runtime

Arguments = Mapping[str, Any]

CONCURRENCY: Final = 512
CONCURRENCY_MAX: Final = 16_384
CHUNKS_AHEAD: Final = 4
"""Two chunks are in flight, so that the node works on one while the client works on the other. Two more wait."""
TEXT_CONCURRENCY_MAX: Final = 16
"""The text methods sign and verify on the event loop. Each pass of the loop may run all workers, while others wait."""
_NOT_FOR_MAP: Final = ("open", "aclose", "encrypt_stream", "decrypt_stream")
"""A stream's files would still be in use after the caller has left the loop."""


def check_arguments(method: Any, concurrency: int, *, is_call: bool) -> None:
    """Raises TypeError or ValueError for bad arguments of `map`. `is_call`: whether `method` is a client's call."""
    if not is_call or method.__name__ in _NOT_FOR_MAP:
        raise TypeError("map takes an operation of this client, such as `client.encrypt`, or a text method, unwrapped")
    if not isinstance(concurrency, int) or not 1 <= concurrency <= CONCURRENCY_MAX:
        raise ValueError(f"concurrency must be 1 to {CONCURRENCY_MAX:,}, not {concurrency!r}")


class ItemReader:
    """Reads the caller's items, in the caller's thread or task, and turns each into a call's arguments."""

    def __init__(self, common: Arguments, concurrency: int) -> None:
        self._common = _copied(common)
        self._ahead_max = 2 * concurrency
        self._ahead = 0
        """The number of items that have been read, and whose results the caller hasn't got."""
        self._unstarted: list[Arguments] = []
        self._is_exhausted = False
        self._failure: Exception | None = None

    def read(self, items: Iterator[Arguments]) -> None:
        try:
            while self._wants_more():
                self._add(next(items))
        except Exception as error:  # noqa: BLE001
            self._end(error)

    async def read_async(self, items: AsyncIterator[Arguments]) -> None:
        try:
            while self._wants_more():
                self._add(await anext(items))
        except Exception as error:  # noqa: BLE001
            self._end(error)

    def _wants_more(self) -> bool:
        return self._ahead < self._ahead_max and not self._is_exhausted

    def _add(self, item: Arguments) -> None:
        if not isinstance(item, dict | Mapping):
            raise TypeError(f"each item must be a mapping of keyword arguments, not {type(item).__name__}")
        self._unstarted.append(self._common | _copied(item))
        self._ahead += 1

    def _end(self, error: Exception) -> None:
        self._is_exhausted = True
        self._failure = None if isinstance(error, StopIteration | StopAsyncIteration) else error

    def take(self) -> list[Arguments]:
        """Returns the items that have been read since the last call."""
        taken, self._unstarted = self._unstarted, []
        return taken

    def note_results(self, count: int) -> None:
        self._ahead -= count

    def is_done(self) -> bool:
        """Whether all items have their results. Only then does it raise the iterable's error, so that none is lost."""
        if not self._ahead and self._failure is not None:
            raise self._failure
        return not self._ahead


def _copied(arguments: Arguments) -> dict[str, Any]:
    """Copies mutable values, because an iterable may reuse one buffer or one encryption context for all items."""
    copy = dict(arguments)
    for name, value in copy.items():
        if type(value) is bytes or type(value) is str:
            continue
        if isinstance(value, Mapping):
            copy[name] = dict(value)
        elif isinstance(value, list):
            copy[name] = list(value)
        elif not isinstance(value, Number):  # NumPy's numbers are buffers too.
            with suppress(TypeError):
                copy[name] = to_bytes(name, value)
    return copy


class _Chunk:
    __slots__ = ("done", "missing", "results")

    def __init__(self, size: int, done: Event) -> None:
        self.results: list[Any] = [None] * size
        self.missing = size
        self.done = done


class Workers[R]:
    """Makes the calls in the client's background tasks, which end when no call is waiting or the client closes."""

    def __init__(self, method: Callable[..., Awaitable[R]], region: Region, concurrency: int) -> None:
        self._method = method
        self._region = region
        self._is_text = method.__name__ in ("encrypt_text", "decrypt_text")
        self._concurrency = min(concurrency, TEXT_CONCURRENCY_MAX) if self._is_text else concurrency
        self._chunk_size = max(1, 2 * concurrency // CHUNKS_AHEAD)
        self._chunks = deque[_Chunk]()
        self._waiting = deque[tuple[_Chunk, int, Arguments]]()
        self._running = 0
        self.is_abandoned = False
        """Any thread may set it. No further call then starts."""

    async def exchange(self, items: list[Arguments]) -> list[R | Exception]:
        """Starts more calls, and returns the results of the oldest chunk. Raises `ClientClosed`."""
        self._region.check_event_loop()
        for part in batched(items, self._chunk_size):
            self._chunks.append(chunk := _Chunk(len(part), current_runtime().new_event()))
            self._waiting.extend((chunk, index, arguments) for index, arguments in enumerate(part))
        for _ in range(min(len(self._waiting), self._concurrency - self._running)):
            self._region.start_soon(self._work)
            self._running += 1
        await self._chunks[0].done.wait()
        if self._chunks[0].missing:
            raise ClientClosed("the client was closed during the call")
        return self._chunks.popleft().results

    async def _work(self) -> None:
        try:
            while self._waiting and not self.is_abandoned:
                chunk, index, arguments = self._waiting.popleft()
                try:
                    chunk.results[index] = await self._method(**arguments)
                except ClientClosed:
                    self._wake_caller()
                    return
                except Exception as error:  # noqa: BLE001  # It is this item's result.
                    chunk.results[index] = error
                chunk.missing -= 1
                if not chunk.missing:
                    chunk.done.set()
                if self._is_text:
                    await anyio.lowlevel.checkpoint()  # A hit in the data key cache doesn't yield.
        except BaseException:  # Only closing the client cancels a worker.
            self._wake_caller()
            raise
        finally:
            self._running -= 1

    def _wake_caller(self) -> None:
        for chunk in self._chunks:
            chunk.done.set()


class AsyncResults[R](AsyncIterator[R | Exception]):
    """Not an async generator, which a caller who leaves the loop early would have to close."""

    def __init__(
        self, workers: Workers[R], reader: ItemReader, items: Iterable[Arguments] | AsyncIterable[Arguments]
    ) -> None:
        self._workers = workers
        self._reader = reader
        self._items = aiter(items) if isinstance(items, AsyncIterable) else iter(items)
        self._results = deque[R | Exception]()

    @override
    async def __anext__(self) -> R | Exception:
        if not self._results:
            if isinstance(self._items, AsyncIterator):
                await self._reader.read_async(self._items)
            else:
                self._reader.read(self._items)
            if self._reader.is_done():
                raise StopAsyncIteration
            self._results.extend(await self._workers.exchange(self._reader.take()))
            self._reader.note_results(len(self._results))
        return self._results.popleft()

    def __del__(self) -> None:
        self._workers.is_abandoned = True
