"""Lets `keycluster` in a shell script start from the fork server (`tests/support/fork_server.py`).

with warm_shell() as path: subprocess.run(["bash", "-c", script], env={**os.environ, "PATH": path})
"""

import json
import os
import socket
import socketserver
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.processes import THIS_CHECKOUT

COMMAND_S_MAX = 90
CALLER = """\
#!/usr/bin/env -S '{python}' -IS
import json, os, socket, sys
if any(word.startswith("/dev/fd/") for word in sys.argv):
    os.execv({python!r}, [{python!r}, "-m", "keycluster", *sys.argv[1:]])
with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
    server.connect({address!r})
    socket.send_fds(server, [json.dumps([os.getcwd(), dict(os.environ), sys.argv[1:]]).encode()], [0, 1, 2])
    status = server.recv(1)
sys.exit(status[0] if status else 70)
"""


class _Server(socketserver.ThreadingUnixStreamServer):
    socket_type = socket.SOCK_SEQPACKET

    def finish_request(self, caller, _address) -> None:
        call, (stdin, stdout, stderr), _, _ = socket.recv_fds(caller, 1 << 17, 3)
        directory, variables, words = json.loads(call)
        with open(stdin, "rb"), open(stdout, "wb"), open(stderr, "wb"):
            streams = {"stdin": stdin, "stdout": stdout, "stderr": stderr}
            status = subprocess.call(
                [*THIS_CHECKOUT, *words], cwd=directory, env=variables, timeout=COMMAND_S_MAX, **streams
            )
        caller.send(bytes([status % 256]))


@contextmanager
def warm_shell() -> Iterator[str]:
    """Yields a PATH on which `keycluster` has this process start the command."""
    with TemporaryDirectory() as folder, _Server(f"{folder}/warm", None) as server:  # A socket needs a short path.
        command = Path(folder, "keycluster")
        command.write_text(CALLER.format(python=sys.executable, address=server.server_address))
        command.chmod(0o700)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield os.pathsep.join([folder, str(Path(sys.executable).parent), os.environ["PATH"]])
        finally:
            server.shutdown()
