"""The background thread of a `SyncKeyClient`: an asyncio event loop on which one `KeyClient` is open.

Other threads reach it only by posting callbacks. That takes no lock, so a signal handler, a finalizer or a greenlet may
do it at any point, and a fork leaves nothing locked.
"""

import asyncio
import selectors
import socket
import sys
import weakref
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import ExitStack, suppress
from typing import Any, Final, override

from keycluster.client import system
from keycluster.client.key_client import KeyClient
from keycluster.client.transport import SOCKET_READ_BYTES
from keycluster.host.dialling import threads
from keycluster.host.dialling.clock import monotonic

STOP_SECONDS_MAX: Final = 2.0
"""The longest wait for the thread's end. Closing its connections takes up to half a second."""
_WAKE_BYTES_MAX: Final = 4_096

_unfinished: Final[set[LoopThread]] = set()
"""A forked child keeps its parent's entries alive, because their finalizers would use the parent's connections."""


class _EventLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        # Not epoll or kqueue: their state is in the kernel, where a forked child could change or close it.
        super().__init__(getattr(selectors, "PollSelector", selectors.SelectSelector)())

    @override
    def time(self) -> float:
        return monotonic()

    @override
    async def create_connection(self, *arguments: Any, **options: Any) -> Any:
        transport: Any
        transport, protocol = await super().create_connection(*arguments, **options)
        transport.max_size = SOCKET_READ_BYTES  # For asyncio's 256 KiB, glibc maps and unmaps memory at each read.
        return transport, protocol


class LoopThread:
    """Runs posted callbacks in order, once the client is open. Those that are left when it ends never run."""

    def __init__(self, client: KeyClient, on_end: Callable[[LoopThread], None]) -> None:
        self.client = client
        self._on_end = on_end
        self.failure: BaseException | None = None
        """The exception that has ended the thread, or kept it from starting."""
        self._process = system.process_identity()
        self._has_ended = False
        self._join: Callable[[float], None] = lambda _seconds: None
        self._loop: _EventLoop | None = None
        self._stopping = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()
        self._posted: deque[Callable[[], object]] = deque()
        # Not the loop's own wake-up socket: under gevent, the loop must be created in its thread, which is later.
        self._wake_receiver, self._wake_sender = socket.socketpair()
        ends = ExitStack()
        for end in (self._wake_receiver, self._wake_sender):
            ends.enter_context(end).setblocking(False)
        self._close_ends = weakref.finalize(self, ends.close)  # Not earlier, or `post` could hit a reused descriptor.
        self._close_ends.atexit = False  # An `atexit` handler may still make calls.

    @property
    def is_alive(self) -> bool:
        """False once it has ended, in a forked child, and when the exiting interpreter has stopped daemon threads."""
        return not (sys.is_finalizing() or self._has_ended) and self._process == system.process_identity()

    @property
    def is_current(self) -> bool:
        """Whether the caller runs in this thread, as a log handler, a finalizer or a credential provider may."""
        return self._loop is not None and asyncio._get_running_loop() is self._loop

    def start(self) -> None:
        _unfinished.add(self)
        try:
            self._join = threads.start_real_thread(self._main, "keycluster client")
        except RuntimeError as error:
            self._end(error)

    def post(self, callback: Callable[[], object]) -> None:
        """Runs `callback` on the event loop, unless the thread ends first."""
        if self.is_alive:
            self._posted.append(callback)
            with suppress(IndexError):  # The loop has run it already.
                if self._posted[0] is callback:  # One wake-up serves the whole queue.
                    self.wake()

    def wake(self) -> None:
        """Makes the loop run its queue. Call it while waiting: Ctrl-C may have interrupted the `post` at the head."""
        if self._posted and self.is_alive:
            with suppress(BlockingIOError):  # The socket is full of earlier wake-ups.
                self._wake_sender.send(b"\0")

    def stop(self) -> None:
        """Cancels all tasks and closes the client, without waiting."""
        self.post(self._stopping.set)
        self.wake()

    def join(self) -> None:
        if self.is_alive and not self.is_current:
            self._join(STOP_SECONDS_MAX)

    # On the event loop.

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _main(self) -> None:
        try:
            loop = self._loop = _EventLoop()
            try:
                loop.run_until_complete(self._serve(loop))
            finally:
                loop.close()
        except BaseException as error:  # noqa: BLE001  # The waiting calls raise it.
            self._end(error)
        else:
            self._end(None)

    def _end(self, failure: BaseException | None) -> None:
        self._on_end(self)
        self.failure, self._has_ended = failure, True
        self._close_ends.atexit = True  # Otherwise the exit warns of unclosed sockets.
        self._posted.clear()
        _unfinished.discard(self)

    async def _serve(self, loop: _EventLoop) -> None:
        await self.client._open(connect=False)  # Each call connects within its own timeout.
        loop.add_reader(self._wake_receiver, self._run_posted)
        await self._stopping.wait()
        loop.remove_reader(self._wake_receiver)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self.client.aclose()

    def _run_posted(self) -> None:
        with suppress(BlockingIOError):
            self._wake_receiver.recv(_WAKE_BYTES_MAX)
        while self._posted:
            self._posted.popleft()()


def _forget_inherited_data_keys() -> None:
    for thread in _unfinished:
        thread.client._forget_data_keys()


system.after_fork(_forget_inherited_data_keys)
