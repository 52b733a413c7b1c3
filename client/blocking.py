"""Makes blocking calls of a `KeyClient` that runs in a background thread, for `SyncKeyClient`.

The async client enforces timeouts and retries. The caller doesn't rely on that thread, though:

- Each process starts its own thread with its first call, and never touches one that it has inherited.
- In uWSGI's master, each call has a thread that ends with it. uWSGI forks without Python's hooks, so if a thread were
  waiting for the interpreter's lock at that moment, the worker would hang on that lock.
- A call fails if the thread has ended, as it does when the interpreter exits.
- A call has its own deadline, in case something blocks the thread, such as a log handler or a credential provider.
"""

import asyncio
import queue
import sys
import weakref
from collections.abc import Awaitable, Callable, Hashable, Iterator
from functools import partial
from typing import Any, Final, NoReturn, override

from keycluster.client import system
from keycluster.client.bulk import Arguments, ItemReader, Workers
from keycluster.client.dry_run import CURRENT as CURRENT_DRY_RUN
from keycluster.client.envelope.files import RUN_BLOCKING, AsyncSink, AsyncSource, Sink, Source
from keycluster.client.envelope.results import Progress
from keycluster.client.errors import ClientClosed, DeadlineExceeded, WrongEventLoop
from keycluster.client.key_client import KeyClient
from keycluster.client.loop_thread import LoopThread
from keycluster.client.pagination import blocking_pages
from keycluster.host.dialling import threads
from keycluster.host.dialling.clock import monotonic

WAKE_SECONDS: Final = 0.1
"""The interval at which a waiting caller checks the thread and its deadline, and on Windows notices Ctrl-C."""
GRACE_SECONDS: Final = 0.4
"""The time after a timeout in which the async client can still report it, with the cause."""


class BlockingCall:
    """One call of a blocking method.

    While it waits, the calling thread does a stream's file I/O and cryptography, and runs its progress callback. So
    thread-local state is visible to them, Ctrl-C interrupts a blocked read, and no file is used after the method has
    returned.
    """

    _thread: LoopThread

    def __init__(self) -> None:
        self._inbox: threads.Inbox[Callable[[], object] | tuple[Any, Exception | None]] = threads.new_inbox()
        """Work for the calling thread, and finally the result or the error."""
        self._task: asyncio.Task[None] | None = None
        self._is_abandoned = False

    def source(self, file: Source) -> AsyncSource:
        return _ForwardedFile(self, file.read)

    def sink(self, file: Sink) -> AsyncSink:
        return _ForwardedFile(self, file.write)

    def progress(self, callback: Progress | None) -> Progress | None:
        return None if callback is None else lambda count: self._inbox.put(lambda: callback(count))

    def run[R](
        self, thread: LoopThread, function: Callable[[KeyClient], Awaitable[R]], seconds: float, *, is_one_request: bool
    ) -> R:
        """Blocks until `function` is done. If the wait fails or is interrupted, for example by Ctrl-C, cancels it.

        `seconds` limits one request. For other calls, it limits the time for which the thread is unresponsive.
        """
        self._thread = thread
        try:
            thread.post(partial(self._start, function))
            outcome = self._wait(max(0.0, seconds) + GRACE_SECONDS, is_one_request)
        except BaseException:
            self._is_abandoned = True
            thread.post(self._cancel)
            raise
        result: R
        result, error = outcome
        if error is not None:
            raise error
        return result

    def _wait(self, seconds: float, is_one_request: bool) -> tuple[Any, Exception | None]:
        deadline, failure = monotonic() + seconds, None
        while True:
            try:
                item = self._inbox.get(timeout=0 if failure else WAKE_SECONDS)
            except queue.Empty:
                self._thread.wake()
            else:
                if isinstance(item, tuple):
                    return item
                item()
                deadline, failure = monotonic() + seconds, None
                continue
            if failure:  # Only after another look, because the result may have arrived just before the checks below.
                raise failure from self._thread.failure
            if not self._thread.is_alive:
                failure = self._ended()
            elif monotonic() >= deadline:
                failure = DeadlineExceeded(
                    "no result within the timeout, because the client's background thread is blocked or gets no CPU "
                    "time; a write may have taken effect"
                )
            elif not is_one_request:
                self._thread.post(partial(self._inbox.put, _sign_of_life))

    def _ended(self) -> Exception:
        if self._thread.failure is not None:
            return ClientClosed(f"the client's background thread has failed: {self._thread.failure!r}")
        return ClientClosed("the client was closed, or the process was forked, during the call")

    # On the event loop.

    def _start(self, function: Callable[[KeyClient], Awaitable[Any]]) -> None:
        self._task = self._thread.spawn(self._execute(function))

    async def _execute(self, function: Callable[[KeyClient], Awaitable[Any]]) -> None:
        if self._is_abandoned:  # A write that is sent after its caller has given up could undo a newer one.
            return
        RUN_BLOCKING.set(self.in_calling_thread)
        try:
            result = await function(self._thread.client)
        except Exception as error:  # noqa: BLE001  # The caller raises it.
            self._inbox.put((None, error))
        except asyncio.CancelledError:
            self._inbox.put((None, self._ended()))
        else:
            self._inbox.put((result, None))

    def _cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def in_calling_thread[R](self, work: Callable[[], R]) -> R:
        """Runs `work` in the thread that called the blocking method, and returns its result.

        If `work` raises, the blocking method raises that exception and this call is cancelled.
        """
        result: asyncio.Future[R] = asyncio.get_running_loop().create_future()

        def deliver(value: R) -> None:
            if not result.done():
                result.set_result(value)

        self._inbox.put(lambda: self._thread.post(partial(deliver, work())))
        return await result


def _sign_of_life() -> None:
    """Does nothing. Its arrival in an inbox shows that the event loop runs, and so enforces the requests' timeouts."""


class _ForwardedFile:
    """An async file that forwards to the `read` or `write` method of a blocking one."""

    def __init__(self, call: BlockingCall, method: Callable[[Any], Any]) -> None:
        self._call = call
        self._method = method

    async def read(self, argument: Any, /) -> Any:
        return await self._call.in_calling_thread(lambda: self._method(argument))

    write = read


class BlockingRunner:
    """Runs calls from any thread on this process's `KeyClient`. Closes it when garbage-collected."""

    def __init__(self, new_client: Callable[[], KeyClient], timeout: float) -> None:
        self._new_client = new_client
        self._timeout = timeout
        self._threads: dict[Hashable, LoopThread] = {}
        self._is_closed = False
        # Not at exit: the application's own exit handlers may still make calls.
        weakref.finalize(self, _stop_all, self._threads).atexit = False

    def request[R](self, function: Callable[[KeyClient], Awaitable[R]], timeout: float | None) -> R:
        """Runs one operation, within `timeout` or else the client's."""
        thread, seconds = self.acquire(), self._timeout if timeout is None else timeout
        try:
            return BlockingCall().run(thread, function, seconds, is_one_request=True)
        finally:
            self._release(thread)

    def run[R](self, function: Callable[[KeyClient], Awaitable[R]], call: BlockingCall | None = None) -> R:
        """Runs a function that makes any number of requests, each with its own timeout."""
        thread = self.acquire()
        try:
            return (call or BlockingCall()).run(thread, function, self._timeout, is_one_request=False)
        finally:
            self._release(thread)

    def map[R](
        self, new_workers: Callable[[KeyClient], Workers[R]], reader: ItemReader, items: Iterator[Arguments]
    ) -> Iterator[R | Exception]:
        """The blocking counterpart of `bulk.AsyncResults`."""
        thread = self.acquire()
        workers = new_workers(thread.client)

        def exchange(more: list[Arguments]) -> list[R | Exception]:
            return BlockingCall().run(thread, lambda _: workers.exchange(more), self._timeout, is_one_request=False)

        try:
            while True:
                reader.read(items)
                if reader.is_done():
                    return
                results = exchange(reader.take())
                reader.note_results(len(results))
                yield from results
        finally:
            workers.is_abandoned = True
            self._release(thread)

    def acquire(self) -> LoopThread:
        """Returns the thread for a call, and starts it if necessary. Raises `ClientClosed` or `WrongEventLoop`."""
        if sys.is_finalizing():
            raise ClientClosed(
                "the interpreter is exiting, and runs no threads: make last calls in an `atexit` handler"
            )
        if self._is_closed:
            raise ClientClosed("the client is closed")
        # A thread from before gevent's patching would never yield to the greenlets that it starts afterwards.
        key = system.process_identity(), threads.is_patched("threading")
        thread = self._threads.get(key) or self._start(object() if system.will_fork_without_hooks() else key)
        if thread.is_current:
            raise WrongEventLoop("a SyncKeyClient can't be called from its own thread, as by a log handler")
        return thread

    @staticmethod
    def _release(thread: LoopThread) -> None:
        if system.will_fork_without_hooks():
            thread.stop()
            thread.join()

    def _start(self, key: Hashable) -> LoopThread:
        # If the thread fails, for example for a lack of file descriptors, the next call starts another.
        new = LoopThread(self._new_client(), on_end=partial(_forget, self._threads, key))
        try:
            thread = self._threads.setdefault(key, new)  # Atomic, so of several first calls only one starts a thread.
            if thread is new:
                new.start()
        except BaseException:  # After Ctrl-C, later calls would wait for a thread that may never have started.
            _forget(self._threads, key, new)
            new.stop()
            raise
        if self._is_closed:  # `close` may have missed it.
            thread.stop()
        return thread

    def close(self) -> None:
        self._is_closed = True
        for thread in _stop_all(self._threads):
            thread.join()

    @override
    def __reduce__(self) -> NoReturn:
        raise TypeError("a SyncKeyClient can't be pickled: create one in each process that isn't forked")


def _forget(started: dict[Hashable, LoopThread], key: Hashable, thread: LoopThread) -> None:
    if started.get(key) is thread:
        started.pop(key, None)


def _stop_all(started: dict[Hashable, LoopThread]) -> list[LoopThread]:
    stopping = list(started.values())
    started.clear()
    for thread in stopping:
        thread.stop()
    return stopping


class BlockingMethods[T]:
    """The base of the generated blocking classes. `select` picks the async object whose methods they mirror."""

    def __init__(self, runner: BlockingRunner, select: Callable[[KeyClient], T]) -> None:
        self._runner = runner
        self._select = select

    def paginate[**P, R](self, method: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[R]:
        """Like `KeyClient.paginate`, blocking: `for page in client.paginate(client.list_keys)`."""
        return blocking_pages(partial(method, *args, **kwargs))

    def _run[R](self, function: Callable[[T], Awaitable[R]], timeout: float | None) -> R:
        if CURRENT_DRY_RUN.get() is not None:  # The call would run in another thread, and so be real.
            raise RuntimeError("a dry run needs a KeyClient")
        return self._runner.request(lambda client: function(self._select(client)), timeout)
