"""Runs Python on Linux without the names that macOS or Windows lack, according to Python's documentation.

`python tests/support/other_systems.py SYSTEM CODE [ARGUMENT...]`. This finds calls that don't exist there. It can't
find calls that behave differently there.
"""

import importlib
import sys

_NOT_ON_MACOS = {
    "os": "O_TMPFILE O_PATH O_DIRECT O_NOATIME getrandom sched_getaffinity sched_setaffinity fdatasync eventfd "
    "memfd_create pidfd_open posix_fallocate posix_fadvise pipe2 splice copy_file_range getxattr",
    "time": "CLOCK_BOOTTIME CLOCK_TAI",
    "signal": "SIGPWR SIGRTMIN SIGRTMAX pidfd_send_signal sigtimedwait sigwaitinfo",
    "socket": "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_CORK TCP_QUICKACK SO_PEERCRED SOCK_CLOEXEC",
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
_NEED_LINUX = ("keycluster.node.system.descriptors", "keycluster.node.system.ready_sockets")
"""These load glibc and use epoll. Neither can be removed here: the event loops need them."""
PLATFORMS = {"macOS": "darwin", "Windows": "win32"}


def command(system, code, *arguments):
    """The command line that runs `code` without the names that `system` lacks."""
    return [sys.executable, __file__, system, code, *map(str, arguments)]


def _imitate(system):
    # Libraries choose their implementation on import, and have to keep the one for the real kernel.
    for library in ("asyncio", "trio", "anyio._backends._asyncio", "anyio._backends._trio", "getpass", "tempfile"):
        importlib.import_module(library)
    sys.modules["tempfile"]._O_TMPFILE_WORKS = False  # It has looked for `os.O_TMPFILE` on import.
    sys.modules.update(dict.fromkeys(_NEED_LINUX))
    tables = [_NOT_ON_MACOS]
    if system == "Windows":
        tables.append(_NOT_ON_WINDOWS_EITHER)
        sys.modules.update(dict.fromkeys(_MODULES_NOT_ON_WINDOWS))
    for table in tables:
        for module, names in table.items():
            for name in names.split():
                vars(importlib.import_module(module)).pop(name, None)
    importlib.import_module("keycluster.client.system").PLATFORM = PLATFORMS[system]
    importlib.import_module("keycluster.__main__").IS_LINUX = False


if __name__ == "__main__":
    _, _system, _code, *sys.argv[1:] = sys.argv
    _imitate(_system)
    exec(_code, {"__name__": "__main__"})
