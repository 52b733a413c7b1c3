"""A node as a process of its own: started, killed, told to stop, paused. Everything is done by its process id.

The processes end with this one, however it ends (PDEATHSIG), even paused ones.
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

from keycluster.node.system.descriptors import wait_for_end
from keycluster.node.system.hardening import child_environment
from keycluster.simulations.trace import What

STOP_S_MAX: Final = 15.0
"""A leader hands over first. Half a second is for closing connections."""
LOG_LINES_SHOWN: Final = 1


@dataclass(slots=True, eq=False)
class NodeProcess:
    """One node. `told` is called for each change, with the kind of trace record and a reason."""

    name: str
    az: str
    address: str
    """The address from which it dials."""
    config: Path
    sealed_config: Path
    """The same configuration with a seal that doesn't exist."""
    log: Path
    told: Callable[["NodeProcess", str, str], None]
    process: "subprocess.Popen[bytes] | None" = None
    is_paused: bool = False
    is_wanted: bool = False
    """If it ends while this is set, it has ended by itself."""
    held_by: int = 0
    """How many faults keep it down."""
    log_bytes: int = 0
    """The size of its log when it was last started."""

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    @property
    def is_up(self) -> bool:
        """Whether it runs, isn't paused, and isn't about to be ended."""
        return self.is_running and self.is_wanted and not self.is_paused

    def start(self) -> None:
        """Starts it, unless it runs or a fault keeps it down."""
        if not self.is_running and not self.held_by:
            self.is_wanted = True
            self.launch(self.config)

    def launch(self, config: Path) -> None:
        """Starts it, whatever comes of that."""
        with self.log.open("ab") as log:
            self.log_bytes = log.tell()
            # Not through trio: it starts processes in a thread, and PDEATHSIG comes when the starting thread ends.
            self.process = subprocess.Popen(  # noqa: S603 (our own command)
                [sys.executable, "-m", "keycluster.simulations.torture.node_main", self.address, str(os.getpid()),
                 "node", "--config", str(config)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=config.parent,
                env=dict(child_environment()),
                start_new_session=True,  # A terminal's Ctrl-C reaches only this process, which then ends the nodes.
            )  # fmt: skip
        self.is_paused = False
        self.told(self, What.STARTS, f"pid {self.process.pid}")

    async def wait(self) -> int:
        """Waits for its end. Returns its exit status."""
        return 0 if self.process is None else await wait_for_end(self.process)

    def kill(self, why: str) -> None:
        """SIGKILL. The process is gone when this returns."""
        self.is_wanted = False
        if self.process is not None and self.is_running:
            self.process.kill()
            self.process.wait()
            self.told(self, What.CRASHES, why)
        self.is_paused = False

    async def stop(self) -> str | None:
        """SIGTERM. Returns what was wrong with its end, or None."""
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
        self.told(self, What.STOPS, f"status {status}")
        if status == 0 or (status == -signal.SIGTERM and not self._was_up()):
            return None
        return f"ended with status {status}: {self.last_words()}"

    def _was_up(self) -> bool:
        """Whether it had started: before that Python ends by the signal itself."""
        with self.log.open("rb") as log:
            log.seek(self.log_bytes)
            return b"node is up" in log.read()

    def pause(self) -> None:
        if self.process is not None and self.is_running and not self.is_paused:
            self.process.send_signal(signal.SIGSTOP)
            self.is_paused = True
            self.told(self, What.PAUSES, "")

    def resume(self) -> None:
        if self.process is not None and self.is_running and self.is_paused:
            self.process.send_signal(signal.SIGCONT)
            self.told(self, What.RESUMES, "")
        self.is_paused = False

    def last_words(self) -> str:
        """The end of its log."""
        lines = self.log.read_text(errors="replace").splitlines() if self.log.exists() else []
        return " ".join(lines[-LOG_LINES_SHOWN:])[:500]
