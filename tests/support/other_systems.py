"""Runs Python on Linux without the names that macOS or Windows lack, according to Python's documentation.

`python tests/support/other_systems.py SYSTEM CODE [ARGUMENT...]`. This finds calls that don't exist there. It can't
find calls that behave differently there.
"""

import errno
import importlib
import os
import select
import shutil
import sys
from types import SimpleNamespace

_NOT_ON_MACOS = {
    "os": "O_TMPFILE O_PATH O_DIRECT O_NOATIME getrandom sched_getaffinity sched_setaffinity fdatasync eventfd "
    "memfd_create pidfd_open posix_fallocate posix_fadvise pipe2 splice copy_file_range getxattr "
    "sched_setscheduler sched_param SCHED_BATCH SCHED_IDLE waitid getresuid setresuid setresgid",
    "select": "epoll EPOLLIN",
    "time": "CLOCK_BOOTTIME CLOCK_TAI",
    "signal": "SIGPWR SIGRTMIN SIGRTMAX pidfd_send_signal sigtimedwait sigwaitinfo",
    "socket": "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_CORK TCP_QUICKACK SO_PEERCRED SOCK_CLOEXEC SOCK_SEQPACKET",
}
_NOT_ON_WINDOWS_EITHER = {
    "os": "O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK O_SYNC O_DSYNC geteuid getuid getgid getegid fchmod fchown "
    "chown fork register_at_fork killpg setsid statvfs fstatvfs pread pwrite uname sysconf mkfifo getloadavg",
    "time": "CLOCK_MONOTONIC CLOCK_REALTIME clock_gettime clock_gettime_ns tzset",
    "signal": "SIGHUP SIGQUIT SIGPIPE SIGALRM SIGCHLD SIGCONT SIGURG SIGWINCH SIGTSTP SIGTTIN SIGTTOU SIGKILL SIGSTOP "
    "SIGBUS SIGUSR1 SIGUSR2 pthread_sigmask pthread_kill alarm setitimer",
    "socket": "SO_REUSEPORT MSG_DONTWAIT",
}
_MODULES_NOT_ON_WINDOWS = ("fcntl", "resource", "termios", "pwd", "grp", "pty", "tty")
_LINUX_C_FUNCTIONS = ("prctl", "sysinfo", "mallopt", "malloc_trim", "memfd_create", "mlockall", "syscall")
PLATFORMS = {"macOS": "darwin", "Windows": "win32"}


def command(system, code, *arguments):
    """The command line that runs `code` without the names that `system` lacks."""
    return [sys.executable, __file__, system, code, *map(str, arguments)]


def variables(system, directory):
    """Returns an environment in which every Python process imitates `system`, including a node's helpers."""
    directory.mkdir()
    (directory / "other_systems.py").symlink_to(__file__)
    (directory / "sitecustomize.py").write_text(f"import other_systems\nother_systems.imitate({system!r})\n")
    return os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, [str(directory), os.getenv("PYTHONPATH")]))}


def _hide_linux(event, arguments):
    if event == "ctypes.dlsym" and arguments[1] in _LINUX_C_FUNCTIONS:
        raise AttributeError(arguments[1])
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith(("/proc/", "/sys/")):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])


def imitate(system):
    # Libraries choose their implementation on import, and have to keep the one for the real kernel.
    for library in ("asyncio", "trio", "anyio._backends._asyncio", "anyio._backends._trio", "getpass", "tempfile"):
        importlib.import_module(library)
    sys.modules["tempfile"]._O_TMPFILE_WORKS = False  # It has looked for `os.O_TMPFILE` on import.
    sys.modules["trio._core._io_epoll"].select = sys.modules["selectors"].select = SimpleNamespace(**vars(select))
    os.process_cpu_count = os.cpu_count  # As `os` defines it without `sched_getaffinity`.
    sys.addaudithook(_hide_linux)
    tables = [_NOT_ON_MACOS]
    if system == "Windows":
        sys.modules["keycluster.node.common.system.descriptors"] = None  # `ctypes.CDLL(None)` fails there.
        shutil._rmtree_impl = shutil._rmtree_unsafe  # As `shutil` chooses it without descriptors of directories.
        tables.append(_NOT_ON_WINDOWS_EITHER)
        sys.modules.update(dict.fromkeys(_MODULES_NOT_ON_WINDOWS))
    for table in tables:
        for module, names in table.items():
            for name in names.split():
                vars(importlib.import_module(module)).pop(name, None)
    importlib.import_module("keycluster.node.common.system.operating_system").IS_LINUX = False
    importlib.import_module("keycluster.client.system").PLATFORM = PLATFORMS[system]


if __name__ == "__main__":
    _, _system, _code, *sys.argv[1:] = sys.argv
    imitate(_system)
    exec(_code, {"__name__": "__main__"})
