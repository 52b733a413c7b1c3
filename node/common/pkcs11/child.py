"""The main function of a child process that loads a PKCS #11 module, and serves its parent through pipes."""

import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import BinaryIO, Final

from keycluster.node.common.system.hardening import harden

RECEIVE_BYTES: Final = 1 << 18
GRACE_S: Final = 5.0
"""The time added to the child's own timeout, so that the parent times out first and reports a hang, not a crash."""


def run_child(serve: Callable[[BinaryIO, BinaryIO], None]) -> None:
    """Calls `serve` with the pipes for requests and responses, and exits."""
    harden()
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C also reaches the node, which then stops this process.
    responses = os.dup(sys.stdout.fileno())
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # Some modules print to standard output.
    with suppress(BrokenPipeError):  # The node has exited.
        serve(sys.stdin.buffer, os.fdopen(responses, "wb"))
    os._exit(0)  # Skips the module's exit handlers, which crash in some modules.
