"""Hardens a process before the first secret enters its memory (security.md, 11).

This disables core dumps and debuggers of the same user, keeps memory out of swap where the system allows it, refuses to
run with a TLS key log, and makes new files private. Memory isn't wiped afterwards, because Python copies bytes freely.
It also raises the limit on open files as far as the system allows, so that connections don't use up all descriptors,
and makes `malloc` return large buffers to the system.

Call `harden` first in every process that will hold secrets, including the children of `dev`. On macOS, where only
`dev` runs, it stops neither debuggers nor swapping.
"""

import ctypes
import os
import resource
import signal
import sys
import threading
import time
import traceback
from collections.abc import Mapping, MutableMapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any

from keycluster.cluster.command_failure import CommandFailed
from keycluster.node.common.system.operating_system import IS_LINUX

PRIVATE_UMASK = 0o077
PARENT_POLL_S = 0.5
MACOS_OPEN_MAX = 10_240

# <sys/prctl.h>, <sys/mman.h>, <linux/capability.h>
PR_SET_PDEATHSIG = 1
PR_GET_DUMPABLE = 3
PR_SET_DUMPABLE = 4
MCL_CURRENT = 1
MCL_FUTURE = 2
MCL_ONFAULT = 4
CAP_IPC_LOCK = 14
SYSINFO_WORDS = 32  # More than `struct sysinfo` has on any platform.
SYSINFO_TOTAL_SWAP = 8

# <malloc.h>
M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3
LARGE_BUFFER_BYTES = 1 << 20

KEY_LOG_VARIABLE = "SSLKEYLOGFILE"


class HardeningRefused(CommandFailed):
    """A required hardening step failed, so the process must not handle secrets. The message is for the operator."""


@dataclass(frozen=True, slots=True)
class Hardening:
    """The outcome of the optional hardening steps."""

    swap_excluded: bool
    """Whether memory is locked. If not, the system may write it to swap, and `status` reports that."""
    seal_warning: str | None = None
    """A warning that others can read the node's seal, or None if they can't."""
    has_swap: bool = True
    """False if the machine had no swap space when the process started, and on macOS, which encrypts its swap."""


def harden(environment: Mapping[str, str] | None = None) -> Hardening:
    """Applies all hardening steps. Raises `HardeningRefused` if a required one fails."""
    refuse_key_log(os.environ if environment is None else environment)
    os.umask(PRIVATE_UMASK)
    _forbid_core_dumps()
    _raise_descriptor_limit()
    hide_locals()
    if not IS_LINUX:
        return Hardening(swap_excluded=False, has_swap=False)
    _return_large_buffers()
    return Hardening(swap_excluded=_exclude_swap(), has_swap=_has_swap())


def refuse_key_log(environment: Mapping[str, str]) -> None:
    """Raises `HardeningRefused` if SSLKEYLOGFILE is set.

    OpenSSL and other libraries write the secrets of every TLS session to the file that it names.
    """
    if KEY_LOG_VARIABLE in environment:
        raise HardeningRefused(f"{KEY_LOG_VARIABLE} is set: it would write TLS secrets to a file; unset it and restart")


def child_environment(environment: Mapping[str, str] | None = None) -> MutableMapping[str, str]:
    """The environment for child processes: this process's own, without SSLKEYLOGFILE."""
    inherited = os.environ if environment is None else environment
    return {name: value for name, value in inherited.items() if name != KEY_LOG_VARIABLE}


def die_with_parent(parent: int, *, signal_number: int = signal.SIGTERM) -> None:
    """Has this process receive `signal_number` when its parent exits, for whatever reason.

    Used by the nodes of `dev` and by request servers. Call it in the child; `parent` is the pid that the parent passed
    to it. If the parent exited before this call, the child has already been reparented, and this raises `SystemExit`.
    """

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(PARENT_POLL_S)
        os.kill(os.getpid(), signal_number)

    if IS_LINUX:
        _prctl(PR_SET_PDEATHSIG, signal_number)
    else:
        threading.Thread(target=watch, name="parent watch", daemon=True).start()
    if os.getppid() != parent:
        raise SystemExit(128 + signal_number)


def hide_locals() -> None:
    """Replaces the exception hooks, so that tracebacks never show the values of local variables."""
    sys.excepthook = _show_exception
    threading.excepthook = _show_thread_exception


def is_dumpable() -> bool:
    """Whether the kernel would dump this process, or let another of the same user read its memory."""
    return _prctl(PR_GET_DUMPABLE, 0) != 0


def unlock_memory() -> None:
    """Call this before giving up root. Otherwise the new user's limit on locked memory fails later allocations."""
    ctypes.CDLL(None).munlockall()


def _forbid_core_dumps() -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    if not IS_LINUX:
        return
    # The kernel ignores the limit if core_pattern pipes dumps to a program (core(5)), but it respects this flag.
    _prctl(PR_SET_DUMPABLE, 0)
    if is_dumpable():
        raise HardeningRefused("the kernel does not let this process disable core dumps")


def _raise_descriptor_limit() -> None:
    """Raises the soft limit on open files to the hard limit.

    The usual soft limit of 1,024 is for programs that call select(2). A node's ports accept more connections than that.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    soft = hard if IS_LINUX else min(hard, MACOS_OPEN_MAX)  # macOS may refuse its "unlimited", and starts with 256.
    with suppress(ValueError, OSError):  # Fails if the system's own limit was lowered since. Then the old one stays.
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def _return_large_buffers() -> None:
    """Fixes the size from which glibc's `malloc` gives a buffer a mapping of its own, which `free` returns.

    By default that size rises to the largest buffer freed so far. Each thread's arena then keeps the space of the audit
    segments that the thread has read: 25 MiB at 200 calls a second, in up to eight arenas for each core.
    """
    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
        mallopt(M_MMAP_THRESHOLD, LARGE_BUFFER_BYTES)
        mallopt(M_TRIM_THRESHOLD, 2 * LARGE_BUFFER_BYTES)  # With less, each smaller buffer could cost two system calls.


def _exclude_swap() -> bool:
    """Locks the process's memory, and returns whether that worked.

    Doesn't try if a limit could make a later allocation fail, which would stop the node. Pages are locked when they are
    first touched (MCL_ONFAULT), so that the stacks of idle threads cost nothing.
    """
    if not _may_lock_all():
        return False
    libc = ctypes.CDLL(None, use_errno=True)
    return bool(libc.mlockall(MCL_CURRENT | MCL_FUTURE | MCL_ONFAULT) == 0)


def _has_swap() -> bool:
    """Uses sysinfo(2), because the service's unit hides /proc/swaps."""
    fields = (ctypes.c_ulong * SYSINFO_WORDS)()
    return bool(ctypes.CDLL(None).sysinfo(fields) != 0 or fields[SYSINFO_TOTAL_SWAP])


def _may_lock_all() -> bool:
    _, hard = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    if hard == resource.RLIM_INFINITY:
        resource.setrlimit(resource.RLIMIT_MEMLOCK, (hard, hard))
        return True
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith("CapEff:"):
            return bool(int(line.split()[1], 16) >> CAP_IPC_LOCK & 1)
    return False


def _prctl(option: int, value: int) -> int:
    libc = ctypes.CDLL(None, use_errno=True)
    result = int(libc.prctl(option, value, 0, 0, 0))
    if result < 0:
        error = ctypes.get_errno()
        raise HardeningRefused(f"prctl {option} failed: {os.strerror(error)}")
    return result


def _show_exception(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    shown = traceback.TracebackException(kind, error, trace, capture_locals=False)
    sys.stderr.write("".join(shown.format()))


def _show_thread_exception(args: Any) -> None:
    if args.exc_type is not SystemExit and args.exc_value is not None:
        _show_exception(args.exc_type, args.exc_value, args.exc_traceback)
