"""Starts the slow tests' Keycluster processes from a fork server, which has imported everything.

A node spends four fifths of a short life on imports. Tests still call `subprocess`, and get a real child with its own
files, environment and signals. The other tiers, a full run and tests marked `cold_start` start new interpreters. Use
that marker if the subject is the start itself, a process's memory, or a difference between the nodes' string hashes.
"""

import atexit
import gc
import inspect
import json
import os
import pkgutil
import runpy
import signal
import socket
import subprocess
import sys
import threading
import time
from importlib import import_module
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
PROGRAMS = (
    ["-m", "keycluster"],
    ["-P", "-m", "keycluster"],
    *(["-P", "-m", "keycluster.child", name] for name in ("audit-packing", "audit-lookup", "token-worker")),
    ["-m", "tests.support.region.killed_command"],
    [str(TESTS / "stored/later.py")],
    [str(TESTS / "support/region/long_timing.py")],
    [str(TESTS / "support/region/short_log.py")],
)
"""The interpreter's arguments that the fork server can run."""
READ_AT_START = ("PYTHON", "LD_", "LC_", "LANG", "TZ", "SSL", "OPENSSL")
"""The prefixes of variables that take effect only in a new interpreter."""
MESSAGE_BYTES_MAX = 1 << 17
START_S_MAX = 60
PR_SET_CHILD_SUBREAPER = 36  # <sys/prctl.h>

_execute_child = subprocess.Popen._execute_child


class ForkServer:
    """The client's side. The server is a descendant of this process, and exits when this process closes the socket."""

    def __init__(self) -> None:
        self.is_used = False
        self._environment = dict(os.environ)
        self._socket: socket.socket | None = None
        self._lock = threading.Lock()

    def install(self) -> None:
        def execute_child(process, *arguments):
            given = inspect.signature(_execute_child).bind(process, *arguments).arguments
            if not self._can_run(given):
                return _execute_child(process, *arguments)
            process.pid, process._child_created = self._start(given), True
            ends = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
            return process._close_pipe_fds(*(given[end] for end in ends))

        subprocess.Popen._execute_child = execute_child

    def fork(self) -> None:
        """Makes a copy of this process the server. Call it while there is only one thread."""
        self._socket, other_end = _socket_pair()
        if os.fork() == 0:
            self._socket.close()
            for number in range(3):
                os.dup2(os.open(os.devnull, os.O_RDWR), number)
            _serve(other_end)
        other_end.close()

    def _can_run(self, given) -> bool:
        unsupported = ("preexec_fn", "executable", "shell", "pass_fds", "uid", "gid", "gids")
        if not self.is_used or any(given[name] for name in unsupported) or isinstance(given["args"], (str, Path)):
            return False
        python, *words = map(os.fsdecode, given["args"])
        is_known = python == sys.executable and any(words[: len(one)] == one for one in PROGRAMS)
        changed = _environment(given).items() - self._environment.items()
        return is_known and not any(name.startswith(READ_AT_START) for name, _ in changed)

    def _start(self, given) -> int:
        from keycluster.node.common.system.hardening import _prctl

        umask = int(Path("/proc/self/status").read_text().partition("Umask:")[2].split()[0], 8)
        call = {
            "words": list(map(os.fsdecode, given["args"]))[1:],
            "directory": os.path.abspath(given["cwd"] or "."),
            "environment": _environment(given),
            "umask": umask if given["umask"] < 0 else given["umask"],
            "has_own_session": given["start_new_session"],
            "process_group": given["process_group"],
        }
        ends = (given["p2cread"], given["c2pwrite"], given["errwrite"])
        streams = [number if end == -1 else end for number, end in enumerate(ends)]
        with self._lock:
            if self._socket is None:
                self._spawn()
            _prctl(PR_SET_CHILD_SUBREAPER, 1)  # So this process adopts the child, whose parent exits at once.
            try:
                socket.send_fds(self._socket, [json.dumps(call).encode()], streams)
                return int(self._socket.recv(16))
            finally:
                _prctl(PR_SET_CHILD_SUBREAPER, 0)

    def _spawn(self) -> None:
        self._socket, other_end = _socket_pair()
        with other_end:
            command = [sys.executable, "-P", __file__]
            self._process = subprocess.Popen(
                command, stdin=other_end, stdout=subprocess.DEVNULL, cwd=TESTS.parent, env=self._environment
            )


def _socket_pair() -> tuple[socket.socket, socket.socket]:
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    ours.settimeout(START_S_MAX)
    return ours, theirs


def _environment(given) -> dict[str, str]:
    variables = os.environ if given["env"] is None else given["env"]
    return {os.fsdecode(name): os.fsdecode(value) for name, value in variables.items()}


def _serve(client: socket.socket) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # A test may interrupt the process group.
    while True:
        message, streams, _, _ = socket.recv_fds(client, MESSAGE_BYTES_MAX, 3)
        if not message:
            os._exit(0)
        if os.fork() == 0:
            parent = os.getpid()
            if os.fork() == 0:
                while os.getppid() == parent:  # `--parent` is checked against the adopter.
                    time.sleep(0.001)
                _become(json.loads(message), streams, client)
            os._exit(0)
        os.wait()
        for stream in streams:
            os.close(stream)


def _become(call: dict, streams: list[int], client: socket.socket) -> None:
    """Does what exec and the interpreter would do. Never returns."""
    status = 1
    try:
        for number, stream in enumerate(streams):
            os.dup2(stream, number)
        if call["has_own_session"]:
            os.setsid()
        elif call["process_group"] >= 0:
            os.setpgid(0, call["process_group"])
        signal.signal(signal.SIGINT, signal.default_int_handler)
        client.send(str(os.getpid()).encode())
        client.close()
        os.closerange(3, os.sysconf("SC_OPEN_MAX"))
        os.chdir(call["directory"])
        os.umask(call["umask"])
        os.environ.clear()
        os.environ.update(call["environment"])
        if "dev" in call["words"]:  # It starts nodes.
            own = ForkServer()
            own.is_used = True
            own.fork()
            own.install()
        status = _finalise(_run(call["words"]))
    finally:
        os._exit(status)  # Freeing every module would take longer than most commands.


def _run(words: list[str]) -> int:
    """Returns the exit status."""
    options = {"encoding": sys.stdout.encoding, "closefd": False}
    sys.stdin = sys.__stdin__ = open(0, errors=sys.stdin.errors, **options)  # noqa: SIM115
    sys.stdout = sys.__stdout__ = open(1, "w", errors=sys.stdout.errors, **options)  # noqa: SIM115
    sys.stderr = sys.__stderr__ = open(2, "w", buffering=1, errors="backslashreplace", **options)  # noqa: SIM115
    try:
        if words[0].startswith("-"):
            sys.argv = words[words.index("-m") + 1 :]
            sys.path.append(str(TESTS.parent))
            if sys.argv[0] == "keycluster.child":
                sys.modules.pop(import_module(sys.argv[0]).PROGRAMS[sys.argv[1]], None)
            sys.modules.pop(sys.argv[0], None)  # runpy would warn of a module that is already imported.
            runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
        else:
            sys.argv = words
            runpy.run_path(words[0], run_name="__main__")
    except SystemExit as ended:
        if not isinstance(ended.code, str):
            return ended.code or 0
        print(ended.code, file=sys.stderr)
    except BaseException:  # noqa: BLE001
        sys.excepthook(*sys.exc_info())
    else:
        return 0
    return 1


def _finalise(status: int) -> int:
    threading._shutdown()
    atexit._run_exitfuncs()
    try:
        for stream in (sys.stdout, sys.stderr):
            if stream is not None and not stream.closed:
                stream.flush()
    except OSError as error:
        print(f"Exception ignored on flushing: {error!r}", file=sys.stderr)
        return 120
    return status


def _import_everything() -> None:
    packages = import_module("keycluster.node.common.daemon.packages")
    packages.exclude_unused_packages()
    command_line = import_module("keycluster.cli")
    for module in pkgutil.walk_packages(command_line.__path__, "keycluster.cli."):
        if not module.name.startswith(("keycluster.cli.testing.", "keycluster.cli.demo")):
            import_module(module.name)
    for name in ("node.kms.daemon", "node.hsm.daemon", "client.key_client", "client.sync_client"):
        import_module(f"keycluster.{name}")
    import_module("keycluster.cluster.wire.struct_types").learn_struct_types()
    for name in packages.UNUSED_PACKAGES:  # Commands may need them.
        del sys.modules[name]
    gc.freeze()


_server: ForkServer | None = None


def use(is_wanted: bool) -> None:
    """Decides how processes start from now on."""
    global _server  # noqa: PLW0603
    if _server is None and is_wanted and sys.platform == "linux":
        _server = ForkServer()
        _server.install()
    if _server is not None:
        _server.is_used = is_wanted


if __name__ == "__main__":
    _import_everything()
    _serve(socket.socket(fileno=os.dup(0)))
