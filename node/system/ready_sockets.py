"""One task that reads all sockets of a port.

For a task that waits for its own socket, trio arms the socket anew and takes the task through its scheduler, each time.
That costs more than a small request's cryptography. Here sockets stay in an epoll object of the port's own, and one
step of one task serves all that are ready.
"""

import select
from collections.abc import Callable
from typing import Final

import trio

READY_AT_ONCE: Final = 128
"""Sockets that are read in one turn of the event loop. The others come first in the next one."""


class ReadySockets:
    """One port's. `close` must follow once `run` has ended and nothing is watched any more."""

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._watched: dict[int, Callable[[], None]] = {}

    def watch(self, descriptor: int, read: Callable[[], None]) -> None:
        """Has `read` called once a turn while there is something to read, until `forget`. Raises OSError."""
        self._epoll.register(descriptor, select.EPOLLIN)
        self._watched[descriptor] = read

    def forget(self, descriptor: int) -> None:
        """Must come before the socket is closed."""
        del self._watched[descriptor]
        self._epoll.unregister(descriptor)

    async def run(self) -> None:
        """Runs until cancelled."""
        epoll, watched = self._epoll, self._watched
        while True:
            await trio.lowlevel.wait_readable(epoll)
            for descriptor, _ in epoll.poll(0, READY_AT_ONCE):
                read = watched.get(descriptor)  # One that was read before it may have ended it.
                if read is not None:
                    read()

    def close(self) -> None:
        trio.lowlevel.notify_closing(self._epoll)
        self._epoll.close()
