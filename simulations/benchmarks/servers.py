"""Starts the HTTP servers that a benchmark compares, and measures one round of load on one of them."""

import socket
import ssl
import statistics
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode

import msgspec

from keycluster.client.credentials import Credentials
from keycluster.node.common.system.resources import usable_cores
from keycluster.simulations.benchmarks.http_load import HttpLoad, call, client_tls, send_for
from keycluster.simulations.benchmarks.light import connect
from keycluster.simulations.benchmarks.processes import HOST, REGION, START_S_MAX, Region, processor_seconds, region
from keycluster.simulations.benchmarks.ready_made import aws_request
from keycluster.simulations.workload.aws_http import encode_request, signed_headers

CONNECTIONS: Final = 16
PROCESSES_MAX: Final = 4
_API_VERSIONS: Final = {"iam": "2010-05-08", "sts": "2011-06-15"}


class ServerFailed(Exception):
    """A server didn't start or respond. The message names it."""


@dataclass(frozen=True, slots=True)
class Round:
    """One server's results in one round."""

    per_s: float
    processor_us: float
    """The CPU time per request, over all of the server's processes and threads."""
    load_us: float
    """The CPU time per request of the load generator, which shares the machine."""

    @staticmethod
    def median(rounds: Sequence[Round]) -> Round:
        return Round(*map(statistics.median, zip(*map(astuple, rounds), strict=True)))


@dataclass(frozen=True, slots=True)
class Server:
    """A running HTTP server."""

    name: str
    pids: Sequence[int]
    address: str
    tls: ssl.SSLContext | None

    def send(self, request: bytes) -> bytes:
        """Sends one request and returns the body of its response. Raises `ServerFailed`."""
        with self.named_in_errors():
            return call(self.address, request, self.tls)

    def call(self, request: bytes) -> Any:
        """Like `send`, for a response in JSON."""
        with self.named_in_errors():
            return msgspec.json.decode(self.send(request) or b"{}")

    def measure(self, load: HttpLoad, seconds: float) -> Round:
        """Runs one round of the load. Raises `ServerFailed`."""
        used, own, began = self._processor_seconds(), time.process_time(), time.perf_counter()
        with self.named_in_errors():
            responses = send_for(load, seconds)
        return Round(
            responses / (time.perf_counter() - began),
            (self._processor_seconds() - used) / responses * 1e6,
            (time.process_time() - own) / responses * 1e6,
        )

    def _processor_seconds(self) -> float:
        return sum(map(processor_seconds, self.pids))

    @contextmanager
    def named_in_errors(self) -> Iterator[None]:
        """Turns the failure of a request in the block into `ServerFailed`."""
        try:
            yield
        except (OSError, ValueError) as error:
            raise ServerFailed(f"a request to {self.name} failed: {str(error)[:200]!r}") from None


@dataclass(frozen=True, slots=True)
class KmsServer(Server):
    """A server of the AWS KMS API."""

    credentials: Credentials

    def request(self, operation: str, **members: object) -> bytes:
        """Returns a signed request, which is valid for five minutes."""
        return aws_request(self.address, operation, msgspec.json.encode(members), self.credentials)

    def query(self, service: str, action: str, **parameters: str) -> bytes:
        """Like `request`, for `iam` or `sts`."""
        body = urlencode({"Action": action, "Version": _API_VERSIONS[service], **parameters}).encode()
        scope = {"service": service, "region": REGION, "host": self.address, "target": ""}
        return encode_request(signed_headers(self.credentials, body=body, wall_ns=time.time_ns(), **scope), body)

    def create_key(self, **members: object) -> str:
        return str(self.call(self.request("CreateKey", **members))["KeyMetadata"]["KeyId"])


def default_processes() -> int:
    """The number of request servers for a benchmarked node: one per core, up to four."""
    return min(usable_cores(), PROCESSES_MAX)


@contextmanager
def keycluster_node(name: str, folder: Path, *, processes: int, tls: bool = False) -> Iterator[KmsServer]:
    """Runs a region of one node."""
    with region(folder, nodes=1, processes=processes, tls=tls) as ours:
        yield kms_server(name, ours)


def kms_server(name: str, running: Region) -> KmsServer:
    """Returns the AWS API of a region's first node."""
    endpoints, (scheme, _, address) = running.endpoints(), running.first_node()["aws"].partition("://")
    credentials = Credentials(endpoints["access_key_id"], endpoints["secret_access_key"])
    return KmsServer(name, running.server_pids(), address, client_tls() if scheme == "https" else None, credentials)


def free_port() -> int:
    with socket.create_server((HOST, 0)) as probe:
        return int(probe.getsockname()[1])


@contextmanager
def listening(name: str, command: Sequence[str], variables: Mapping[str, str], address: str) -> Iterator[int]:
    """Runs a program, and yields its process id once it listens on `address`. Raises `ServerFailed`."""
    process = subprocess.Popen(  # noqa: S603  # Runs our own command.
        command, env=variables, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )
    try:
        deadline = time.monotonic() + START_S_MAX
        while not _listens(address):
            if process.poll() is not None or time.monotonic() > deadline:
                raise ServerFailed(f"{name} doesn't start")
            time.sleep(0.05)
        yield process.pid
    finally:
        process.kill()
        process.wait()


def _listens(address: str) -> bool:
    with suppress(OSError), connect(address, tls=False):
        return True
    return False
