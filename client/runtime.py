"""Direct access to trio or asyncio, where anyio is too slow or has no equivalent.

An `anyio.Event` takes 6.6 µs to create, set and await, `anyio.fail_after` 10 µs, and the event loop's own event 3 µs.
At 25,000 calls a second that is half of the work. And anyio can't start a task that outlives its parent. Everything
else goes through anyio.
"""

import asyncio
import contextvars
import signal
import sys
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, Protocol

import anyio
from anyio.abc import TaskGroup
from msgspec import Struct

TaskFunction = Callable[[], Coroutine[Any, Any, None]]


class Event(Protocol):
    """An event that is set once."""

    def set(self) -> object: ...

    def is_set(self) -> bool: ...

    async def wait(self) -> object: ...


class Waiter(Protocol):
    """An event that only one task awaits, and only once."""

    def set(self) -> object: ...

    def wait(self) -> Awaitable[object]: ...


class _FutureWaiter:
    """Saves the queue of futures that `asyncio.Event` keeps, and its search for the running loop."""

    __slots__ = ("_future",)

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._future: asyncio.Future[None] = loop.create_future()

    def set(self) -> None:
        if not self._future.done():  # Cancelling the task cancels its future.
            self._future.set_result(None)

    def wait(self) -> Awaitable[object]:
        return self._future


class Runtime(Struct, frozen=True):
    """The event loop on which the client was opened."""

    now: Callable[[], float]
    """Seconds on the loop's clock, which anyio's deadlines use too."""
    new_event: Callable[[], Event]
    new_waiter: Callable[[], Waiter]
    is_current: Callable[[], bool]
    """Whether the caller runs on this event loop."""
    spawn: Callable[[TaskFunction, Callable[[], None]], object]
    """Starts a task without a parent, and calls the second argument when it is done. Keep the returned reference."""


def current_runtime() -> Runtime:
    """Returns the running event loop's runtime. Raises RuntimeError if no event loop is running."""
    trio = sys.modules.get("trio")  # Importing it takes 0.1 s, which asyncio applications shouldn't pay.
    if trio is not None and trio.lowlevel.in_trio_task():
        return _trio_runtime(trio)
    return _asyncio_runtime(asyncio.get_running_loop())


def _trio_runtime(trio: Any) -> Runtime:
    current_token = trio.lowlevel.current_trio_token
    token = current_token()

    def is_current() -> bool:
        try:
            return current_token() is token
        except RuntimeError:
            return False

    def spawn(task: TaskFunction, on_done: Callable[[], None]) -> object:
        async def client_tasks() -> None:
            try:
                await task()
            except BaseExceptionGroup as group:
                if group.subgroup(KeyboardInterrupt) is None:
                    raise
                # Ctrl-C hit a child task. Raised from a system task it would become TrioInternalError. Here trio's
                # handler passes the signal on to the main task.
                signal.raise_signal(signal.SIGINT)
            finally:
                on_done()

        return trio.lowlevel.spawn_system_task(client_tasks, context=contextvars.copy_context())

    return Runtime(trio.current_time, trio.Event, trio.Event, is_current, spawn)


def _asyncio_runtime(loop: asyncio.AbstractEventLoop) -> Runtime:
    def is_current() -> bool:
        try:
            return asyncio.get_running_loop() is loop
        except RuntimeError:
            return False

    def spawn(task: TaskFunction, on_done: Callable[[], None]) -> object:
        spawned = loop.create_task(task(), name="keycluster client")
        spawned.add_done_callback(lambda _: on_done())  # Also if it is cancelled before its first step.
        return spawned

    return Runtime(loop.time, asyncio.Event, partial(_FutureWaiter, loop), is_current, spawn)


class BackgroundTasks:
    """A task group that one task can start and another can stop, as a web framework's startup and shutdown hooks do.

    An ordinary task group must be left by the task that entered it, so this one runs in a task of its own. That task
    is cancelled by `stop`, or at the latest when the event loop shuts down.
    """

    def __init__(self, runtime: Runtime) -> None:
        self.group: TaskGroup | None = None
        """None unless the tasks are running."""
        self.failure: Exception | None = None
        """The exception with which a task ended the group."""
        self._scope = anyio.CancelScope()
        self._started, self._stopped = runtime.new_event(), runtime.new_event()
        self._task = runtime.spawn(self._run, self._on_done)

    async def wait_started(self) -> None:
        await self._started.wait()

    async def stop(self) -> None:
        """Cancels all tasks and waits for them, even if the caller is cancelled."""
        self.group = None
        self._scope.cancel()
        with anyio.CancelScope(shield=True):
            await self._stopped.wait()

    async def _run(self) -> None:
        try:
            with self._scope:
                async with anyio.create_task_group() as group:
                    self.group = group
                    self._started.set()
                    try:
                        await anyio.sleep_forever()
                    finally:
                        self.group = None
        except Exception as error:  # noqa: BLE001  # Closing the client raises it.
            self.failure = error

    def _on_done(self) -> None:
        self._started.set()
        self._stopped.set()
