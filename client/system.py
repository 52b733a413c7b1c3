"""The system calls of the client and of the CLI's client commands that differ between Linux, macOS and Windows.

Each function checks whether Python has the call, not which system it runs on. tests/support/other_systems.py relies on
that.
"""

import errno
import os
import signal
import stat
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path
from typing import Any
lazy import fcntl  # Windows lacks it.

from keycluster.host.dialling.clock import monotonic

PLATFORM: str = sys.platform
"""The operating system, for messages and for rejecting server commands. Tests replace it."""

_NO_UNNAMED_FILES = {errno.EOPNOTSUPP, errno.EISDIR, errno.EINVAL}
_FATAL_SIGNALS = (
    "SIGHUP", "SIGQUIT", "SIGTERM", "SIGBREAK", "SIGUSR1", "SIGUSR2", "SIGALRM", "SIGVTALRM", "SIGPROF", "SIGPIPE",
    "SIGXCPU", "SIGXFSZ", "SIGPOLL", "SIGPWR", "SIGSTKFLT", "SIGSYS", "SIGTRAP",
)  # fmt: skip


def machine_seconds() -> float:
    """Reads a monotonic clock that keeps counting while the machine is suspended."""
    if hasattr(time, "clock_gettime"):  # On macOS, CLOCK_MONOTONIC counts suspend; on Linux only CLOCK_BOOTTIME does.
        return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
    return monotonic()  # On Windows it counts suspend.


def after_fork(callback: Callable[[], None]) -> None:
    """Calls `callback` in the child process after every fork. Windows has no fork."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=callback)


_forks: list[None] = []
after_fork(lambda: _forks.append(None))


def process_identity() -> tuple[int, int]:
    """Returns a value that differs from that of all ancestors.

    The process id alone may be reused. A count of forks alone misses those that skip Python's hooks, as uWSGI's do.
    """
    return os.getpid(), len(_forks)


def will_fork_without_hooks() -> bool:
    """Whether this is the process from which uWSGI forks its workers."""
    uwsgi: Any = sys.modules.get("uwsgi")
    return hasattr(uwsgi, "masterpid") and uwsgi.worker_id() == 0 and uwsgi.masterpid() in (0, os.getpid())


def disable_core_dumps() -> None:
    """Keeps this process's memory out of core dumps. Windows has no such limit."""
    with suppress(ImportError):
        import resource  # noqa: PLC0415

        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))


# Files.


def open_binary(path: Path, flags: int, mode: int = 0o777) -> int:
    """Opens a file descriptor without the newline translation that Windows applies by default."""
    return os.open(path, flags | getattr(os, "O_BINARY", 0), mode)


def open_unnamed(directory: Path, mode: int) -> int | None:
    """Creates a file without a name in `directory`. Returns None if the system or the file system can't."""
    if not hasattr(os, "O_TMPFILE"):
        return None
    try:
        descriptor = os.open(directory, os.O_TMPFILE | os.O_RDWR, mode)
    except OSError as error:
        if error.errno in _NO_UNNAMED_FILES:
            return None
        raise
    if os.path.exists(f"/proc/self/fd/{descriptor}"):  # `link_unnamed` needs it.
        return descriptor
    os.close(descriptor)
    return None


def link_unnamed(descriptor: int, path: Path) -> None:
    """Gives a name to a file from `open_unnamed`. Raises FileExistsError if the name is taken."""
    with _opened_directory(path.parent) as directory:
        # With a directory descriptor Python calls linkat, which follows the link in /proc to the file.
        os.link(f"/proc/self/fd/{descriptor}", path.name, dst_dir_fd=directory, follow_symlinks=True)


def sync_directory(path: Path) -> None:
    """Makes the directory's entries durable. Does nothing on Windows, where a directory can't be opened."""
    if hasattr(os, "O_DIRECTORY"):
        with _opened_directory(path) as directory:
            os.fsync(directory)


def check_directory(path: Path) -> None:
    """Raises OSError if `sync_directory` couldn't open the directory."""
    if hasattr(os, "O_DIRECTORY"):
        with _opened_directory(path):
            pass


@contextmanager
def _opened_directory(path: Path) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def allocate(descriptor: int, size: int) -> None:
    """Reserves disk space for a file, if the system and the file system can."""
    if not hasattr(os, "posix_fallocate"):
        return
    try:
        os.posix_fallocate(descriptor, 0, size)
    except OSError as error:
        if error.errno not in (errno.EOPNOTSUPP, errno.EINVAL):
            raise


def start_writeback(descriptor: int, offset: int, size: int) -> None:
    """Asks the kernel to begin writing this part of a file to disk, and doesn't wait. Does nothing for a pipe."""
    if hasattr(os, "posix_fadvise"):
        with suppress(OSError):
            os.posix_fadvise(descriptor, offset, size, os.POSIX_FADV_DONTNEED)


def default_mode() -> int:
    """Returns the mode that the umask gives a new file."""
    umask = os.umask(0o077)  # It can't be read without setting it.
    os.umask(umask)
    return 0o666 & ~umask


def apply_umask(descriptor: int) -> None:
    """Gives a file the default mode for new files, if the system and the file system have modes."""
    if hasattr(os, "fchmod"):
        with suppress(OSError):
            os.fchmod(descriptor, default_mode())


def others_can_read(file: os.stat_result) -> bool:
    """Whether a file's mode lets other users read it. Windows has no such modes."""
    return hasattr(os, "geteuid") and bool(file.st_mode & (stat.S_IRGRP | stat.S_IROTH))


def is_private(file: os.stat_result) -> bool:
    """Whether only this user has access to a file or directory. On Windows, their profile's ACL sees to that."""
    return not hasattr(os, "geteuid") or (file.st_uid == os.geteuid() and not file.st_mode & 0o077)


def state_directory() -> Path:
    """Returns the directory for this user's state on this machine. Raises RuntimeError if they have no home."""
    for name in ("XDG_STATE_HOME", "LOCALAPPDATA"):
        if os.path.isabs(directory := os.environ.get(name, "")):
            return Path(directory)
    return Path.home() / ".local" / "state"


def try_lock(descriptor: int) -> bool:
    """Locks a file against all other descriptors, also this process's. Returns False if one of them has the lock."""
    try:
        if hasattr(os, "fork"):
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        else:
            msvcrt = import_module("msvcrt")
            msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
    except BlockingIOError, PermissionError:
        return False
    return True


def unlock(descriptor: int) -> None:
    if hasattr(os, "fork"):
        fcntl.flock(descriptor, fcntl.LOCK_UN)
    else:
        msvcrt = import_module("msvcrt")
        msvcrt.locking(descriptor, msvcrt.LK_UNLCK, 1)


def make_private(descriptor: int) -> bool:
    """Gives an open file mode 0600. Returns False, and changes nothing, unless it is sure that nobody has opened it.

    Another user may have done so under the old mode. Linux grants a write lease only if nobody has.
    """
    before = os.fstat(descriptor)
    if not hasattr(fcntl, "F_SETLEASE"):
        return False
    with suppress(OSError):
        os.fchmod(descriptor, 0o600)
        fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)  # A broken lease's usual signal, SIGIO, is fatal.
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
        if not others_can_read(os.fstat(descriptor)):  # FAT may ignore the new mode.
            return True
    with suppress(OSError):
        os.fchmod(descriptor, stat.S_IMODE(before.st_mode))
    return False


# Signals.


def stop_signals() -> set[int]:
    """The signals with which users stop a command: Ctrl-C, `kill`, a closed terminal, and Ctrl-Break on Windows."""
    return _signals("SIGINT", "SIGTERM", "SIGHUP", "SIGBREAK")


def fatal_signals() -> set[int]:
    """The signals that terminate the process by default, except SIGINT (an exception in Python) and crashes."""
    real_time = range(getattr(signal, "SIGRTMIN", 1), getattr(signal, "SIGRTMAX", 0) + 1)
    return _signals(*_FATAL_SIGNALS) | set(real_time)


def _signals(*names: str) -> set[int]:
    return {getattr(signal, name) for name in names if hasattr(signal, name)}


@contextmanager
def signals_blocked() -> Iterator[None]:
    """Postpones all signals until the block ends. Only needed with `open_unnamed`, so only on Linux."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
