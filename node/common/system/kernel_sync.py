"""Syncs a file without a thread: the kernel does it asynchronously, and signals completion through an eventfd.

Responses wait for the sync of their audit records. A thread would cost 0.2 ms more CPU time per sync, and delay the
responses by as much, because it and the event loop pass the GIL back and forth several times.

This uses Linux's asynchronous I/O calls (io_submit(2)), for which the C library has no wrappers. If the system lacks or
forbids them, there is no `KernelSync`, and threads do the work.
"""

import ctypes
import os
import platform
import struct
import weakref
from typing import Final

import trio

_CALLS: Final = {"x86_64": (206, 209, 208), "aarch64": (0, 2, 4)}
"""The system call numbers of io_setup, io_submit and io_getevents, by CPU architecture."""
_REQUEST: Final = struct.Struct("<QIIHhIQQqQII")
"""`struct iocb`: data, key and flags; operation, priority, file; buffer, length, offset, reserved; flags, eventfd."""
_RESULT: Final = struct.Struct("<QQqq")
"""`struct io_event`: data, request, result."""
_FDATASYNC: Final = 3
_TELLS_EVENTFD: Final = 1


class KernelSync:
    """Runs one asynchronous fdatasync at a time. Its AIO context is released only when the process exits."""

    def __init__(self) -> None:
        """Raises `OSError` if the system doesn't support asynchronous I/O."""
        if platform.machine() not in _CALLS or not hasattr(os, "eventfd"):
            raise OSError("no asynchronous I/O is known for this system")
        setup, self._submit, self._get_events = map(ctypes.c_long, _CALLS[platform.machine()])
        self._libc = ctypes.CDLL(None, use_errno=True)
        self._context = ctypes.c_ulong(0)
        self._call(setup, ctypes.c_long(1), ctypes.byref(self._context))
        self._done = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        weakref.finalize(self, os.close, self._done)
        self._request = ctypes.create_string_buffer(_REQUEST.size)
        self._requests = (ctypes.c_void_p * 1)(ctypes.addressof(self._request))
        self._result = ctypes.create_string_buffer(_RESULT.size)
        self._one = ctypes.c_long(1)
        self.is_busy = False

    async def sync(self, descriptor: int) -> bool:
        """Like `os.fdatasync`, and waits even if cancelled. Returns False if the kernel didn't start the sync."""
        _REQUEST.pack_into(self._request, 0, 0, 0, 0, _FDATASYNC, 0, descriptor, 0, 0, 0, 0, _TELLS_EVENTFD, self._done)
        self.is_busy = True
        try:
            try:
                self._call(self._submit, self._context, self._one, self._requests)
            except OSError:  # Not a disk error: some file systems and sandboxes don't support this.
                return False
            try:
                await trio.lowlevel.wait_readable(self._done)
            except trio.Cancelled:  # Raised again at the task's next checkpoint. Shielding every sync would be slower.
                with trio.CancelScope(shield=True):
                    await trio.lowlevel.wait_readable(self._done)
            os.eventfd_read(self._done)
            self._call(self._get_events, self._context, self._one, self._one, self._result, None)
        finally:
            self.is_busy = False
        result = _RESULT.unpack_from(self._result)[2]
        if result < 0:
            raise OSError(-result, os.strerror(-result))
        return True

    def _call(self, *arguments: object) -> None:
        if self._libc.syscall(*arguments) < 0:
            code = ctypes.get_errno()
            raise OSError(code, os.strerror(code))


def open_kernel_sync() -> KernelSync | None:
    """Returns a `KernelSync`, or None if the system doesn't support asynchronous I/O."""
    try:
        return KernelSync()
    except OSError:
        return None
