"""Hands accepted connections from the process that listens to others of the node, as descriptors.

The kernel could spread them itself (SO_REUSEPORT). But it does so by a hash, which is uneven for the few long
connections of clients, and it goes on giving them to a process that hangs. Any other program of the same user could
join in, too.
"""

import os
import socket
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

_DESCRIPTOR_BYTES: Final = 4


class Outlet:
    """The way to one process for the connections of one port. `theirs` is for its `Inlet`."""

    def __init__(self, takes: Callable[[], bool]) -> None:
        """Raises OSError."""
        self.takes = takes
        self._handed = 0
        self._ours, self._other_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._ours.setblocking(False)
        self._ended = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self.theirs = self._other_end.fileno(), self._ended

    def passed_on(self) -> None:
        """The other process has its end. Once that alone is closed, connections that it hasn't taken are closed too."""
        self._other_end.close()

    def connections(self) -> int:
        """How many of those that it was handed are open."""
        with suppress(BlockingIOError):
            self._handed -= os.eventfd_read(self._ended)
        return self._handed

    def hand_over(self, accepted: socket.socket) -> bool:
        """Returns whether the other process gets it."""
        try:
            socket.send_fds(self._ours, [b"."], [accepted.fileno()])
        except OSError:  # It is gone, or has hundreds waiting.
            return False
        self._handed += 1
        return True

    def close(self) -> None:
        self._ours.close()
        self._other_end.close()
        os.close(self._ended)


def hand_to_idlest(outlets: Iterable[Outlet], accepted: socket.socket, *, here: int) -> bool:
    """Hands it to the process with the fewest connections, if that has fewer than `here`. Returns whether it did."""
    idlest = min((outlet for outlet in outlets if outlet.takes()), key=Outlet.connections, default=None)
    return idlest is not None and idlest.connections() < here and idlest.hand_over(accepted)


class Inlet:
    """The other end of an `Outlet`, in the place of a listening socket."""

    def __init__(self, descriptors: tuple[int, int]) -> None:
        self._socket = socket.socket(fileno=descriptors[0])
        self._socket.setblocking(False)
        self._ended = descriptors[1]

    def fileno(self) -> int:
        return self._socket.fileno()

    def accept(self) -> tuple[socket.socket, None]:
        """Raises OSError, and `EOFError` once the other process is gone."""
        content, control, _, _ = self._socket.recvmsg(1, socket.CMSG_LEN(_DESCRIPTOR_BYTES), socket.MSG_CMSG_CLOEXEC)
        if not content:
            raise EOFError
        if not control:  # The kernel has closed it, because this process has no descriptor left.
            self.ended()
            raise ConnectionAbortedError
        return socket.socket(fileno=int.from_bytes(control[0][2], sys.byteorder)), None

    def ended(self) -> None:
        """To be called for each connection that is closed."""
        os.eventfd_write(self._ended, 1)
