"""The node processes that `keycluster dev` has started.

They are this process's children, in its process group, and end with it (PDEATHSIG). One that dies isn't restarted.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import trio

from keycluster.cli.common.output import CommandFailed
from keycluster.cli.dev.settings import HOST
from keycluster.node.system.descriptors import wait_for_end
from keycluster.node.system.hardening import child_environment

STOP_S_MAX = 10.0
LOOK_AGAIN_S = 0.05


class Processes:
    """Each is known by a name that people are told, such as `n1 of us-east-1`."""

    def __init__(self) -> None:
        self._children: dict[str, subprocess.Popen[bytes]] = {}
        self._logs: dict[str, Path] = {}

    def start(self, name: str, *command: str, config: Path) -> int:
        """Runs `keycluster COMMAND --config CONFIG`, whose output goes to `node.log` beside that. Returns its pid."""
        self._logs[name] = config.with_name("node.log")
        with self._logs[name].open("ab") as node_log:
            # Not through trio: it starts processes in a thread, and PDEATHSIG comes when the starting thread ends.
            child = subprocess.Popen(
                [sys.executable, "-m", "keycluster", *command, "--config", str(config), "--parent", str(os.getpid())],
                stdin=subprocess.DEVNULL,
                stdout=node_log,
                stderr=node_log,
                env=dict(child_environment()),
            )
        self._children[name] = child
        return child.pid

    def __iter__(self) -> Iterator[str]:
        return iter(list(self._children))

    def check_alive(self, name: str) -> None:
        """Raises CommandFailed with its last words if it has ended. Does nothing for an unknown name."""
        child = self._children.get(name)
        if child is not None and child.poll() is not None:
            lines = self._logs[name].read_text(errors="replace").splitlines()
            said = lines[-1].removeprefix("keycluster: ") if lines else f"status {child.returncode}"
            raise CommandFailed(f"node {name} ended: {said}", hint=f"{self._logs[name]} says more")

    async def until_it_listens(self, name: str, port: int) -> None:
        """Raises CommandFailed if it ends before."""
        while True:
            self.check_alive(name)
            try:
                stream = await trio.open_tcp_stream(HOST, port)
            except OSError:
                await trio.sleep(LOOK_AGAIN_S)
            else:
                await trio.aclose_forcefully(stream)
                return

    async def ended(self, name: str) -> int:
        """Waits for its end, and returns its status."""
        child = self._children[name]
        await wait_for_end(child)
        return int(child.returncode)

    async def stop(self) -> None:
        """Ends all that live, after `STOP_S_MAX` by force."""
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
