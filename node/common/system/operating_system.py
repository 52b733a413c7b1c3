"""Chooses between Linux's system calls and those with which `keycluster dev` runs on macOS.

The choice depends on the system, and not on whether a call exists, so that a production node never falls back to a
weaker call. Client commands import this module on Windows too.
"""

import errno
import os
import select
import selectors
import sys
from pathlib import Path
from typing import Final

IS_LINUX: bool = sys.platform == "linux"

_F_FULLFSYNC: Final = 51  # macOS's <sys/fcntl.h>


def allowed_cores() -> int:
    """Returns the number of cores on which this process may be scheduled."""
    return len(os.sched_getaffinity(0)) if IS_LINUX else os.cpu_count() or 1


def open_descriptors() -> list[int]:
    """Lists this process's file descriptors, of which some may be closed by now. Blocking."""
    return [int(entry.name) for entry in Path("/proc/self/fd" if IS_LINUX else "/dev/fd").iterdir()]


def is_descriptor_of(descriptor: int, file: os.stat_result) -> bool:
    try:
        return os.path.samestat(os.fstat(descriptor), file)
    except OSError:
        return False


def sync_file(descriptor: int) -> None:
    """Makes a file or directory durable. On macOS, `fsync` would leave the writes in the drive's cache."""
    if IS_LINUX or not _flush_drive(descriptor):
        os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Syncs a node's appends. On macOS only `dev` runs nodes, and flushing the drive would add 5 to 20 ms to a call."""
    (os.fdatasync if IS_LINUX else os.fsync)(descriptor)


def _flush_drive(descriptor: int) -> bool:
    """Returns False on Windows, and on a file system without F_FULLFSYNC, such as a network share."""
    try:
        import fcntl  # noqa: PLC0415

        fcntl.fcntl(descriptor, _F_FULLFSYNC)
    except ImportError:
        return False
    except OSError as error:
        if error.errno not in (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL):
            raise
        return False
    return True


class SelectorPoller:
    """The methods of `select.epoll` that wait for sockets, on top of the system's selector (kqueue)."""

    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()

    def register(self, descriptor: int, events: int, /) -> None:
        self._selector.register(descriptor, selectors.EVENT_WRITE if events == select.POLLOUT else selectors.EVENT_READ)

    def unregister(self, descriptor: int, /) -> None:
        self._selector.unregister(descriptor)

    def poll(self, seconds: float, _count_max: int, /) -> list[tuple[int, int]]:
        """Returns all ready sockets: a selector has no limit, and cutting its list would starve the last ones."""
        return [(key.fd, events) for key, events in self._selector.select(seconds)]

    def fileno(self) -> int:
        return self._selector.fileno()

    def close(self) -> None:
        self._selector.close()


def open_poller() -> select.epoll | SelectorPoller:
    return select.epoll() if IS_LINUX else SelectorPoller()
