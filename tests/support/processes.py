"""Starts Keycluster's servers as real processes, of this checkout or of a release."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.waiting import wait_for

THIS_CHECKOUT = (sys.executable, "-m", "keycluster")
STOP_S_MAX = 90


class ServerProcess(subprocess.Popen):
    """A process that appends its output to `log`. As a context manager, it is killed at the end of the block."""

    def __init__(self, *words, log: Path, program=THIS_CHECKOUT, stdin=subprocess.DEVNULL, **options):
        self.log = log
        with log.open("ab") as file:
            self._log_start = file.tell()
            super().__init__([*program, *map(str, words)], stdin=stdin, stdout=file, stderr=file, **options)

    def __exit__(self, *error):
        self.kill()
        super().__exit__(*error)

    def output(self) -> str:
        """Returns this run's part of the log."""
        return self.log.read_bytes()[self._log_start :].decode(errors="replace")

    def wait_until(self, condition) -> None:
        """Polls the condition, and fails if the process exits."""
        wait_for(lambda: condition() or self.poll() is not None, explain=self.output)
        assert self.poll() is None, self.output()

    def wait_for_line(self, text: str) -> None:
        self.wait_until(lambda: text in self.output())

    def stop(self) -> int:
        """Sends SIGTERM, and returns the exit status."""
        self.terminate()
        return self.wait(STOP_S_MAX)

    def end(self) -> None:
        """Sends SIGKILL, and waits for the process to exit."""
        self.kill()
        self.wait(STOP_S_MAX)


def start_node(config, *words, is_hsm=False, **options) -> ServerProcess:
    """Starts a node. It exits with the thread that calls this."""
    return ServerProcess(
        "hsm" if is_hsm else "node", "run", "--config", config, "--parent", os.getpid(), *words, **options
    )
