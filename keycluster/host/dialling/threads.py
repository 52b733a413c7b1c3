"""Threads and waits that also work after gevent's monkey patching, which turns `threading.Thread` into a greenlet.

An event loop can't run in a greenlet. asyncio has one running loop for each real thread, so all of the application's
greenlets would see it: Django would refuse their queries, and a second loop couldn't start. A greenlet would also go on
in a forked child, and read the parent's connections.
"""

import queue
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from importlib import import_module
from typing import Any, Final, Protocol

from keycluster.host.dialling.clock import monotonic

JOIN_POLL_SECONDS: Final = 0.002
HUB_SECONDS_MAX: Final = 1.0
_APPLICATION_HUB: Final = ContextVar[Any]("gevent's hub in the thread that started this one", default=None)


def is_patched(module: str) -> bool:
    """Whether gevent has patched this module. An application may leave some out."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched(module))


class Inbox[T](Protocol):
    """A queue into which any thread may put, and from which only its creator gets. `get` raises `queue.Empty`."""

    def put(self, item: T, /) -> None: ...

    def get(self, *, timeout: float) -> T: ...


def new_inbox() -> Inbox[Any]:
    return _GreenletInbox() if is_patched("threading") or is_patched("queue") else queue.SimpleQueue()


class _GreenletInbox[T]:
    """An `Inbox` that lets other greenlets run during `get`. gevent's own queues work only within one thread."""

    def __init__(self) -> None:
        gevent = sys.modules["gevent"]
        self._items = deque[T]()
        self._hub, self._arrived = gevent.get_hub(), import_module("gevent.event").Event()

    def put(self, item: T, /) -> None:
        self._items.append(item)
        self._hub.loop.run_callback_threadsafe(self._arrived.set)

    def get(self, *, timeout: float) -> T:
        self._arrived.clear()
        if not self._items:
            self._arrived.wait(timeout)
        if not self._items:
            raise queue.Empty
        return self._items.popleft()


def start_real_thread(target: Callable[[], None], name: str) -> Callable[[float], None]:
    """Starts a daemon thread of the operating system, and returns its `join`. Raises RuntimeError."""
    if not is_patched("threading"):
        thread = threading.Thread(target=target, name=name, daemon=True)
        thread.start()
        return thread.join
    gevent, has_ended = sys.modules["gevent"], False

    def run(application_hub: object) -> None:
        nonlocal has_ended
        _APPLICATION_HUB.set(application_hub)
        try:
            target()
        finally:
            hub = gevent.get_hub()  # The patched sockets have given this thread its own.
            hub.join(HUB_SECONDS_MAX)  # A hub that is destroyed within its loop leaks this frame, and so `target`.
            hub.destroy(destroy_loop=True)
            has_ended = True

    def join(seconds: float) -> None:
        deadline = monotonic() + seconds
        while not has_ended and monotonic() < deadline:
            time.sleep(JOIN_POLL_SECONDS)  # Unlike a real lock, the patched sleep lets other greenlets run.

    gevent.monkey.get_original("_thread", "start_new_thread")(run, (gevent.get_hub(),))
    return join


def start_helper(target: Callable[[], None], name: str) -> None:
    """Runs blocking work in a daemon thread or greenlet that outlives the caller's thread. Raises RuntimeError."""
    hub, thread = _APPLICATION_HUB.get(), threading.Thread(target=target, name=name, daemon=True)
    if hub is None:
        thread.start()
    elif hub.loop.default:  # The main thread's. Only its greenlets can start a program, such as a `credential_process`.
        hub.loop.run_callback_threadsafe(sys.modules["gevent"].spawn, thread.start)
    else:  # Another thread's hub may never run again.
        start_real_thread(target, name)
