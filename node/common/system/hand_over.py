"""Passes accepted connections, as file descriptors, from the listening process to the node's other processes.

The kernel could distribute them itself (SO_REUSEPORT). But it does so by a hash, which is uneven for clients' few
long-lived connections, and it keeps assigning them to a process that hangs. Also, any other program of the same user
could bind the port and receive a share.
"""

import os
import socket
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

_DESCRIPTOR_BYTES: Final = 4


class Outlet:
    """Sends one port's connections to one other process. `theirs` holds the descriptors for that process's `Inlet`."""

    def __init__(self, takes: Callable[[], bool]) -> None:
        """`takes` says whether the other process currently accepts connections. Raises `OSError`."""
        self.takes = takes
        self._handed = 0
        self._ours, self._other_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._ours.setblocking(False)
        self._ended = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self.theirs = self._other_end.fileno(), self._ended

    def passed_on(self) -> None:
        """Closes this process's copy of the receiving socket, once the other process has inherited it.

        If that process then exits, the connections that it hasn't accepted yet are closed too.
        """
        self._other_end.close()

    def connections(self) -> int:
        """Returns the number of connections that were passed to the other process and are still open."""
        with suppress(BlockingIOError):
            self._handed -= os.eventfd_read(self._ended)
        return self._handed

    def hand_over(self, accepted: socket.socket) -> bool:
        """Sends a connection to the other process. Returns whether that succeeded."""
        try:
            socket.send_fds(self._ours, [b"."], [accepted.fileno()])
        except OSError:  # The process has exited, or has a backlog of hundreds of connections.
            return False
        self._handed += 1
        return True

    def close(self) -> None:
        self._ours.close()
        self._other_end.close()
        os.close(self._ended)


def hand_to_idlest(outlets: Iterable[Outlet], accepted: socket.socket, *, here: int) -> bool:
    """Passes a connection to the process with the fewest connections, if it has fewer than this process (`here`).
    Returns whether it did."""
    idlest, fewest = None, here
    for outlet in outlets:
        if outlet.takes() and (count := outlet.connections()) < fewest:
            idlest, fewest = outlet, count
    return idlest is not None and idlest.hand_over(accepted)


class Inlet:
    """The receiving end of an `Outlet`. It takes the place of a listening socket."""

    def __init__(self, descriptors: tuple[int, int]) -> None:
        self._socket = socket.socket(fileno=descriptors[0])
        self._socket.setblocking(False)
        self._ended = descriptors[1]

    def fileno(self) -> int:
        return self._socket.fileno()

    def accept(self) -> tuple[socket.socket, None]:
        """Receives the next connection. Raises `OSError`, or `EOFError` once the sending process has exited."""
        content, control, _, _ = self._socket.recvmsg(1, socket.CMSG_LEN(_DESCRIPTOR_BYTES), socket.MSG_CMSG_CLOEXEC)
        if not content:
            raise EOFError
        if not control:  # The kernel has closed the connection, because this process is out of file descriptors.
            self.ended()
            raise ConnectionAbortedError
        return socket.socket(fileno=int.from_bytes(control[0][2], sys.byteorder)), None

    def ended(self) -> None:
        """Reports to the `Outlet` that a connection was closed. Call once for each connection."""
        os.eventfd_write(self._ended, 1)
