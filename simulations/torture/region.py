"""A `keycluster dev` region whose nodes run as our child processes, with a proxy in front of each port.

`dev` creates the region and exits. Each node is then started with the configuration that `dev` wrote, except that it
listens on another loopback address while a proxy listens on the advertised one. The directory stays usable, so `dev`
can start the region again afterwards.
"""

import json
import os
import random
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import trio

from keycluster.client.credentials import Credentials
from keycluster.client.endpoints import Endpoints, NodeAddress
from keycluster.client.key_client import KeyClient
from keycluster.cluster.types import NodeId
from keycluster.node.common.settings.addresses import split_address
from keycluster.node.common.settings.listeners import ListenerConfig
from keycluster.node.common.system.hardening import child_environment
from keycluster.node.kms.config import NodeConfig, load_config, write_config
from keycluster.simulations.runs import Failure
from keycluster.simulations.torture.directory import DEV_LOG, RegionUnfit, locked, prepare
from keycluster.simulations.torture.links import Links, Proxy
from keycluster.simulations.torture.processes import NodeProcess
from keycluster.simulations.torture.store import LinkedStore
from keycluster.simulations.trace import Trace

HOST: Final = "127.0.0.1"
HIDDEN_HOST: Final = "127.0.0.2"
"""The address on which nodes listen. Only proxies connect to it."""
DIALS_FROM: Final = "127.0.1.{}"
OUTSIDE: Final = "outside"
"""The name for all other programs that connect to a node. Faults don't affect their links."""
OBJECTS: Final = "torture-objects"
"""The name of the symbolic link through which nodes reach their object store."""
START_S_MAX: Final = 90.0
STOP_S_MAX: Final = 30.0
LOOK_AGAIN_S: Final = 0.05

_DEV: Final = (  # Runs `keycluster` so that it exits with this process, however that exits.
    "import runpy, sys; from keycluster.node.common.system.hardening import die_with_parent; "
    "die_with_parent(int(sys.argv.pop(1))); runpy.run_module('keycluster', run_name='__main__', alter_sys=True)"
)


@dataclass(frozen=True, slots=True)
class NodePorts:
    """The ports of one node. The node and its proxies listen on the same ports, at different addresses."""

    peer: int
    native: int
    aws: int


def make_region(folder: Path, *, nodes: int | None) -> dict[str, Any]:
    """Runs `dev` to create the region in `folder` or start the existing one, and returns its endpoints file's content.

    Blocks, and raises `RegionUnfit`. If another `dev` starts in the meantime, ours exits and the file may be the
    other's, so the caller must lock the directory before continuing.
    """
    prepare(folder)
    endpoints, log = folder / "endpoints.json", folder / DEV_LOG
    options = [] if nodes is None else ["--nodes", str(nodes)]
    with locked(folder):  # The region isn't in use, so an existing file was left by a killed `dev`.
        endpoints.unlink(missing_ok=True)
    with log.open("wb") as output:
        dev = subprocess.Popen(  # noqa: S603  # Runs our own command.
            [sys.executable, "-c", _DEV, str(os.getpid()), "dev", "--dir", str(folder), *options],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env=dict(child_environment()),
            start_new_session=True,  # Ctrl-C then reaches only this process, which stops `dev`.
        )
    try:
        deadline = time.monotonic() + START_S_MAX
        while not endpoints.exists() and dev.poll() is None and time.monotonic() < deadline:
            time.sleep(LOOK_AGAIN_S)
        if not endpoints.exists():
            raise RegionUnfit(f"`keycluster dev` didn't start there: {log.read_text(errors='replace').strip()[-500:]}")
        content: dict[str, Any] = json.loads(endpoints.read_text())
    finally:
        _end(dev)
    if len(content["regions"]) != 1:
        raise RegionUnfit(f"{folder} has several regions: choose another folder")
    return content


def _end(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    try:
        process.wait(STOP_S_MAX)
    finally:
        process.kill()
        process.wait()


class TortureRegion:
    """The region of one run. `now_ns` is the run's clock."""

    def __init__(self, folder: Path, content: dict[str, Any], *, seed: int, trace: Trace) -> None:
        [(self.name, region)] = content["regions"].items()
        self.folder = folder
        self.trace = trace
        self.links = Links(random.Random(f"links/{seed}"), spared=OUTSIDE)
        self.credentials = Credentials(content["access_key_id"], content["secret_access_key"])
        self.ca_file: str = content["ca_file"]
        self.failures: list[Failure] = []
        self.nodes: dict[str, NodeProcess] = {}
        self.ports: dict[str, NodePorts] = {}
        self.store: LinkedStore | None = None
        """The audit trail's store, or None if the region delivers its audit records to a bucket."""
        self._began = trio.current_time()
        for number, node in enumerate(region["nodes"]):
            self._add(node["id"], node["az"], DIALS_FROM.format(number + 1))
        self._by_address = {node.address: name for name, node in self.nodes.items()}

    def _add(self, name: str, az: str, address: str) -> None:
        folder = self.folder / self.name / name
        config = load_config(folder / "node.toml")
        self.ports[name] = NodePorts(*(_port(listener) for listener in (config.peer, config.native, config.aws)))
        path, sealed = folder / "torture.toml", folder / "torture-sealed.toml"
        hidden = self._with_store(_hidden(config))
        path.write_text(write_config(hidden))
        sealed.write_text(write_config(_without_seal(hidden, folder)))
        self.nodes[name] = NodeProcess(name, az, address, path, sealed, folder / "node.log", self._told)

    def _with_store(self, config: NodeConfig) -> NodeConfig:
        """Routes a node's audit delivery through the `LinkedStore`. All nodes of `dev` deliver to the same
        directory."""
        if not isinstance(config.audit.objects, Path):
            return config
        self.store = self.store or LinkedStore(self.folder / OBJECTS, config.audit.objects)
        return replace(config, audit=replace(config.audit, objects=self.store.link))

    @property
    def now_ns(self) -> int:
        """The time since the start of the run, on this machine's monotonic clock."""
        return int((trio.current_time() - self._began) * 1e9)

    def begin(self) -> None:
        """Resets the run's clock to zero."""
        self._began = trio.current_time()

    def note(self, lane: str, what: str, *detail: str | int) -> None:
        self.trace.note(self.now_ns, lane, what, *detail)

    def found(self, checker: str, message: str) -> None:
        self.failures.append(Failure(checker, message, self.now_ns))

    def up(self) -> list[NodeProcess]:
        return [node for node in self.nodes.values() if node.is_up]

    def _told(self, node: NodeProcess, what: str, why: str) -> None:
        self.note(node.name, what, *([why] if why else []))

    # Addresses and links

    @asynccontextmanager
    async def open(self) -> AsyncIterator[trio.Nursery]:
        """Starts all proxies and nodes, and kills all node processes on exit."""
        async with trio.open_nursery() as nursery:
            try:
                for name, ports in self.ports.items():
                    for port in (ports.peer, ports.native, ports.aws):
                        proxy = Proxy(name, HIDDEN_HOST, port, self._who)
                        await nursery.start(partial(proxy.serve, self.links, listen_host=HOST, listen_port=port))
                for node in self.nodes.values():
                    node.start()
                    nursery.start_soon(self._watch, node)
                yield nursery
                nursery.cancel_scope.cancel()
            finally:
                for node in self.nodes.values():
                    node.kill("the run is over")

    def _who(self, address: str) -> str:
        return self._by_address.get(address, OUTSIDE)

    async def _watch(self, node: NodeProcess) -> None:
        """Records a failure and restarts the node whenever it exits by itself."""
        while True:
            status = await node.wait()
            if node.is_wanted:
                self.found("node-ended", f"{node.name} ended by itself with status {status}: {node.last_words()}")
                node.told(node, "stops", node.last_words())
                node.start()
            await trio.sleep(LOOK_AGAIN_S)

    async def private_ports(self, client: str, nursery: trio.Nursery) -> dict[str, NodePorts]:
        """Starts proxies to all nodes for one client, so that it has links of its own. Returns their ports."""
        found = {}
        for name, ports in self.ports.items():
            own = []
            for port in (ports.native, ports.aws):
                proxy = Proxy(name, HIDDEN_HOST, port, lambda address: client)
                own.append(await nursery.start(partial(proxy.serve, self.links, listen_host=HOST)))
            found[name] = NodePorts(ports.peer, *own)
        return found

    def endpoints(self, ports: dict[str, NodePorts], credentials: Credentials) -> Endpoints:
        """Returns the endpoints of the nodes' native APIs at these ports."""
        addresses = tuple(
            NodeAddress(NodeId(name), self.nodes[name].az, HOST, own.native) for name, own in ports.items()
        )
        return Endpoints(self.name, addresses, credentials, self.ca_file)

    def operator(self, *, timeout: float) -> KeyClient:
        """Returns an operator's client, whose links aren't affected by faults."""
        return KeyClient(self.endpoints(self.ports, self.credentials), timeout=timeout)


def _port(listener: ListenerConfig) -> int:
    return split_address(listener.advertised)[1]


def _hidden(config: NodeConfig) -> NodeConfig:
    """Moves a node's listeners to `HIDDEN_HOST`. The advertised addresses stay, so the region's state doesn't
    change."""

    def hidden(listener: ListenerConfig) -> ListenerConfig:
        return replace(listener, listen=f"{HIDDEN_HOST}:{_port(listener)}")

    return replace(config, peer=hidden(config.peer), native=hidden(config.native), aws=hidden(config.aws))


def _without_seal(config: NodeConfig, folder: Path) -> NodeConfig:
    """Returns a configuration whose seal key file doesn't exist. The real file is never moved, because a run may be
    killed at any moment and the region belongs to the user."""
    return replace(config, seal=replace(config.seal, path=folder / "no-seal.key"))
