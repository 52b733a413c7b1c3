"""Runs a command under the limits that a systemd unit sets, as far as a process can set them for itself.

    python -m tests.support.region.unit_sandbox deploy/keycluster.service COMMAND …

These are the system calls, the kinds of sockets, the limit on locked memory, no memory that is both writable and
executable, no capabilities and no new privileges. It needs libseccomp, and systemd-analyze, which knows the groups of
system calls.
"""

import ctypes
import os
import resource
import subprocess
import sys
from pathlib import Path

ALLOW, REFUSE = 0x7FFF0000, 0x00050001  # <seccomp.h>: SCMP_ACT_ALLOW, SCMP_ACT_ERRNO(EPERM)
EQUAL, MASKED_EQUAL = 4, 7
PR_SET_NO_NEW_PRIVS, PR_CAPBSET_DROP = 38, 24  # <sys/prctl.h>
WRITE, EXECUTE = 2, 4  # <sys/mman.h>
FAMILIES = {"AF_UNIX": 1, "AF_INET": 2, "AF_INET6": 10}
CAP_IPC_LOCK = 14


class Comparison(ctypes.Structure):
    """`struct scmp_arg_cmp`."""

    _fields_ = [("arg", ctypes.c_uint), ("op", ctypes.c_int), ("a", ctypes.c_uint64), ("b", ctypes.c_uint64)]


def settings(unit: Path) -> dict[str, list[str]]:
    """Parses a unit file into the values of each setting."""
    found: dict[str, list[str]] = {}
    for line in unit.read_text().splitlines():
        name, equals, value = line.partition("=")
        if equals and not line.startswith("#"):
            found.setdefault(name, []).append(value)
    return found


def system_calls(group: str) -> set[str]:
    """Returns the system calls in one of systemd's groups, including nested groups."""
    listed = subprocess.run(
        ["systemd-analyze", "syscall-filter", group], capture_output=True, text=True, check=True
    ).stdout.split("\n")
    names = {line.strip() for line in listed[1:] if line.strip() and not line.strip().startswith("#")}
    inner = {name for name in names if name.startswith("@")}
    return (names - inner).union(*map(system_calls, inner))


def allowed(unit: Path) -> set[str]:
    """The system calls that the unit allows."""
    calls = system_calls("@default")
    for value in settings(unit)["SystemCallFilter"]:
        if value.startswith("~"):
            calls -= system_calls(value[1:]) - system_calls("@default")
        else:
            calls |= system_calls(value)
    return calls


def refuse_others(calls: set[str], families: list[str]) -> None:
    """Makes the kernel reject all system calls but `calls`, in this process and its children."""
    library = ctypes.CDLL("libseccomp.so.2")
    library.seccomp_init.restype = ctypes.c_void_p
    context = ctypes.c_void_p(library.seccomp_init(ctypes.c_uint32(REFUSE)))
    conditions = {
        "mmap": [Comparison(2, MASKED_EQUAL, WRITE | EXECUTE, value) for value in (0, WRITE, EXECUTE)],
        "mprotect": [Comparison(2, MASKED_EQUAL, EXECUTE, 0)],
        "socket": [Comparison(0, EQUAL, FAMILIES[family], 0) for family in families],
    }
    for name in sorted(calls):
        number = library.seccomp_syscall_resolve_name(name.encode())
        if number < 0:  # The call doesn't exist on this architecture.
            continue
        for condition in conditions.get(name, [None]):
            count = 0 if condition is None else 1
            given = None if condition is None else ctypes.byref(condition)
            if library.seccomp_rule_add_array(context, ctypes.c_uint32(ALLOW), number, count, given):
                raise SystemExit(f"no rule for {name}")
    if library.seccomp_load(context):
        raise SystemExit("the kernel takes no filter")


def may_lock_memory() -> set[int]:
    """Removes the limit on locked memory. If that isn't permitted, returns the capability that bypasses it."""
    try:
        resource.setrlimit(resource.RLIMIT_MEMLOCK, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    except ValueError:
        return {CAP_IPC_LOCK}
    return set()


def main(unit: Path, command: list[str]) -> None:
    calls, said = allowed(unit), settings(unit)
    kept = may_lock_memory() if said["LimitMEMLOCK"] == ["infinity"] else set()
    libc = ctypes.CDLL(None)
    for capability in set(range(64)) - kept:
        libc.prctl(PR_CAPBSET_DROP, capability, 0, 0, 0)
    libc.prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    refuse_others(calls, said["RestrictAddressFamilies"][0].split())
    os.execvp(command[0], command)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
