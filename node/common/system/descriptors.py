"""File descriptors for in-memory files (memfd) and for processes (pidfd).

`os` has functions for both only if Python was built on a recent system, which conda-forge's Python isn't. So this
module calls the running system's C library.
"""

import ctypes
import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import trio

from keycluster.node.common.system.operating_system import IS_LINUX

_POLL_S: Final = 0.05
_MFD_CLOEXEC: Final = 1
_PIDFD_OPEN: Final = 434
"""The system call's number on all architectures but Alpha and MIPS. glibc has a wrapper for it only from 2.36."""

_libc: Final = ctypes.CDLL(None, use_errno=True)


def open_memory_file(name: str) -> int:
    """Creates an anonymous, empty, close-on-exec file in memory (memfd_create(2)). Raises `OSError`."""
    return _opened(_libc.memfd_create(name.encode(), _MFD_CLOEXEC))


@contextmanager
def transient_path(name: str, content: bytes) -> Iterator[str]:
    """Yields a path from which this process can read `content`. On macOS the file is on disk. Raises `OSError`."""
    with open(open_memory_file(name), "wb") if IS_LINUX else tempfile.NamedTemporaryFile(prefix=name) as file:
        file.write(content)
        file.flush()
        yield f"/proc/self/fd/{file.fileno()}" if IS_LINUX else file.name


def open_process(pid: int) -> int:
    """Returns a descriptor that becomes readable when the process exits (pidfd_open(2)). Raises `OSError`."""
    return _opened(_libc.syscall(*map(ctypes.c_long, (_PIDFD_OPEN, pid, 0))))


async def wait_for_end(child: subprocess.Popen[bytes]) -> int:
    """Waits for the child to exit and returns its exit status. Uses a pidfd or polls, so it needs no thread."""
    while not IS_LINUX and child.poll() is None:  # noqa: ASYNC110
        await trio.sleep(_POLL_S)
    if child.poll() is None:
        descriptor = open_process(child.pid)
        try:
            await trio.lowlevel.wait_readable(descriptor)
        finally:
            os.close(descriptor)
    return child.wait()


def _opened(descriptor: int) -> int:
    if descriptor < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return descriptor
