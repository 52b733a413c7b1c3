"""Runs the servers under test in separate processes: bare servers, and regions as `keycluster dev` starts them."""

import json
import multiprocessing
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import trio

from keycluster import KeyClient
from keycluster.cluster.environment import TlsIdentity
from keycluster.cluster.types import NodeId
from keycluster.node.common.identity import pki
from keycluster.node.common.pkcs11 import softhsm
from keycluster.node.common.system.environment import RealClock, RealEntropy, real_environment
from keycluster.node.common.system.network import RealNetwork
from keycluster.node.kms.config import DEV_SETTINGS
from keycluster.node.kms.upkeep.identity.access_keys import generate_access_key
from keycluster.simulations.benchmarks import bare_native
from keycluster.simulations.benchmarks.bare_aws import BareAwsServer

REGION = "us-east-1"
HOST = "127.0.0.1"
START_S_MAX = 60.0
STOP_S_MAX = 30.0


@dataclass(frozen=True, slots=True)
class BareServers:
    """The addresses of the bare servers, as `host:port`."""

    native: str
    aws: str


@contextmanager
def bare_servers(*, signing_key: bytes) -> Iterator[BareServers]:
    """Runs both bare servers in one process, which is stopped when the block exits."""
    spawn = multiprocessing.get_context("spawn")
    ours, theirs = spawn.Pipe()
    process = spawn.Process(target=_serve_bare, args=(signing_key, theirs), daemon=True)
    process.start()
    theirs.close()  # Close our copy, so that the wait below ends if the server dies.
    try:
        yield BareServers(*ours.recv())
    finally:
        process.terminate()
        process.join()


def _serve_bare(signing_key: bytes, ready: Connection) -> None:
    trio.run(_serve_bare_forever, signing_key, ready)


async def _serve_bare_forever(signing_key: bytes, ready: Connection) -> None:
    network, identity = RealNetwork(), new_tls_identity()[0]

    async def native(*, task_status: trio.TaskStatus[str]) -> None:
        await network.serve_native(f"{HOST}:0", bare_native.serve, identity=identity, task_status=task_status)

    async def aws(*, task_status: trio.TaskStatus[str]) -> None:
        await network.serve_plain(f"{HOST}:0", BareAwsServer(signing_key).serve, task_status=task_status)

    async with trio.open_nursery() as nursery:
        ready.send((await nursery.start(native), await nursery.start(aws)))


def new_tls_identity() -> tuple[TlsIdentity, bytes]:
    """Returns a server's certificate and key for the loopback address, and the certificate of their new CA."""
    entropy, now = RealEntropy(), RealClock().wall()
    authority = pki.new_authority(pki.AuthorityName.CLIENT, REGION, entropy=entropy, now=now)
    private_key = pki.new_private_key(entropy)
    certificate = pki.issue_certificate(
        authority,
        node=NodeId("bare"),
        public_key=pki.public_key_of_private(private_key),
        hosts=(HOST,),
        entropy=entropy,
        now=now,
    )
    return TlsIdentity(certificate=certificate, private_key=private_key), authority.certificate


class Region:
    """A `keycluster dev` region in a directory. It can be stopped and started again."""

    def __init__(
        self,
        folder: Path,
        *,
        nodes: int,
        hsms: int = 0,
        processes: int = 1,
        module: str = "keycluster",
        tls: bool = False,
    ) -> None:
        """`hsms` is the number of HSM nodes, which come with a custom key store. `processes` is the number per node.
        `module` is the module that runs the command line. `tls` is for the AWS API."""
        self.folder = folder
        self._options = ["--nodes", str(nodes), *(["--hsm", str(hsms)] if hsms else [])]
        self._options += ["--processes", str(processes)] if processes > 1 else []
        self._options += ["--tls"] if tls else []
        self._module = module
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def endpoints_file(self) -> Path:
        return self.folder / "endpoints.json"

    async def new_key(self) -> str:
        async with KeyClient.from_endpoints(self.endpoints_file) as client:
            return (await client.create_key()).key_metadata.key_id

    def start(self) -> float:
        """Starts the region. Returns the seconds until every node serves."""
        began = time.monotonic()
        self.endpoints_file.unlink(missing_ok=True)
        self._process = subprocess.Popen(  # noqa: S603  # Runs our own command.
            [sys.executable, "-m", self._module, "dev", "--dir", str(self.folder), *self._options],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            start_new_session=True,
        )
        while not self.endpoints_file.exists():
            if self._process.poll() is not None or time.monotonic() > began + START_S_MAX:
                raise RuntimeError(f"the region in {self.folder} did not start")
            time.sleep(0.01)
        return time.monotonic() - began

    def stop(self) -> None:
        if self._process is not None:
            self._process.send_signal(signal.SIGTERM)
            try:
                self._process.wait(timeout=STOP_S_MAX)
            finally:
                self._process.kill()
                self._process = None

    def endpoints(self) -> dict[str, Any]:
        content: dict[str, Any] = json.loads(self.endpoints_file.read_text())
        return content

    def first_node(self) -> dict[str, Any]:
        node: dict[str, Any] = self.endpoints()["regions"][REGION]["nodes"][0]
        return node

    def server_pids(self) -> list[int]:
        """Waits until the first node's request servers are ready, and returns their process ids."""
        return trio.run(self._server_pids)

    async def _server_pids(self) -> list[int]:
        with trio.fail_after(START_S_MAX):
            async with KeyClient.from_endpoints(self.endpoints_file) as client:
                while True:
                    servers = (await client.at(self.first_node()["id"]).node_status()).request_servers
                    if all(server.state == "ready" for server in servers):
                        return [server.pid for server in servers if server.pid is not None]
                    await trio.sleep(0.05)


def prefer_softhsm(folder: Path) -> None:
    """Prepares a new directory of `keycluster dev` so that its HSM nodes get SoftHSM2 tokens, if that is installed."""
    if softhsm.library() is not None:
        settings = {"account": "111122223333", "regions": {}, "hsm": {"region": REGION, "token": "pkcs11", "nodes": []}}
        key = generate_access_key(real_environment().entropy)
        settings |= {"access_key_id": key.access_key_id, "secret_access_key": key.secret}
        folder.mkdir(mode=0o700, exist_ok=True)
        (folder / DEV_SETTINGS).write_text(json.dumps(settings))


@contextmanager
def region(
    folder: Path, *, nodes: int, hsms: int = 0, processes: int = 1, module: str = "keycluster", tls: bool = False
) -> Iterator[Region]:
    """Runs a region for the duration of the block."""
    running = Region(folder, nodes=nodes, hsms=hsms, processes=processes, module=module, tls=tls)
    try:
        running.start()
        yield running
    finally:
        running.stop()


def processor_seconds(pid: int) -> float:
    """Returns the CPU time of all threads of a process. The clock id is computed as in clock_getcpuclockid(3)."""
    return time.clock_gettime((~pid << 3) | 2)


def resident_mib(pid: int) -> float:
    """Returns a process's resident memory in MiB."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) / 1024
    raise RuntimeError(f"process {pid} has no VmRSS")
