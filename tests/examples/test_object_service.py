"""The example service runs as its page prints it, and protects its tenants' objects from each other and from itself."""

import http.client
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

from tests.support.examples.pages import ROOT, beside_region
from tests.support.examples.warm_shell import warm_shell
from tests.support.policy_region import allow, policy
from tests.support.region.callers import Credentials
from tests.support.region.dev_region import DevRegion, dev_region, rounds

pytestmark = pytest.mark.nightly

EXAMPLE = ROOT / "examples/object_service"
PRINCIPAL = "objects.amazonaws.com"
ACCOUNTS = {"alice": "123456789012", "bob": "210987654321"}
SECONDS_MAX = 60
CONNECTIONS_MAX = 200  # As in web.py.
TEXT = b"an object" * 50_000  # Several frames.
Answer = tuple[int, str | bytes]


@contextmanager
def running(command: list[str], folder: Path) -> Iterator[tuple[str, int]]:
    """Runs the service in the directory, and yields its address and process id."""
    with (folder / "log").open("a") as log:
        process = subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, stderr=log, text=True)
    try:
        assert process.stdout is not None
        line = process.stdout.readline()
        assert line.startswith("serves at http://"), (folder / "log").read_text()
        yield line.rpartition("/")[2].strip(), process.pid
        process.send_signal(signal.SIGINT)
        assert process.wait(timeout=SECONDS_MAX) == 0, (folder / "log").read_text()
    finally:
        process.kill()
        process.wait()


class Service:
    """The service's HTTP API, its private directory, and the tenants' own commands."""

    def __init__(self, region: DevRegion, folder: Path, address: str, pid: int) -> None:
        self.region = region
        self.folder = folder
        self.address = address
        self.pid = pid

    def ask(self, tenant: str, method: str, target: str, body: object = None, **headers: str) -> Answer:
        """Returns the response's status and body, which is a string for a message and bytes for an object."""
        connection = http.client.HTTPConnection(self.address, timeout=SECONDS_MAX)
        try:
            named = {name.replace("_", "-"): value for name, value in headers.items()}
            connection.request(method, target, body, {"Authorization": f"Bearer {token_of(tenant)}", **named})
            response = connection.getresponse()
            content = response.read()
            return response.status, content.decode() if "text" in (response.headers["content-type"]) else content
        finally:
            connection.close()

    def put(self, tenant: str, target: str, body: object = TEXT, key: str | None = None) -> Answer:
        return self.ask(tenant, "PUT", target, body, **({} if key is None else {"Encryption_Key": key}))

    def get(self, tenant: str, target: str) -> Answer:
        return self.ask(tenant, "GET", target)

    def stored(self, tenant: str, target: str) -> Path:
        return self.folder / "objects" / ACCOUNTS[tenant] / sha256(target.encode()).hexdigest()

    def boto3(self, tenant: str, service: str = "kms") -> Any:
        """Returns a boto3 client for the tenant's root user."""
        content = json.loads((self.folder / f"{tenant}.json").read_text())
        node = self.region.nodes()[-1].aws
        ca_file = self.region.read()["ca_file"]
        return Credentials(node, ca_file, content["access_key_id"], content["secret_access_key"]).boto3(service)

    def new_key(self, tenant: str) -> str:
        """Creates a tenant's key whose policy allows the service to use it, and returns its ARN."""
        statements = allow("kms:*", f"arn:aws:iam::{ACCOUNTS[tenant]}:root"), allow("kms:*", {"Service": PRINCIPAL})
        arn: str = self.boto3(tenant).create_key(Policy=policy(*statements))["KeyMetadata"]["Arn"]
        return arn


def token_of(tenant: str) -> str:
    return f"the token of {tenant}"


def command(region: DevRegion, endpoints: Path, *arguments: str) -> str:
    """Runs a `keycluster` command that must succeed, and returns its output."""
    done = region.command(*arguments, "--endpoints", str(endpoints))
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevRegion]:
    with dev_region(tmp_path_factory.mktemp("region") / "region") as started:
        yield started


@pytest.fixture(scope="module")
def service(region: DevRegion, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    """The service, with two tenants that have given it access."""
    folder = tmp_path_factory.mktemp("service")
    (folder / "alice.json").symlink_to(region.endpoints_file)
    operator, own = folder / "alice.json", folder / "objects.json"
    command(region, operator, "access-key", "create", "--account", ACCOUNTS["bob"], "--save", str(folder / "bob.json"))
    command(region, operator, "service", "create", "objects", "--save", str(own))
    command(region, own, "key", "create", "--alias", "alias/objects")
    for tenant in ACCOUNTS:
        command(region, folder / f"{tenant}.json", "service", "allow", "objects")
    lines = [f"{sha256(token_of(tenant).encode()).hexdigest()} {account}\n" for tenant, account in ACCOUNTS.items()]
    (folder / "tenants").write_text("".join(lines))
    program = [sys.executable, str(EXAMPLE / "service.py"), "--port", "0"]
    with running([*program, "--endpoints", "objects.json", "--tenants", "tenants", "--folder", "objects"], folder) as (
        address,
        pid,
    ):
        yield Service(region, folder, address, pid)


@pytest.fixture
def first_steps(tmp_path: Path) -> Iterator[Path]:
    with dev_region(tmp_path / "region", "--nodes", "1") as started:
        yield beside_region(started.endpoints_file, tmp_path)


def test_page_runs_as_printed(first_steps: Path) -> None:
    """Runs all of the page's commands in order, changing only the port."""
    folder = first_steps
    (folder / "examples").symlink_to(ROOT / "examples")
    shutil.copy(ROOT / "README.md", folder)
    _, prepare, serve, use = re.findall(r"```sh\n(.*?)```", (EXAMPLE / "README.md").read_text(), re.DOTALL)
    with warm_shell() as path:

        def run(commands: str) -> str:
            done = subprocess.run(
                ["bash", "-euo", "pipefail", "-c", f"export KEYCLUSTER_ENDPOINTS=my-region/endpoints.json\n{commands}"],
                cwd=folder,
                env={**os.environ, "PATH": path},
                capture_output=True,
                text=True,
                timeout=SECONDS_MAX,
                check=False,
            )
            assert done.returncode == 0, done.stderr
            return done.stdout

        run(prepare)
        with running([sys.executable, *serve.split()[1:], "--port", "0"], folder) as (address, _):
            printed = run(use.replace("localhost:8700", address)).splitlines()
    arn = r"arn:aws:kms:us-east-1:123456789012:key/\S+"
    expected = [arn, r"\S+", arn, ".* is disabled.*", "DisabledException: .*", ".*", "account .* let this service in"]
    assert len(printed) == len(expected)
    assert all(re.fullmatch(pattern, line) for pattern, line in zip(expected, printed, strict=True)), printed


def test_three_kinds_of_keys_for_two_tenants(service: Service) -> None:
    """Each tenant gets its own object back, under any kind of key. The service's key is never revealed."""
    for kind in ("managed", "own", "service"):
        for tenant, account in ACCOUNTS.items():
            key = {"managed": None, "own": service.new_key(tenant), "service": "service"}[kind]
            status, made = service.put(tenant, f"/photos/{kind}", TEXT + tenant.encode(), key)
            assert status == 201
            assert (account in str(made)) == (kind != "service")
            assert TEXT[:100] not in service.stored(tenant, f"/photos/{kind}").read_bytes()
        for tenant in ACCOUNTS:
            assert service.get(tenant, f"/photos/{kind}") == (200, TEXT + tenant.encode())


def test_another_tenants_object_and_key_are_out_of_reach(service: Service) -> None:
    """Naming the object, moving its file and naming the other tenant's key all fail."""
    key = service.new_key("alice")
    for name, kind in (("managed", None), ("own", key), ("service", "service")):
        target = f"/secret/{name}"
        assert service.put("alice", target, TEXT, kind)[0] == 201
        assert service.get("bob", target) == (404, "no such object\n")
        moved = service.stored("bob", target)
        moved.parent.mkdir(exist_ok=True)
        shutil.copy(service.stored("alice", target), moved)
        assert service.get("bob", target) == (500, "InternalError\n")
    status, told = service.put("bob", "/secret/mine", TEXT, key)
    assert (status, str(told).partition(":")[0]) == (403, "AccessDeniedException")


@pytest.mark.timeout(1200)
def test_a_disabled_key_reads_nothing_from_that_moment(service: Service) -> None:
    """Reads fail once DisableKey returns, and all succeed again after the key is enabled."""
    key, kms = service.new_key("alice"), service.boto3("alice")
    assert service.put("alice", "/photos/1", TEXT, key)[0] == 201
    for _ in range(rounds(1000, 20)):
        kms.disable_key(KeyId=key)
        status, told = service.get("alice", "/photos/1")
        assert (status, str(told).partition(":")[0]) == (400, "DisabledException")
        kms.enable_key(KeyId=key)
        assert service.get("alice", "/photos/1") == (200, TEXT)


@pytest.mark.timeout(1200)
def test_a_service_that_was_thrown_out_reads_nothing(service: Service) -> None:
    """Reads fail immediately, and the other tenant is unaffected. They succeed again once access is restored."""
    iam = service.boto3("bob", "iam")
    for tenant in ACCOUNTS:
        assert service.put(tenant, "/docs/1")[0] == 201
    for _ in range(rounds(1000, 5)):
        iam.delete_service_linked_role(RoleName="AWSServiceRoleForObjects")
        assert service.get("bob", "/docs/1") == (403, f"account {ACCOUNTS['bob']} hasn't let this service in\n")
        assert service.put("bob", "/docs/2")[0] == 403
        assert service.get("alice", "/docs/1") == (200, TEXT)
        iam.create_service_linked_role(AWSServiceName=PRINCIPAL)
        assert service.get("bob", "/docs/1") == (200, TEXT)


def test_refusals_tell_what_is_wrong(service: Service) -> None:
    """Each error is one line, and nothing is stored."""
    refused = {
        401: service.ask("alice", "GET", "/photos/1", Authorization="Bearer x"),
        400: service.put("alice", "/photos"),
        404: service.get("alice", "/photos/nothing"),
        405: service.ask("alice", "DELETE", "/photos/1"),
        431: service.get("alice", "/photos/" + "x" * 100_000),
    }
    assert {status: answer[0] for status, answer in refused.items()} == {status: status for status in refused}
    assert all(str(answer[1]).count("\n") == 1 for answer in refused.values())
    assert service.ask("alice", "HEAD", "/photos/1")[0] == 405
    status, told = service.put("alice", "/photos/none", TEXT, "alias/no-such-key")
    assert (status, str(told).partition(":")[0]) == (400, "NotFoundException")
    assert not service.stored("alice", "/photos/none").exists()


def test_a_damaged_object_never_ends_well(service: Service) -> None:
    """The authenticated data before the damage has already been sent, so the response is aborted."""
    assert service.put("alice", "/photos/damaged", TEXT * 5, "service")[0] == 201
    stored = service.stored("alice", "/photos/damaged")
    content = bytearray(stored.read_bytes())
    content[-1] ^= 1
    stored.write_bytes(content)
    with pytest.raises(http.client.IncompleteRead):
        service.get("alice", "/photos/damaged")


def test_an_upload_that_breaks_off_leaves_nothing(service: Service) -> None:
    """It leaves no new object, changed object or stray file. Uploads of unknown length work."""
    assert service.put("alice", "/photos/2", b"old", "service")[0] == 201
    head = (
        f"PUT /photos/2 HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {token_of('alice')}\r\nEncryption-Key: service\r\n"
    )
    host, port = service.address.split(":")
    for length in ("Content-Length: 1000000\r\n\r\n", "Transfer-Encoding: chunked\r\n\r\n186a0\r\n"):
        with socket.create_connection((host, int(port)), timeout=SECONDS_MAX) as connection:
            connection.sendall(f"{head}Encryption-Key: service\r\n{length}".encode() + bytes(100_000))
            connection.shutdown(socket.SHUT_WR)
            while connection.recv(65_536):
                pass
    assert service.get("alice", "/photos/2") == (200, b"old")
    assert [path.suffix for path in service.stored("alice", "").parent.iterdir() if path.suffix] == []
    assert service.put("alice", "/photos/2", iter([b"n", b"ew"]), "service")[0] == 201
    assert service.get("alice", "/photos/2") == (200, b"new")


def test_connections_are_limited(service: Service) -> None:
    """An excess connection is closed immediately. New ones are accepted after others close."""
    host, port = service.address.split(":")
    with ExitStack() as stack:
        for _ in range(CONNECTIONS_MAX):
            connection = stack.enter_context(socket.create_connection((host, int(port)), timeout=SECONDS_MAX))
            connection.sendall(b"GET")
        with socket.create_connection((host, int(port)), timeout=SECONDS_MAX) as late:
            assert late.recv(1) == b""
    while True:
        try:
            assert service.ask("alice", "GET", "/photos/nothing")[0] == 404
        except ConnectionError, http.client.RemoteDisconnected:
            continue  # The service hasn't noticed all the closed connections yet.
        break


def test_memory_stays_flat(service: Service) -> None:
    """An object of 100 MB is streamed in both directions."""

    def peak_bytes() -> int:
        status = Path(f"/proc/{service.pid}/status").read_text()
        return int(re.findall(r"VmHWM:\s+(\d+) kB", status)[0]) * 1024

    portion, before = os.urandom(1_000_000), peak_bytes()
    assert service.put("alice", "/photos/large", (portion for _ in range(100)), "service")[0] == 201
    assert service.get("alice", "/photos/large") == (200, portion * 100)
    assert peak_bytes() < before + 30_000_000
