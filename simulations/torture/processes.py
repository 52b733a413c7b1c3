"""Starts, kills, stops and pauses a node's process, always by its process id.

Node processes die with this process however it exits (PDEATHSIG), even if they are paused.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio

from keycluster.node.common.system.descriptors import wait_for_end
from keycluster.node.common.system.hardening import child_environment
from keycluster.simulations.trace import EventKind

STOP_S_MAX: Final = 15.0
"""The time limit for a graceful stop, in which a leader first transfers leadership. Closing connections takes half a
second."""
LOG_LINES_SHOWN: Final = 1


@dataclass(slots=True, eq=False)
class NodeProcess:
    """The process of a node. `told` is called on each state change, with the kind of trace record and a reason."""

    name: str
    az: str
    address: str
    """The source address of the node's outgoing connections."""
    config: Path
    sealed_config: Path
    """A copy of the node's configuration that points to a missing seal key file, so that the node must refuse to start.
    """
    log: Path
    told: Callable[[NodeProcess, str, str], None]
    process: subprocess.Popen[bytes] | None = None
    is_paused: bool = False
    is_wanted: bool = False
    """Whether the node should be running. An exit while this is set is a failure."""
    held_by: int = 0
    """The number of faults that keep the node down."""
    log_bytes: int = 0
    """The size of the node's log file when it was last started."""

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    @property
    def is_up(self) -> bool:
        """Whether the node is running, isn't paused, and isn't being stopped."""
        return self.is_running and self.is_wanted and not self.is_paused

    def start(self) -> None:
        """Starts the node, unless it is running or a fault keeps it down."""
        if not self.is_running and not self.held_by:
            self.is_wanted = True
            self.launch(self.config)

    def launch(self, config: Path) -> None:
        """Starts the process unconditionally, without expecting it to stay up."""
        with self.log.open("ab") as log:
            self.log_bytes = log.tell()
            # Don't use trio here: it spawns from a worker thread, and PDEATHSIG fires when the spawning thread exits.
            self.process = subprocess.Popen(  # noqa: S603  # Runs our own command.
                [sys.executable, "-m", "keycluster.simulations.torture.node_main", self.address, str(os.getpid()),
                 "node", "run", "--config", str(config)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=config.parent,
                env=dict(child_environment()),
                start_new_session=True,  # Ctrl-C then reaches only this process, which stops the nodes.
            )  # fmt: skip
        self.is_paused = False
        self.told(self, EventKind.STARTS, f"pid {self.process.pid}")

    async def wait(self) -> int:
        """Waits for the process to exit, and returns its exit status."""
        return 0 if self.process is None else await wait_for_end(self.process)

    def kill(self, why: str) -> None:
        """Sends SIGKILL and waits until the process is gone."""
        self.is_wanted = False
        if self.process is not None and self.is_running:
            self.process.kill()
            self.process.wait()
            self.told(self, EventKind.CRASHES, why)
        self.is_paused = False

    async def stop(self) -> str | None:
        """Sends SIGTERM and waits. Returns a description of the problem if the node didn't exit cleanly, and otherwise
        None."""
        self.is_wanted = False
        process = self.process
        if process is None or not self.is_running:
            return None
        self.resume()
        process.terminate()
        status: int | None = None
        with trio.move_on_after(STOP_S_MAX):
            status = await self.wait()
        if status is None:
            self.kill("it didn't stop when told to")
            return f"didn't end within {STOP_S_MAX:g} s"
        self.told(self, EventKind.STOPS, f"status {status}")
        if status == 0 or (status == -signal.SIGTERM and not self._was_up()):
            return None
        return f"ended with status {status}: {self.last_words()}"

    def _was_up(self) -> bool:
        """Whether the node had finished starting. Before that, SIGTERM kills Python directly."""
        with self.log.open("rb") as log:
            log.seek(self.log_bytes)
            return b"node is up" in log.read()

    def pause(self) -> None:
        if self.process is not None and self.is_running and not self.is_paused:
            self.process.send_signal(signal.SIGSTOP)
            self.is_paused = True
            self.told(self, EventKind.PAUSES, "")

    def resume(self) -> None:
        if self.process is not None and self.is_running and self.is_paused:
            self.process.send_signal(signal.SIGCONT)
            self.told(self, EventKind.RESUMES, "")
        self.is_paused = False

    def last_words(self) -> str:
        """Returns the end of the node's log."""
        lines = self.log.read_text(errors="replace").splitlines() if self.log.exists() else []
        return " ".join(lines[-LOG_LINES_SHOWN:])[:500]
