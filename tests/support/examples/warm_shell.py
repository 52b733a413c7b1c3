"""Speeds up `keycluster` in shell scripts: a fork server imports everything once and forks for each call.

    with warm_shell() as path: subprocess.run(["bash", "-c", script], env={**os.environ, "PATH": path})

Like the installed command, each call has its own process, working directory, environment and files. It skips only the
startup, which takes longer than all the work of a page's commands.
"""

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).resolve().parents[3]
SAID_BYTES_MAX = 1 << 20
CALLER = """\
#!/usr/bin/env -S '{python}' -IS
import json, os, re, socket, sys
files = [0, 1, 2, *sorted(int(n) for word in sys.argv for n in re.findall(r"^/dev/fd/([0-9]+)$", word))]
with socket.socket(socket.AF_UNIX) as server:
    server.connect({address!r})
    said = json.dumps([os.getcwd(), dict(os.environ), sys.argv[1:], files]).encode()
    socket.send_fds(server, [len(said).to_bytes(4, "big")], files)
    server.sendall(said)
    status = server.recv(1)
sys.exit(status[0] if status else 70)
"""


@contextmanager
def warm_shell() -> Iterator[str]:
    """Yields a PATH on which `keycluster` calls the fork server."""
    with TemporaryDirectory() as folder:  # A Unix socket needs a short path.
        address, command = f"{folder}/warm", Path(folder, "keycluster")
        command.write_text(CALLER.format(python=sys.executable, address=address))
        command.chmod(0o700)
        server = subprocess.Popen(
            [sys.executable, "-m", "tests.support.examples.warm_shell", address], cwd=ROOT, stdout=subprocess.PIPE
        )
        try:
            assert server.stdout is not None
            assert server.stdout.readline() == b"ready\n"
            yield os.pathsep.join([folder, str(Path(sys.executable).parent), os.environ["PATH"]])
        finally:
            server.kill()
            server.wait()


def serve(address: str) -> None:
    import trio  # noqa: F401

    import keycluster
    from keycluster.cli import main  # noqa: F401

    assert keycluster.KeyClient is not None
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # Reaps finished children automatically.
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(address)
        listener.listen()
        print("ready", flush=True)
        while True:
            caller, _ = listener.accept()
            if os.fork() == 0:
                listener.close()
                status = _answer(caller)
                caller.send(bytes([status]))
                os._exit(0)
            caller.close()


def _answer(caller: socket.socket) -> int:
    from keycluster.cli.main import main

    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    length, files, _, _ = socket.recv_fds(caller, 4, 16)
    said = b""
    while len(said) < int.from_bytes(length, "big"):
        said += caller.recv(SAID_BYTES_MAX)
    folder, environment, words, numbers = json.loads(said)
    for file, number in zip(files, numbers, strict=True):
        os.dup2(file, number)
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    # They are closed when the process exits.
    sys.stdin, sys.stdout, sys.stderr = open(0), open(1, "w"), open(2, "w")  # noqa: SIM115
    try:
        return main(words)
    except SystemExit as ended:
        return int(ended.code or 0)
    finally:
        sys.stdout.flush()
        sys.stderr.flush()


if __name__ == "__main__":
    serve(sys.argv[1])
