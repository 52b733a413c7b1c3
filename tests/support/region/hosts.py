"""Installs nodes on one machine as an operator would, running each step of the runbook as a separate process."""

import json
import os
import subprocess
import sys
import tomllib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from tests.support import timing
from tests.support.ports import free_port
from tests.support.processes import THIS_CHECKOUT, ServerProcess, start_node
from tests.support.region.dev_region import PROCESSES
from tests.support.waiting import wait_for

WAIT_S_MAX = 40.0


class Hosts:
    """Node directories under one parent directory, and the nodes' processes."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.endpoints = folder / "region.json"
        self._nodes: dict[str, ServerProcess] = {}

    def configure(
        self,
        name: str,
        *,
        az: str,
        role: str = "voter",
        seal: str = "key-file",
        connections_max: int | None = None,
        processes: int | None = PROCESSES,
        settings: str = "",
    ) -> None:
        """Writes the configuration that the runbook shows, with loopback addresses. `settings` has further sections."""
        limit = "" if connections_max is None else f"\nconnections_max = {connections_max}"
        peer, native, aws = (f"127.0.0.1:{free_port()}" for _ in range(3))
        folder = self.folder / name
        folder.mkdir(exist_ok=True)
        seal_lines = 'kind = "key-file"\npath = "seal.key"' if seal == "key-file" else 'kind = "passphrase"'
        (folder / "node.toml").write_text(
            f'region = "on-prem-1"\nnode = "{name}"\naz = "{az}"\nrole = "{role}"\ndata = "data"\n'
            f"[seal]\n{seal_lines}\n"
            f'[peer]\nlisten = "{peer}"\n[native]\nlisten = "{native}"{limit}\n[aws]\nlisten = "{aws}"{limit}\n'
            + ("" if processes is None else f"[serve]\nprocesses = {processes}\n")
            + timing.table()
            + settings
        )

    def run(self, *words: str, given: bytes = b"", status: int = 0, seconds_max: float = WAIT_S_MAX) -> str:
        """Runs a command to completion. Returns its output, or its error output if it is expected to fail."""
        done = subprocess.run(
            [sys.executable, "-m", "keycluster", *words],
            input=given,
            capture_output=True,
            timeout=seconds_max,
            check=False,
            cwd=self.folder,
            env={**os.environ, "KEYCLUSTER_ENDPOINTS": str(self.endpoints)},
        )
        assert done.returncode == status, done.stderr.decode()
        return (done.stdout if status == 0 else done.stderr).decode().strip()

    def config(self, name: str) -> tuple[str, str]:
        return ("--config", str(self.folder / name / "node.toml"))

    def init(self, name: str, given: bytes = b"", status: int = 0) -> str:
        return self.run(
            "region", "init", *self.config(name), "--endpoints", str(self.endpoints), given=given, status=status
        )

    def start(self, name: str, given: bytes = b"", *, under: Sequence[str] = (), program=THIS_CHECKOUT) -> None:
        """Starts the node with `given` as its standard input. `under` is a wrapper command."""
        directory, stdin = self.folder / name, subprocess.PIPE if given else subprocess.DEVNULL
        process = start_node(
            directory / "node.toml", log=directory / "node.log", program=(*under, *program), stdin=stdin
        )
        if process.stdin is not None:
            process.stdin.write(given)
            process.stdin.close()
        self._nodes[name] = process

    def stop(self, name: str) -> int:
        """Sends SIGTERM and returns the exit status."""
        return self._nodes.pop(name).stop()

    def kill(self, name: str) -> None:
        """Sends SIGKILL and waits for the process to exit."""
        self._nodes.pop(name).end()

    def end_of(self, name: str) -> int:
        """Waits for a node to exit by itself, and returns its exit status."""
        return self._nodes.pop(name).wait(timeout=WAIT_S_MAX)

    def log(self, name: str) -> str:
        return (self.folder / name / "node.log").read_text()

    def leader(self) -> str:
        """Returns the leader's id, or an empty string if there is none."""
        return str(self._region()["leader"] or "")

    def status(self) -> dict[str, dict[str, object]]:
        """Returns the status of each node in the endpoints file."""
        return {node["id"]: node for node in self._region()["nodes"]}

    def _region(self) -> dict[str, Any]:
        done = subprocess.run(
            [sys.executable, "-m", "keycluster", "status", "--endpoints", str(self.endpoints), "--json"],
            capture_output=True,
            timeout=WAIT_S_MAX,
            check=False,
        )
        region: dict[str, Any] = json.loads(done.stdout)["regions"]["on-prem-1"]
        return region

    def until(self, what: Callable[[dict[str, dict[str, object]]], bool]) -> None:
        wait_for(lambda: what(self.status()), seconds_max=WAIT_S_MAX, explain=self.status)

    def until_serves(self, name: str, role: str) -> None:
        if name in self._nodes:  # Each poll of the status starts a process, which would slow the node's start.
            self._nodes[name].wait_for_line("node is up")
        self.until(lambda nodes: nodes[name]["lease"] is True and nodes[name]["role"] == role)

    def list_node(self, name: str) -> None:
        """Adds a node to the endpoints file, as the runbook describes."""
        config = tomllib.loads((self.folder / name / "node.toml").read_text())
        content = json.loads(self.endpoints.read_text())
        content["regions"]["on-prem-1"]["nodes"].append(
            {
                "id": name,
                "az": config["az"],
                "role": config["role"],
                "native": config["native"]["listen"],
                "aws": f"http://{config['aws']['listen']}",
            }
        )
        self.endpoints.write_text(json.dumps(content))

    def pid(self, name: str) -> int:
        return self._nodes[name].pid

    def end(self) -> None:
        for process in self._nodes.values():
            process.end()
