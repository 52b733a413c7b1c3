"""The node processes that `keycluster dev` has started.

They are children of this process, in its process group, and exit with it (PDEATHSIG). They are never restarted.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import trio

from keycluster.cli.common.output import CommandFailed
from keycluster.cli.dev.settings import HOST
from keycluster.node.common.system.descriptors import wait_for_end
from keycluster.node.common.system.hardening import child_environment

STOP_S_MAX = 10.0
LOOK_AGAIN_S = 0.05


class Processes:
    """The child processes, by display name, such as `n1 of us-east-1`."""

    def __init__(self) -> None:
        self._children: dict[str, subprocess.Popen[bytes]] = {}
        self._logs: dict[str, Path] = {}

    def start(self, name: str, *command: str, config: Path) -> int:
        """Starts `keycluster COMMAND --config CONFIG`, logging to `node.log` next to CONFIG. Returns its pid."""
        return self.spawn(name, [*command, "--config", str(config)], log=config.with_name("node.log"), variables={})

    def spawn(
        self,
        name: str,
        command: Sequence[str],
        *,
        log: Path,
        variables: Mapping[str, str],
        pass_fds: Sequence[int] = (),
    ) -> int:
        """Starts `keycluster COMMAND` with additional environment variables. Returns its pid."""
        self._logs[name] = log
        with log.open("ab") as node_log:
            # Don't use trio: it starts processes in a worker thread, and PDEATHSIG fires when that thread exits.
            child = subprocess.Popen(
                [sys.executable, "-m", "keycluster", *command, "--parent", str(os.getpid())],
                stdin=subprocess.DEVNULL,
                stdout=node_log,
                stderr=node_log,
                env={**child_environment(), **variables},
                pass_fds=pass_fds,
            )
        self._children[name] = child
        return child.pid

    def __iter__(self) -> Iterator[str]:
        return iter(list(self._children))

    def check_alive(self, name: str) -> None:
        """Raises CommandFailed with the process's last log line if it has exited. Ignores an unknown name."""
        child = self._children.get(name)
        if child is not None and child.poll() is not None:
            lines = self._logs[name].read_text(errors="replace").splitlines()
            said = lines[-1].removeprefix("keycluster: ") if lines else f"status {child.returncode}"
            raise CommandFailed(f"node {name} exited: {said}", hint=f"see {self._logs[name]}")

    async def until_it_listens(self, name: str, port: int, host: str = HOST) -> None:
        """Waits until the port accepts connections. Raises CommandFailed if the process exits first."""
        while True:
            self.check_alive(name)
            try:
                stream = await trio.open_tcp_stream(host, port)
            except OSError:
                await trio.sleep(LOOK_AGAIN_S)
            else:
                await trio.aclose_forcefully(stream)
                return

    async def ended(self, name: str) -> int:
        """Waits for the process to exit, and returns its status."""
        child = self._children[name]
        await wait_for_end(child)
        return int(child.returncode)

    async def stop(self) -> None:
        """Sends SIGTERM to all running processes, and SIGKILL after `STOP_S_MAX`."""
        living = [child for child in self._children.values() if child.poll() is None]
        for child in living:
            child.send_signal(signal.SIGTERM)
            child.send_signal(signal.SIGCONT)  # A paused process would not handle SIGTERM.
        with trio.move_on_after(STOP_S_MAX):
            for child in living:
                await wait_for_end(child)
        for child in living:
            if child.poll() is None:
                child.kill()
                child.wait()
