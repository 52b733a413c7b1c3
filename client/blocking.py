"""Runs a `KeyClient` on an event loop in a background thread, for `SyncKeyClient`.

Each process starts its own thread with its first call. A forked child never touches its parent's thread or connections.
"""

import asyncio
import contextvars
import queue
import selectors
import threading
import weakref
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final, Generic, NoReturn, ParamSpec, TypeVar

from keycluster.client import system
from keycluster.client.envelope.files import AsyncSink, AsyncSource, Sink, Source
from keycluster.client.envelope.results import Progress
from keycluster.client.errors import ClientClosed
from keycluster.client.key_client import KeyClient
from keycluster.client.pagination import blocking_pages

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")

WAKE_SECONDS: Final = 0.2
"""How often a waiting thread wakes up. On Windows, Ctrl-C doesn't interrupt a wait."""
_CLOSED: Final = "the client is closed"


class BlockingCall:
    """One call of a blocking method.

    While it waits, the calling thread does the call's file I/O and runs its progress callback. So thread-local state
    is visible to them, Ctrl-C interrupts a blocked read, and no file is used after the method has returned.
    """

    def __init__(self) -> None:
        self.task: asyncio.Task[Any] | None = None
        """The task that executes this call. Access it only on the event loop."""
        self._inbox: queue.SimpleQueue[Callable[[], None] | asyncio.Task[Any]] = queue.SimpleQueue()

    def source(self, file: Source) -> AsyncSource:
        return _ForwardedFile(self, file.read)

    def sink(self, file: Sink) -> AsyncSink:
        return _ForwardedFile(self, file.write)

    def progress(self, callback: Progress | None) -> Progress | None:
        return None if callback is None else lambda count: self._inbox.put(lambda: callback(count))

    async def in_calling_thread(self, work: Callable[[], R]) -> R:
        """Runs `work` in the thread that called the blocking method, and returns its result.

        If `work` raises, the blocking method raises that exception and this call is cancelled.
        """
        loop = asyncio.get_running_loop()
        result: asyncio.Future[R] = loop.create_future()

        def deliver(value: R) -> None:
            if not result.done():
                result.set_result(value)

        self._inbox.put(lambda: _call_soon(loop, deliver, work()))
        return await result

    def finish(self, task: "asyncio.Task[Any]") -> None:
        if not task.cancelled():
            task.exception()  # Otherwise asyncio logs it if the caller was interrupted.
        self._inbox.put(task)

    def cancel(self) -> None:
        if self.task is not None:
            self.task.cancel()

    def wait(self) -> Any:
        """Blocks until the call's task is done, and returns its result."""
        while True:
            try:
                item = self._inbox.get(timeout=WAKE_SECONDS)
            except queue.Empty:
                continue
            if not isinstance(item, asyncio.Task):
                item()
            elif item.cancelled():
                raise ClientClosed("the client was closed during the call")
            else:
                return item.result()


class _ForwardedFile:
    """An async file that forwards to the `read` or `write` method of a blocking one."""

    def __init__(self, call: BlockingCall, method: Callable[[Any], Any]) -> None:
        self._call = call
        self._method = method

    async def read(self, argument: Any, /) -> Any:
        return await self._call.in_calling_thread(lambda: self._method(argument))

    write = read


def _call_soon(loop: asyncio.AbstractEventLoop, callback: Callable[..., object], *arguments: object) -> None:
    # A new context, because the caller's may tell anyio that it runs on trio.
    with suppress(RuntimeError):  # The loop is closed, and has finished all calls.
        loop.call_soon_threadsafe(callback, *arguments, context=contextvars.Context())


class _LoopThread:
    """A daemon thread with an event loop, on which one `KeyClient` is open."""

    def __init__(self, client: KeyClient) -> None:
        self.client = client
        # Not epoll or kqueue: their state is in the kernel, where a forked child could change or close it.
        self._loop = asyncio.SelectorEventLoop(getattr(selectors, "PollSelector", selectors.SelectSelector)())
        self._opened, self._stopping = asyncio.Event(), asyncio.Event()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._thread = threading.Thread(target=self._main, name="keycluster client", daemon=True)
        self._thread.start()

    def submit(self, function: Callable[[KeyClient], Awaitable[Any]], call: BlockingCall) -> None:
        """Starts a call. Must not be used after `stop`."""

        async def run() -> Any:
            await self._opened.wait()
            return await function(self.client)

        def start() -> None:
            call.task = task = self._loop.create_task(run())
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            task.add_done_callback(call.finish)

        _call_soon(self._loop, start)

    def cancel(self, call: BlockingCall) -> None:
        _call_soon(self._loop, call.cancel)

    def stop(self) -> None:
        _call_soon(self._loop, self._stopping.set)

    def join(self) -> None:
        self._thread.join()

    def _main(self) -> None:
        try:
            self._loop.run_until_complete(self._serve())
        finally:
            self._loop.close()

    async def _serve(self) -> None:
        await self.client._open(connect=False)  # Each call connects within its own timeout.
        self._opened.set()
        await self._stopping.wait()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self.client.aclose()


class BlockingRunner:
    """Runs calls from any thread on this process's `KeyClient`. Closes it when garbage-collected."""

    def __init__(self, new_client: Callable[[], KeyClient]) -> None:
        self._new_client = new_client
        self._lock = threading.RLock()  # Reentrant, because a signal handler may close the client.
        self._thread: _LoopThread | None = None
        self._finalizer: weakref.finalize[[], BlockingRunner] | None = None
        self._is_closed = False
        _runners.add(self)

    def run(self, function: Callable[[KeyClient], Awaitable[R]], call: BlockingCall | None = None) -> R:
        """Blocks until `function` is done. If the wait is interrupted, for example by Ctrl-C, cancels it."""
        call = call or BlockingCall()
        thread = None
        try:
            with self._lock:  # So that no call is queued behind `stop`.
                if self._is_closed:
                    raise ClientClosed(_CLOSED)  # noqa: TRY301
                thread = self._thread or self._start()
                thread.submit(function, call)
            result: R = call.wait()
        except BaseException:
            if thread is not None:
                thread.cancel(call)
            raise
        return result

    def _start(self) -> _LoopThread:
        self._thread = _LoopThread(self._new_client())
        self._finalizer = weakref.finalize(self, self._thread.stop)
        self._finalizer.atexit = False  # The application's own exit handlers may still make calls.
        return self._thread

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
            thread = self._thread
        if thread is not None:
            thread.stop()
            thread.join()

    def reset_after_fork(self) -> None:
        self._lock = threading.RLock()  # Another thread of the parent may have held it.
        if self._finalizer is not None:
            self._finalizer.detach()
        if self._thread is not None:
            self._thread.client._forget_data_keys()
            _inherited.append(self._thread)
        self._thread = self._finalizer = None

    def __reduce__(self) -> NoReturn:
        raise TypeError("a SyncKeyClient can't be pickled: create one in each process that isn't forked")


_runners: Final["weakref.WeakSet[BlockingRunner]"] = weakref.WeakSet()
_inherited: Final[list[_LoopThread]] = []
"""Event loops inherited through a fork. They are kept alive: their finalizers would use the parent's connections."""


def _reset_after_fork() -> None:
    for runner in list(_runners):
        runner.reset_after_fork()


system.after_fork(_reset_after_fork)


class BlockingMethods(Generic[T]):
    """The base of the generated blocking classes. `select` picks the async object whose methods they mirror."""

    def __init__(self, runner: BlockingRunner, select: Callable[[KeyClient], T]) -> None:
        self._runner = runner
        self._select = select

    def paginate(self, method: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[R]:
        """Like `KeyClient.paginate`, blocking: `for page in client.paginate(client.list_keys)`."""
        return blocking_pages(partial(method, *args, **kwargs))

    def _run(self, function: Callable[[T], Awaitable[R]], call: BlockingCall | None = None) -> R:
        return self._runner.run(lambda client: function(self._select(client)), call)
