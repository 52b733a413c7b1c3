"""Runs `keycluster` with a fixed source address for outgoing connections: `node_main ADDRESS PARENT WORD…`.

On one machine all nodes would connect from 127.0.0.1, and a proxy couldn't tell them apart. Each node therefore gets
its own address in 127.0.0.0/8. The process also gets SIGKILL when its parent, with process id PARENT, exits. SIGTERM,
which the nodes of `dev` use, would never be handled by a paused process. Nothing else differs.
"""

import runpy
import signal
import socket
import sys
from typing import Any

from keycluster.node.common.system.hardening import die_with_parent

_connect = socket.socket.connect


def dial_from(address: str) -> None:
    """Binds all later outgoing IPv4 connections of this process to `address`."""

    def connect(self: socket.socket, to: Any) -> None:
        if self.family == socket.AF_INET and self.getsockname()[1] == 0:
            self.bind((address, 0))
        _connect(self, to)

    socket.socket.connect = connect  # type: ignore[method-assign,assignment]  # Deliberate monkeypatch.


if __name__ == "__main__":
    dial_from(sys.argv.pop(1))
    die_with_parent(int(sys.argv.pop(1)), signal_number=signal.SIGKILL)
    runpy.run_module("keycluster", run_name="__main__", alter_sys=True)
