"""Descriptors of a file in memory and of a process.

`os` has functions for both only if Python was built on a recent system, which conda-forge's Python isn't. So the C
library of the running system is asked.
"""

import ctypes
import os
import subprocess
from typing import Final

import trio

_MFD_CLOEXEC: Final = 1
_PIDFD_OPEN: Final = 434
"""The system call's number, on all kinds of machines but Alpha and MIPS. glibc has a function for it only from 2.36."""

_libc: Final = ctypes.CDLL(None, use_errno=True)


def open_memory_file(name: str) -> int:
    """An empty file that no folder has, and that child processes don't inherit (memfd_create(2)). Raises OSError."""
    return _opened(_libc.memfd_create(name.encode(), _MFD_CLOEXEC))


def open_process(pid: int) -> int:
    """It can be read once the process has ended (pidfd_open(2)). Raises OSError."""
    return _opened(_libc.syscall(*map(ctypes.c_long, (_PIDFD_OPEN, pid, 0))))


async def wait_for_end(child: "subprocess.Popen[bytes]") -> int:
    """Returns the exit status. Needs no thread, since the kernel reports the end through a descriptor."""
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
