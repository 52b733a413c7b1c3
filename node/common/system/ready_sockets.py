"""One task that reads all sockets of a port.

Each time a task waits for its own socket, trio rearms the socket and runs the task through its scheduler. That costs
more than a small request's cryptography. Here, sockets stay registered in the port's own epoll object, and one step of
one task serves all that are ready.

The task reads all ready sockets before any request is handled. Code that runs many times in a row stays in the CPU's
caches, which saves a tenth of a request's time.
"""

import select
from collections.abc import Callable
from typing import Final

import trio

from keycluster.node.common.system.operating_system import open_poller

READY_AT_ONCE: Final = 128
"""The maximum number of sockets read per event loop iteration. The others go first in the next one."""

TRAFFIC_BYTES: Final = 64
"""One cache line."""

_Step = Callable[[], None]


class Traffic:
    """Counts a node's reads on established connections, to which TLS handshakes give way (`handshakes.py`).

    All of the node's processes write the one counter without a lock. Only the fact that it changes matters.
    """

    def __init__(self) -> None:
        self.reads = memoryview(bytearray(TRAFFIC_BYTES)).cast("q")

    def share(self, memory: memoryview) -> None:
        """Moves the counter to `TRAFFIC_BYTES` of shared memory."""
        self.reads = memory.cast("q")


class ReadySockets:
    """Polls one port's sockets. Call `close` once `run` has returned and no socket is watched any more."""

    def __init__(self, traffic: Traffic) -> None:
        self.traffic = traffic
        self._poller = open_poller()
        self._watched: dict[int, tuple[_Step, _Step | None]] = {}

    def watch(self, descriptor: int, read: _Step, proceed: _Step | None, events: int = select.POLLIN) -> None:
        """Watches a socket until `forget` is called. Raises `OSError`.

        In each event loop iteration in which the socket is readable, `read` is called once, and `proceed` is called
        after the reads of all sockets. With `select.POLLOUT`, the socket must be writable instead.
        """
        self._poller.register(descriptor, events)  # They equal EPOLLIN and EPOLLOUT, which macOS lacks.
        self._watched[descriptor] = read, proceed

    def forget(self, descriptor: int) -> None:
        """Stops watching a socket. Call this before closing it."""
        del self._watched[descriptor]
        self._poller.unregister(descriptor)

    async def run(self) -> None:
        """Serves ready sockets until cancelled."""
        while True:
            await trio.lowlevel.wait_readable(self._poller)
            self._serve_ready()

    def _serve_ready(self) -> None:
        watched, afterwards = self._watched, []
        for descriptor, _ in self._poller.poll(0, READY_AT_ONCE):
            if descriptor in watched:  # Reading an earlier socket may have closed this one.
                read, proceed = watched[descriptor]
                read()
                if proceed is not None:
                    afterwards.append(proceed)
        for proceed in afterwards:
            proceed()

    def close(self) -> None:
        trio.lowlevel.notify_closing(self._poller)
        self._poller.close()
