"""A region of real processes for tests: runs `keycluster dev` in a directory and injects faults.

No process outlives its test: nodes exit with `dev` (PDEATHSIG), and `dev` is stopped by its process id.
"""

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self

from keycluster.cli.dev.settings import FILE_NAME, is_free
from keycluster.cluster.schema.region.members import MemberRole
from keycluster.cluster.types import NodeId
from keycluster.node.common.settings.listeners import ListenerConfig
from keycluster.node.common.settings.seals import SealConfig, SealKind
from keycluster.node.kms.config import NodeConfig, TimingConfig, load_config, write_config
from tests.support import timing
from tests.support.full import FULL
from tests.support.ports import free_port
from tests.support.processes import ServerProcess, start_node

REGION = "us-east-1"
HOST = "127.0.0.1"
START_S_MAX = 60.0
STOP_S_MAX = 30.0
COMMAND_S_MAX = 90.0
REGION_PORTS = 32
CONNECTIONS_MAX = 1_024
PROCESSES = 2 if FULL else 1
"""Processes of a manually configured node. Each takes a second to start."""


def rounds(full: int, few: int) -> int:
    """Returns the number of repetitions: `full` in a full run, otherwise `few`."""
    return full if FULL else few


@dataclass(frozen=True, slots=True)
class NodeEndpoint:
    """A node's entry in endpoints.json."""

    id: str
    az: str
    role: str
    native: str
    aws: str
    pid: int
    metrics: str = ""

    def signal(self, number: signal.Signals) -> None:
        """Sends a signal to the node's main process only."""
        os.kill(self.pid, number)

    @property
    def memory_bytes(self) -> int:
        """The process's resident memory."""
        pages = int(Path(f"/proc/{self.pid}/statm").read_text().split()[1])
        return pages * os.sysconf("SC_PAGE_SIZE")

    @property
    def loop_cpu_ms(self) -> float:
        """The CPU time of the process's main thread, which runs the event loop."""
        return int(Path(f"/proc/{self.pid}/schedstat").read_text().split()[0]) / 1e6

    @property
    def is_running(self) -> bool:
        """Whether the process exists and is not a zombie."""
        with suppress(OSError):
            state = Path(f"/proc/{self.pid}/stat").read_text().rpartition(") ")[2][0]
            return state not in "ZX"
        return False


@dataclass(frozen=True, slots=True)
class Ports:
    """A joining node's listening ports, and the ports that it advertises if a test puts a proxy in between."""

    peer: int
    native: int
    aws: int
    peer_told: int | None = None
    native_told: int | None = None

    @classmethod
    def free(cls) -> Ports:
        return cls(free_port(), free_port(), free_port())


@dataclass(frozen=True, slots=True)
class NodeRun:
    """A node process started by a test, with its own output file."""

    process: subprocess.Popen[bytes]
    output: Path

    @property
    def text(self) -> str:
        return self.output.read_text()

    @property
    def last_words(self) -> list[str]:
        """The CLI's error lines and tracebacks. At most one such line is allowed."""
        return [line for line in self.text.splitlines() if line.startswith(("keycluster:", "Traceback"))]

    def end(self, number: signal.Signals = signal.SIGKILL) -> None:
        if self.process.poll() is None:
            self.process.send_signal(number)
        self.process.wait(timeout=STOP_S_MAX)


class DevRegion:
    """One `keycluster dev`, and nodes that join its region."""

    def __init__(
        self,
        folder: Path,
        *options: str,
        program: Sequence[str] | None = None,
        python: Path | str = sys.executable,
    ) -> None:
        """`program` is the Python program that runs the `dev` command, and `python` its interpreter.

        With either of them, the nodes have the product's timing.
        """
        self._python = python
        self.folder = folder
        # Two regions that start together could otherwise choose the same port.
        self._options = ("--port-base", str(free_port(REGION_PORTS)), *options)
        self._program = program or (timing.dev_program() if python == sys.executable else ("-m", "keycluster"))
        self._process: subprocess.Popen[bytes] | None = None
        self._restarted: dict[tuple[str, str], subprocess.Popen[bytes]] = {}
        self._starter = ThreadPoolExecutor(max_workers=1)
        """Nodes exit with the thread that started them (PDEATHSIG), so it can't be one of trio's, which exit when idle.
        """

    @property
    def endpoints_file(self) -> Path:
        """A copy of endpoints.json: `dev` removes its own once the nodes that it started are dead."""
        return self.folder.with_suffix(".endpoints.json")

    @property
    def dev_endpoints_file(self) -> Path:
        return self.folder / "endpoints.json"

    def start(self) -> Self:
        """Returns once every node serves."""
        self._replace_taken_metrics_ports()
        log, program = self.folder.with_suffix(".log"), (self._python, *self._program)
        self._process = ServerProcess(
            "dev", "--dir", self.folder, *self._options, log=log, program=program, start_new_session=True
        )
        deadline = time.monotonic() + START_S_MAX
        while not self.dev_endpoints_file.exists():
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise AssertionError(f"the region did not start:\n{self.says()}")
            time.sleep(0.02)
        self.endpoints_file.write_text(self.dev_endpoints_file.read_text())
        return self

    def _replace_taken_metrics_ports(self) -> None:
        """Moves each saved metrics port that is in use into this worker's range.

        `dev` chooses metrics ports at random even with --port-base. So while this region is down, another worker's
        region can take one, and `dev` would then refuse to start.
        """
        path = self.folder / FILE_NAME
        if not path.exists():
            return
        settings = json.loads(path.read_text())
        for node in (node for nodes in settings["regions"].values() for node in nodes):
            if (port := node.get("metrics_port")) and not is_free(port):  # Older releases saved none.
                node["metrics_port"] = free_port()
                path.write_text(json.dumps(settings))

    def says(self) -> str:
        """Returns the output of `dev` and its nodes, for assertion messages, without the console's login code."""
        logs = [self.folder.with_suffix(".log"), *sorted(self.folder.glob("*/*/node.log"))]
        texts = ((path, re.sub(r"\?code=\S+", "?code=…", path.read_text())) for path in logs if path.exists())
        return "\n".join(f"--- {path.name} {path.parent.name}\n{text[-2000:]}" for path, text in texts)

    def read(self) -> dict[str, Any]:
        """The endpoints file's content."""
        content: dict[str, Any] = json.loads(self.endpoints_file.read_text())
        return content

    def nodes(self, region: str = REGION) -> list[NodeEndpoint]:
        nodes = [NodeEndpoint(**node) for node in self.read()["regions"][region]["nodes"]]
        return [
            replace(node, pid=self._restarted[region, node.id].pid) if (region, node.id) in self._restarted else node
            for node in nodes
        ]

    def node(self, name: str, region: str = REGION) -> NodeEndpoint:
        return next(node for node in self.nodes(region) if node.id == name)

    def hsms(self) -> list[int]:
        """The pids of the HSM nodes."""
        return [node["pid"] for node in self.read()["hsm"]["nodes"]]

    def node_folder(self, name: str, region: str = REGION) -> Path:
        return self.folder / region / name

    def restart_node(self, name: str, region: str = REGION) -> NodeRun:
        """Restarts a dead node, as an operator would. `dev` doesn't restart nodes."""
        return self._start_node(name, region, self.node_folder(name, region) / "node.log")

    def run_node(self, name: str, region: str = REGION) -> NodeRun:
        """Restarts a dead node with a separate output file."""
        output = self.node_folder(name, region) / "run.log"
        output.unlink(missing_ok=True)
        return self._start_node(name, region, output)

    def _start_node(self, name: str, region: str, output: Path) -> NodeRun:
        config = self.node_folder(name, region) / "node.toml"
        process = self._starter.submit(start_node, config, log=output, cwd=config.parent).result()
        self._restarted[region, name] = process
        return NodeRun(process, output)

    def command(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Runs a `keycluster` command to completion."""
        return subprocess.run(
            [sys.executable, "-m", "keycluster", *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_S_MAX,
            check=False,
        )

    def operate(self, command: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Runs a command against this region."""
        return self.command(command, "--endpoints", str(self.endpoints_file), *arguments)

    def admit_node(
        self, name: str, az: str, role: str = "voter", *, ports: Ports | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Joins a node as in the runbook, without starting it. If admitted, it appears in `nodes`."""
        ports = ports or Ports.free()
        folder = self.node_folder(name)
        folder.mkdir(mode=0o700)
        config = folder / "node.toml"
        config.write_text(write_config(replace(_joining_config(name, az, role, folder, ports), timing=self._timing())))
        token = self.operate("node", "create-token", "--az", az, "--node-role", role)
        if token.returncode != 0:
            return token
        token_file = self.folder.with_suffix(f".{name}.token")
        token_file.write_text(token.stdout)
        joined = self.command("node", "join", "--config", str(config), "--token-file", str(token_file))
        if joined.returncode == 0:
            self._add_endpoint(
                {"id": name, "az": az, "role": role, "native": f"{HOST}:{ports.native_told or ports.native}",
                 "aws": f"http://{HOST}:{ports.aws}", "pid": 0}
            )  # fmt: skip
        return joined

    def join_node(self, name: str, az: str, role: str = "voter", *, ports: Ports | None = None) -> NodeRun:
        """Admits a node and starts it."""
        joined = self.admit_node(name, az, role, ports=ports)
        assert joined.returncode == 0, joined.stderr
        return self.restart_node(name)

    def _timing(self) -> TimingConfig:
        """Returns the timing of the region's nodes, which refuse a node with another."""
        return load_config(min(self.folder.glob(f"{REGION}/*/node.toml"))).timing

    def _add_endpoint(self, node: dict[str, Any]) -> None:
        content = self.read()
        content["regions"][REGION]["nodes"].append(node)
        self.endpoints_file.write_text(json.dumps(content))

    def forget_node(self, name: str) -> None:
        """Removes the node from the endpoints file."""
        content = self.read()
        nodes = content["regions"][REGION]["nodes"]
        content["regions"][REGION]["nodes"] = [node for node in nodes if node["id"] != name]
        self.endpoints_file.write_text(json.dumps(content))

    def kill_node(self, name: str, region: str = REGION) -> None:
        """Sends SIGKILL and waits for the process to exit."""
        node = self.node(name, region)
        node.signal(signal.SIGKILL)
        restarted = self._restarted.get((region, name))
        if restarted is not None:
            restarted.wait(timeout=STOP_S_MAX)
        while node.is_running:
            time.sleep(0.001)

    def _end_restarted(self, number: signal.Signals) -> None:
        for process in self._restarted.values():
            if process.poll() is None:
                process.send_signal(number)
        for process in self._restarted.values():
            process.wait(timeout=STOP_S_MAX)
        self._restarted.clear()

    def stop(self) -> None:
        """Sends SIGTERM to `dev`, which has the same effect as Ctrl-C."""
        self._end_restarted(signal.SIGTERM)
        if self._process is not None:
            with suppress(ProcessLookupError):
                self._process.send_signal(signal.SIGTERM)
            self._process.wait(timeout=STOP_S_MAX)
            self._process = None

    def kill_all(self) -> None:
        """Simulates a power cut: sends SIGKILL to all nodes, then to `dev`."""
        for name in self.read()["regions"]:
            for node in self.nodes(name):
                with suppress(ProcessLookupError):
                    node.signal(signal.SIGKILL)
        self._end_restarted(signal.SIGKILL)
        if self._process is not None:
            self._process.kill()
            self._process.wait(timeout=STOP_S_MAX)
            self._process = None
        self.dev_endpoints_file.unlink()  # Left behind by the killed `dev`. The next one would remove it at startup.

    def boto3(self, node: NodeEndpoint, **changes: Any) -> Any:
        """A boto3 client for one node's AWS API, which does not retry by itself."""
        import boto3
        from botocore.config import Config

        content = self.read()
        arguments = {
            "region_name": REGION,
            "endpoint_url": node.aws,
            "aws_access_key_id": content["access_key_id"],
            "aws_secret_access_key": content["secret_access_key"],
            "config": Config(retries={"total_max_attempts": 1}, connect_timeout=5, read_timeout=30),
        }
        return boto3.client("kms", **{**arguments, **changes})


def _joining_config(name: str, az: str, role: str, folder: Path, ports: Ports) -> NodeConfig:
    def listener(port: int, told: int | None, *, tls: bool = True) -> ListenerConfig:
        return ListenerConfig(f"{HOST}:{port}", f"{HOST}:{told or port}", tls=tls, connections_max=CONNECTIONS_MAX)

    return NodeConfig(
        region=REGION,
        node=NodeId(name),
        az=az,
        role=MemberRole(role),
        data=folder / "data",
        seal=SealConfig(SealKind.KEY_FILE, path=folder / "seal.key"),
        peer=listener(ports.peer, ports.peer_told),
        native=listener(ports.native, ports.native_told),
        aws=listener(ports.aws, None, tls=False),
        processes=PROCESSES,
    )


@contextmanager
def dev_region(folder: Path, *options: str, python: Path | str = sys.executable) -> Iterator[DevRegion]:
    """Yields a running region, and always stops it on exit."""
    region = DevRegion(folder, *options, python=python)
    try:
        yield region.start()
    finally:
        try:
            region.stop()
        except subprocess.TimeoutExpired, ProcessLookupError:
            region.kill_all()
            raise
