"""`keycluster bench --emulators`: compares Encrypt on the AWS API with the installed KMS emulators.

The servers take turns getting the same signed request from the same lightweight client. Only Keycluster checks the
signature and syncs an audit record before it responds. It is measured with one process per core, up to four, and with a
single process.
"""

import os
import selectors
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Final, cast

import msgspec

from keycluster.client.endpoints import Credentials
from keycluster.node.system.resources import usable_cores
from keycluster.simulations.benchmarks.light import READ_BYTES, connect, count_http_responses
from keycluster.simulations.benchmarks.processes import HOST, REGION, START_S_MAX, processor_seconds, region
from keycluster.simulations.benchmarks.ready_made import aws_request, aws_unit

CONNECTIONS: Final = 16
PROCESSES_MAX: Final = 4
ANSWER_S_MAX: Final = 30.0
ONE_PROCESS: Final = "Keycluster, one process"
ANYBODY: Final = Credentials("AKIAIOSFODNN7EXAMPLE", "emulators check no signature")


class ServerFailed(Exception):
    """A server didn't start or respond. The message names it."""


@dataclass(frozen=True, slots=True)
class Emulator:
    name: str
    install: str
    """The command that installs the emulator."""
    find: Callable[[], Sequence[str] | None]
    """Returns the emulator's command, or None if it isn't installed. `{port}` and `{folder}` are substituted here and
    in `variables`."""
    variables: Mapping[str, str]


def _moto() -> Sequence[str] | None:
    is_there = all(find_spec(package) for package in ("moto", "flask", "flask_cors"))
    return [sys.executable, "-m", "moto.server", "-H", HOST, "-p", "{port}"] if is_there else None


def _program(name: str, *arguments: str) -> Sequence[str] | None:
    found = shutil.which(name)
    return None if found is None else [found, *arguments]


EMULATORS: Final = (
    Emulator("moto", "pip install 'moto[server]'", _moto, {}),
    Emulator(
        "local-kms",
        "go install github.com/nsmithuk/local-kms@latest",
        partial(_program, "local-kms"),
        {"PORT": "{port}", "KMS_REGION": REGION, "KMS_DATA_PATH": "{folder}"},
    ),
    Emulator(
        "fakecloud",
        "cargo install fakecloud@0.8.1 --locked",
        partial(_program, "fakecloud", "--addr", f"{HOST}:{{port}}", "--region", REGION, "--log-level", "error"),
        {},
    ),
)


@dataclass(frozen=True, slots=True)
class Measurement:
    """One server's results, as medians over all rounds."""

    server: str
    per_s: float
    processor_us: float
    """The CPU time per request, over all of the server's processes and threads."""
    load_us: float
    """The CPU time per request of the client, which shares the machine."""
    ratio: float
    """Keycluster's rate divided by this server's in the same round."""


@dataclass(frozen=True, slots=True)
class _Server:
    name: str
    pids: Sequence[int]
    address: str
    credentials: Credentials


def measure_emulators(
    *, seconds: float, rounds: int, tell: Callable[[str], None], emulators: Sequence[Emulator] | None = None
) -> list[Measurement]:
    """Returns a measurement for each server, starting with Keycluster. Raises `ServerFailed`."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="keycluster-bench-")))
        processes = min(usable_cores(), PROCESSES_MAX)
        servers = [stack.enter_context(_keycluster("Keycluster", folder / "region", processes))]
        if processes > 1:
            servers.append(stack.enter_context(_keycluster(ONE_PROCESS, folder / "alone", 1)))
        for emulator in EMULATORS if emulators is None else emulators:
            command = emulator.find()
            if command is None:
                tell(f"{emulator.name} isn't installed: {emulator.install}")
            else:
                servers.append(stack.enter_context(_running(emulator, command, folder / emulator.name)))
        keys = [_new_key(server) for server in servers]
        taken = []
        for number in range(1, rounds + 1):
            tell(f"round {number} of {rounds}")
            taken.append([_load(server, key, seconds) for server, key in zip(servers, keys, strict=True)])
    return [
        Measurement(
            server.name,
            statistics.median(one[place][0] for one in taken),
            statistics.median(one[place][1] for one in taken),
            statistics.median(one[place][2] for one in taken),
            statistics.median(one[0][0] / one[place][0] for one in taken),
        )
        for place, server in enumerate(servers)
    ]


@contextmanager
def _keycluster(name: str, folder: Path, processes: int) -> Iterator[_Server]:
    with region(folder, nodes=1, processes=processes) as ours:
        endpoints = ours.endpoints()
        credentials = Credentials(endpoints["access_key_id"], endpoints["secret_access_key"])
        yield _Server(name, ours.server_pids(), ours.first_node()["aws"].removeprefix("http://"), credentials)


@contextmanager
def _running(emulator: Emulator, command: Sequence[str], folder: Path) -> Iterator[_Server]:
    with socket.create_server((HOST, 0)) as probe:
        port = probe.getsockname()[1]

    def filled(text: str) -> str:
        return text.replace("{port}", str(port)).replace("{folder}", str(folder))

    variables = {name: filled(value) for name, value in emulator.variables.items()}
    process = subprocess.Popen(  # noqa: S603  # Runs our own command.
        list(map(filled, command)),
        env=os.environ | variables,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    try:
        deadline = time.monotonic() + START_S_MAX
        while not _listens(f"{HOST}:{port}"):
            if process.poll() is not None or time.monotonic() > deadline:
                raise ServerFailed(f"{emulator.name} doesn't start")
            time.sleep(0.05)
        yield _Server(emulator.name, [process.pid], f"{HOST}:{port}", ANYBODY)
    finally:
        process.kill()
        process.wait()


def _listens(address: str) -> bool:
    with suppress(OSError), connect(address, tls=False):
        return True
    return False


@contextmanager
def _answering(server: _Server) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError, KeyError) as error:
        raise ServerFailed(f"{server.name} doesn't answer as KMS does: {str(error)[:200]!r}") from None


def _new_key(server: _Server) -> str:
    with _answering(server), connect(server.address, tls=False) as connection:
        connection.settimeout(ANSWER_S_MAX)
        connection.sendall(aws_request(server.address, "CreateKey", b"{}", server.credentials))
        answer = bytearray()
        while not count_http_responses(answer.copy()):
            answer += _receive(connection)
        return str(msgspec.json.decode(answer.partition(b"\r\n\r\n")[2])["KeyMetadata"]["KeyId"])


def _receive(connection: socket.socket) -> bytes:
    content = connection.recv(READ_BYTES)
    if not content:
        raise ConnectionError("the connection was closed")
    return content


def _load(server: _Server, key_id: str, seconds: float) -> tuple[float, float, float]:
    """Returns the requests per second, and the CPU microseconds per request of the server and of this process."""
    request = aws_unit(server.address, key_id, server.credentials.access_key_id, server.credentials.secret_access_key)
    used, own, began = sum(map(processor_seconds, server.pids)), time.process_time(), time.perf_counter()
    with _answering(server):
        answered = _ask_until(server.address, request, began + seconds)
    rate, used = answered / (time.perf_counter() - began), sum(map(processor_seconds, server.pids)) - used
    return rate, used / answered * 1e6, (time.process_time() - own) / answered * 1e6


def _ask_until(address: str, request: bytes, end: float) -> int:
    """Sends requests until `end`, waits for the outstanding responses, and returns their total. moto closes its
    connection after each response."""
    answered = 0
    with selectors.DefaultSelector() as selector:

        def ask_anew() -> None:
            connection = connect(address, tls=False)
            selector.register(connection, selectors.EVENT_READ, bytearray())
            connection.sendall(request)

        for _ in range(CONNECTIONS):
            ask_anew()
        while selector.get_map():
            ready = selector.select(ANSWER_S_MAX)
            if not ready:
                raise TimeoutError(f"no answer in {ANSWER_S_MAX:.0f} s")
            for key, _ in ready:
                connection, answer = cast(socket.socket, key.fileobj), key.data
                answer += _receive(connection)
                closes, goes_on = b"\r\nConnection: close" in answer, time.perf_counter() < end
                if not count_http_responses(answer):
                    continue
                answered += 1
                if goes_on and not closes:
                    connection.sendall(request)
                    continue
                selector.unregister(connection)
                connection.close()
                if goes_on:
                    ask_anew()
    return answered
