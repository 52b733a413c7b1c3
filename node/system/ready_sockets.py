"""One task that reads all sockets of a port.

For a task that waits for its own socket, trio arms the socket anew and takes the task through its scheduler, each time.
That costs more than a small request's cryptography. Here sockets stay in an epoll object of the port's own, and one
step of one task serves all that are ready.

It reads them all before it has any answered. Code that runs many times in a row stays in the processor's caches, which
saves a tenth of a request's time.
"""

import select
from collections.abc import Callable
from typing import Final

import trio

READY_AT_ONCE: Final = 128
"""Sockets that are read in one turn of the event loop. The others come first in the next one."""

_Step = Callable[[], None]


class ReadySockets:
    """One port's. `close` must follow once `run` has ended and nothing is watched any more."""

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._watched: dict[int, tuple[_Step, _Step]] = {}

    def watch(self, descriptor: int, read: _Step, proceed: _Step) -> None:
        """Has `read` called once a turn while there is something to read, until `forget`, and `proceed` after all reads
        of that turn. Raises OSError."""
        self._epoll.register(descriptor, select.EPOLLIN)
        self._watched[descriptor] = read, proceed

    def forget(self, descriptor: int) -> None:
        """Must come before the socket is closed."""
        del self._watched[descriptor]
        self._epoll.unregister(descriptor)

    async def run(self) -> None:
        """Runs until cancelled."""
        while True:
            await trio.lowlevel.wait_readable(self._epoll)
            self._serve_ready()

    def _serve_ready(self) -> None:
        watched, afterwards = self._watched, []
        for descriptor, _ in self._epoll.poll(0, READY_AT_ONCE):
            if descriptor in watched:  # One that was read before it may have ended it.
                read, proceed = watched[descriptor]
                read()
                afterwards.append(proceed)
        for proceed in afterwards:
            proceed()

    def close(self) -> None:
        trio.lowlevel.notify_closing(self._epoll)
        self._epoll.close()
