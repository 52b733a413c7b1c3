"""The format of a stored region, and a runner for its nodes.

A stored region is one file, `NAME-RELEASE.tar.xz`:

    manifest.json          the expected contents: `Manifest`
    region.json            the endpoints file with the first access key
    region.ca.pem          the CA certificate with which clients verify the nodes
    NODE/node.toml         the node's configuration; its paths are relative, so it works wherever it is unpacked
    NODE/seal.key          unseals the node's data; or
    NODE/passphrase        unseals it, given on the node's standard input
    NODE/data/…            the node's data when it was stopped

From release 0.2.0 on it also has:

    features.json          further expected contents: `Features` in features.py
    trail/, head.json      the audit trail, and the output of `audit head`
    region.backup, shares/ a backup, and the shares of its recovery key
    hsm/NAME.toml, …       an HSM cluster with software tokens: members, the tenant's directory, a KMIP client's files

From release 0.3.0 on it also has:

    access.json            further expected contents: `Access` in access.py
    linked/                a linked region in the same layout, whose one node has several seals
    custody/               the HSM cluster's backup and shares, its officers' keys, and a crypto user's files

From release 0.4.0 on it also has `time`, the Unix time at which it was packed. Further files have one node, and those
parts of this layout that they need:

    setup-RELEASE          a node whose configuration, seal and recovery key come from `keycluster setup`
    timelines-RELEASE      a restored node, its continuous archive in archive/, and `Timelines` of timelines.py
    hsm-rotated-RELEASE    an HSM cluster after `hsm rotate`; custody/ has the backups and shares from before and after
    hsm-rotating-RELEASE   the same, killed when only its first member had a certificate from the new CA

From release 0.5.0 on there are also:

    standby-RELEASE        a voter and its standby, with an archive, a quorum and `Expected` of standby.py
    hsm-automatic-RELEASE  an HSM cluster and its automatic backups, in hsm-backups/

From release 0.6.0 on there are also:

    device-RELEASE          an HSM cluster with a device key, a node with a CBC seal, and their device: see device.py
    summaries-RELEASE       a trail with file and day summaries and a key inventory, and its bill in bill.json
    killed-lagging-RELEASE  three nodes that were killed under load, c1 first, and `Acknowledged` of crashes.py
    killed-dead-RELEASE     the same, without the directory of c1, which is still a member

From release 0.7.0 on there is also:

    accounts-RELEASE  named accounts in each state, a guardrail, and a trail with finished days: see accounts.py

From release 0.8.0 on there is also:

    theft-RELEASE  an unfinished theft, a binding, a revoked person, a trust anchor with a CRL, disabled material, a
                   rate limit and an export: see theft.py

Its keys, secrets and seals are test data and protect nothing else. Packing them has a second benefit: an access key in
a readable file looks like an AWS key that was committed by mistake.

The nodes' addresses are part of their stored state, so they can't be changed. They are loopback addresses that nothing
else uses. If they are in use, the region waits for them.
"""

import io
import lzma
import os
import signal
import socket
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, BinaryIO, Final

import msgspec
import pytest
import trio

from keycluster import Endpoints, KeyClient, errors
from keycluster.client.credentials import Credentials
from keycluster.client.endpoints import read_endpoints
from keycluster.node.hsm.config import load_hsm_config
from keycluster.node.kms.config import load_config
from tests.support import timing
from tests.support.paths import TESTS
from tests.support.processes import ServerProcess, start_node
from tests.support.waiting import wait_for


def recordings(kind: str) -> dict[str, Path]:
    """Returns the files `KIND-RELEASE.tar.xz` by name, oldest first. `kind` may have wildcards."""
    found = {path.name.removesuffix(".tar.xz"): path for path in sorted(TESTS.glob(f"stored/{kind}-[0-9]*.tar.xz"))}
    assert found, "recordings that are lost would be tests that are skipped"
    return found


def newest_in_ci(names: Iterable[str]) -> list[Any]:
    """Returns the recordings' names as test parameters, of which all but the last are nightly."""
    *older, newest = names
    return [*(pytest.param(name, marks=pytest.mark.nightly) for name in older), newest]


TURN_S_MAX: Final = 600
ARCHIVES: Final = recordings("*-node*")
MANIFEST: Final = "manifest.json"
ENDPOINTS: Final = "region.json"
CA_FILE: Final = "region.ca.pem"
CONFIG: Final = "node.toml"
PASSPHRASE: Final = "passphrase"
FEATURES: Final = "features.json"
TRAIL: Final = "trail"
HEAD: Final = "head.json"
BACKUP: Final = "region.backup"
BILL: Final = "bill.json"
SHARES: Final = "shares"
HSM: Final = "hsm"
OFFICER: Final = ("--tenant", "hsm/tenant", "--passphrase-file", "hsm/passphrase")
ACCESS: Final = "access.json"
LINKED: Final = "linked"
CUSTODY: Final = "custody"
OFFICERS: Final = ("alice", "bob", "carol")
"""Two of them are a quorum."""
CRYPTO_USER: Final = ("--credentials", "custody/ca.toml", "--password-file", "hsm/passphrase")
TIME: Final = "time"
NEW_SHARES: Final = "custody/new-shares"
NEW_BACKUP: Final = "custody/rotated.backup"
HSM_BACKUPS: Final = "hsm-backups"
LOG: Final = "node.log"
KEYCLUSTER: Final = ("-m", "keycluster")
START_S_MAX: Final = 60.0
STOP_S_MAX: Final = 40.0
COMMAND_S_MAX: Final = 60.0
HSM_BACKUP_S_MAX: Final = 120.0
PORTS_FREE_S_MAX: Final = 60.0


class Sealed(msgspec.Struct, frozen=True):
    """A ciphertext and its expected plaintext."""

    made: str  # The operation that produced it.
    sealed: bytes
    plaintext: bytes
    context: dict[str, str] = {}


class Rotation(msgspec.Struct, frozen=True):
    date: float
    type: str


class StoredKey(msgspec.Struct, frozen=True):
    """A KMS key as the release described it."""

    key_id: str
    account: str
    state: str
    description: str
    created: float
    deletion_date: float | None
    tags: dict[str, str]
    aliases: tuple[str, ...]
    policy: str
    rotation_period_days: int | None
    next_rotation: float | None
    rotations: tuple[Rotation, ...]
    ciphertexts: tuple[Sealed, ...]
    messages: tuple[Sealed, ...]  # Envelope encryption messages: the output of `encrypt_text`, or a file's bytes.


class StoredAccessKey(msgspec.Struct, frozen=True):
    access_key_id: str
    secret: str
    account: str
    operator: bool
    active: bool


class RememberedRequest(msgspec.Struct, frozen=True):
    """A write that a caller may retry. The retry returns the original response and changes nothing."""

    request_id: bytes
    operation: str
    arguments: dict[str, Any]
    error: str | None  # The error's name.
    key_id: str | None  # The key id in a CreateKey response.


class Manifest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The expected contents of a stored region."""

    keys: tuple[StoredKey, ...]
    access_keys: tuple[StoredAccessKey, ...]  # The first one is in the endpoints file.
    requests: tuple[RememberedRequest, ...]
    join_token: str
    members: dict[str, str]  # The state of each node, removed ones included.


def pack(folder: Path, names: Iterable[str], archive: Path) -> None:
    """Packs these files and directories. The same content gives the same archive. Raises FileExistsError."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w", format=tarfile.USTAR_FORMAT) as tar:
        for path in sorted({found for name in names for found in (folder / name, *(folder / name).rglob("*"))}):
            entry = tarfile.TarInfo(str(path.relative_to(folder)))
            if path.is_dir():
                entry.type, entry.mode = tarfile.DIRTYPE, 0o700
                tar.addfile(entry)
            else:
                content = path.read_bytes()
                entry.size, entry.mode = len(content), 0o600
                tar.addfile(entry, io.BytesIO(content))
    with archive.open("xb") as file:
        file.write(lzma.compress(packed.getvalue(), preset=9 | lzma.PRESET_EXTREME))


def unpack(archive: Path, folder: Path) -> StoredRegion:
    with tarfile.open(archive) as tar:
        tar.extractall(folder)
    return StoredRegion(folder)


def _binds(lock: socket.socket, address: str) -> bool:
    try:
        lock.bind(address)
    except OSError:
        return False
    return True


@contextmanager
def runnable(archive: Path, folder: Path) -> Iterator[StoredRegion]:
    """Unpacks a region whose nodes will be started, and kills them on exit.

    All copies of an archive have the same addresses and CA, so a client can't tell their nodes apart. So pytest's
    workers, also those of other checkouts, take turns by binding an abstract socket with the archive's name.
    """
    with socket.socket(socket.AF_UNIX) as lock:
        wait_for(lambda: _binds(lock, f"\0keycluster-test-{archive.name}"), seconds_max=TURN_S_MAX)
        region = unpack(archive, folder)
        region.set_clock(time.time())
        for config in folder.glob(f"**/{CONFIG}"):
            if "[timing]" not in (text := config.read_text()):  # `setup` writes the table.
                config.write_text(f"{text}\n{timing.table()}")
        try:
            yield region
        finally:
            region.end()


class StoredRegion:
    """Node directories under one parent directory, and the nodes' processes."""

    def __init__(self, folder: Path, python: Path | str = sys.executable) -> None:
        """`python` is the interpreter with the Keycluster version to run."""
        self.folder = folder
        self._python = python
        self._keycluster: tuple[str | Path, ...] = KEYCLUSTER
        self._processes: dict[str, ServerProcess] = {}
        self._hsms: dict[str, ServerProcess] = {}

    @property
    def names(self) -> list[str]:
        """The nodes' names, sorted."""
        return sorted(config.parent.name for config in self.folder.glob(f"*/{CONFIG}"))

    @property
    def hsm_configs(self) -> list[Path]:
        return sorted((self.folder / HSM).glob("*.toml"))

    @property
    def manifest(self) -> Manifest:
        return msgspec.json.decode((self.folder / MANIFEST).read_bytes(), type=Manifest)

    @property
    def packed_at(self) -> float:
        return float((self.folder / TIME).read_text())

    def set_clock(self, now: float) -> None:
        """Sets the Unix time for `keycluster` processes that start later. Their TLS accepts expired certificates."""
        self._keycluster = (TESTS / "stored/later.py", str((now - time.time()) / 86_400))

    def _command(self, words: tuple[str | Path, ...]) -> tuple[str | Path, ...]:
        return (self._python, *self._keycluster, *words[2:]) if words[:2] == KEYCLUSTER else (self._python, *words)

    def aws_endpoint(self, name: str) -> str:
        return f"http://{load_config(self.config(name)).aws.advertised}"

    def config(self, name: str) -> Path:
        return self.folder / name / CONFIG

    def shares(self, directory: str = SHARES) -> list[str]:
        """Returns the options that give a command enough shares of a recovery key."""
        return [f"--shares-file={file}" for file in sorted((self.folder / directory).iterdir())[:2]]

    def endpoints(self, at: str | None = None, access_key: StoredAccessKey | None = None) -> Endpoints:
        """Returns endpoints for the whole region or one node, by default with the first access key."""
        found = read_endpoints(self.folder / ENDPOINTS)
        credentials = found.credentials
        if access_key is not None:
            credentials = Credentials(access_key.access_key_id, access_key.secret)
        nodes = tuple(node for node in found.nodes if at in (None, node.node))
        return replace(found, nodes=nodes, credentials=credentials, ca_file=str(self.folder / CA_FILE))

    def run(self, *words: str | Path, for_node: str | None = None, may_fail: bool = False) -> str:
        """Runs Python to completion, usually with `-m keycluster …`, and returns its output."""
        with self._given_to(for_node) as given:
            done = subprocess.run(
                self._command(words),
                stdin=given,
                capture_output=True,
                text=True,
                timeout=COMMAND_S_MAX,
                check=False,
                cwd=self.folder,
            )
        assert may_fail or done.returncode == 0, done.stderr or done.stdout
        return done.stdout

    def operate(self, *words: str | Path) -> str:
        """Runs a `keycluster` command with the endpoints file."""
        return self.run(*KEYCLUSTER, *words, "--endpoints", ENDPOINTS)

    def run_approved(self, *words: str | Path) -> str:
        """Runs an officer's `hsm` command, and approves its request as a quorum of the officers."""
        return self._run_approved("hsm", ("hsm", *words, *OFFICER))

    def run_approved_in_region(self, *words: str | Path) -> str:
        """Runs an operator's command, and approves its one request as a quorum of the region's officers."""
        return self._run_approved("region", (*words, "--endpoints", ENDPOINTS))

    def _run_approved(self, noun: str, words: tuple[str | Path, ...]) -> str:
        with ThreadPoolExecutor(1) as pool:
            command = pool.submit(self.run, *KEYCLUSTER, *words, "--approvals", CUSTODY)
            while not (requests := list((self.folder / CUSTODY).glob("*.request"))):
                assert not command.done(), f"it asked for no approval: {command.result()}"
                time.sleep(0.05)
            for name in OFFICERS[:2]:
                key = ("--key-file", f"{CUSTODY}/{name}.key", "--passphrase-file", "hsm/passphrase")
                self.run(*KEYCLUSTER, noun, "quorum", "approve", *requests, *key, "--yes")
            return command.result()

    def start(self, *names: str, program: tuple[str | Path, ...] = KEYCLUSTER) -> None:
        """Starts these nodes, or all. Returns before they serve."""
        for name in names or self.names:
            self._wait_for_ports(name)
            with self._given_to(name) as given:
                self._processes[name] = start_node(
                    self.config(name),
                    log=self.folder / name / LOG,
                    program=self._command(program),
                    stdin=given,
                    cwd=self.folder,
                )

    def start_hsm(self, config: Path) -> None:
        """Returns once the HSM node listens."""
        listen = load_hsm_config(config).link.listen
        _wait_for_port(listen, config.stem)
        log, program = config.with_suffix(".log"), self._command(KEYCLUSTER)
        process = self._hsms[config.stem] = start_node(config, is_hsm=True, log=log, program=program, cwd=self.folder)
        process.wait_until(lambda: _is_listening(listen))

    def wait_for_hsm_backups(self) -> None:
        status = (*KEYCLUSTER, "hsm", "backup", "status", *OFFICER)
        wait_for(lambda: "every key is in a backup" in self.run(*status, may_fail=True), seconds_max=HSM_BACKUP_S_MAX)

    def restore_hsm(self, backup: str, shares: str) -> None:
        """Restores the HSM cluster on a new member and starts it. Deletes the crypto user's outdated credentials."""
        lost = self.hsm_configs[0]
        config = lost.with_stem("hsm-c")
        config.write_text(lost.read_text().replace(lost.stem, config.stem))
        self.run(*KEYCLUSTER, "hsm", "restore", backup, "--config", config, *self.shares(shares), *OFFICER)
        self.start_hsm(config)
        (self.folder / CUSTODY / "ca.toml").unlink()

    async def serve(self) -> None:
        """Returns once all started nodes serve in their configured roles."""
        deadline = time.monotonic() + START_S_MAX
        for name, process in self._processes.items():
            role = load_config(self.config(name)).role
            while not await self._serves(name, role):
                if process.poll() is not None:
                    raise AssertionError(f"{name} ended:\n{self.says()}")
                if time.monotonic() > deadline:
                    raise AssertionError(f"{name} doesn't serve:\n{self.says()}")
                await trio.sleep(0.05)

    async def _serves(self, name: str, role: str) -> bool:
        try:
            async with KeyClient(self.endpoints(name), timeout=1) as client:
                status = await client.node_status()
                return status.serving and status.role == role
        except errors.KeyClientError:
            return False

    def stop(self) -> None:
        """Sends SIGTERM to each node in turn."""
        for process in (*self._processes.values(), *self._hsms.values()):
            process.send_signal(signal.SIGTERM)
            assert process.wait(timeout=STOP_S_MAX) == 0, self.says()
        self._processes.clear()
        self._hsms.clear()

    def end(self, *names: str) -> None:
        """Kills these nodes' processes, by default all of them."""
        for name in names or (*self._processes, *self._hsms):
            process = self._processes.pop(name, None) or self._hsms.pop(name)
            process.end()

    def says(self) -> str:
        """Returns the end of each node's log, for assertion messages."""
        logs = sorted(self.folder.glob("*/*.log"))
        return "\n".join(f"--- {log.relative_to(self.folder)}\n{log.read_text()[-3000:]}" for log in logs)

    def _given_to(self, node: str | None) -> BinaryIO:
        """The standard input of a node's process."""
        passphrase = self.folder / (node or "") / PASSPHRASE
        return (passphrase if passphrase.exists() else Path(os.devnull)).open("rb")

    def _wait_for_ports(self, name: str) -> None:
        config = load_config(self.config(name))
        for listener in (config.peer, config.native, config.aws):
            _wait_for_port(listener.listen, name)


def _wait_for_port(address: str, name: str) -> None:
    deadline = time.monotonic() + PORTS_FREE_S_MAX
    while not _is_free(address):
        if time.monotonic() > deadline:
            raise AssertionError(
                f"{address} is taken, and {name} can't move: end what listens there. "
                "It may be the same test in another checkout."
            )
        time.sleep(0.2)


def _is_listening(address: str) -> bool:
    host, _, port = address.rpartition(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


def _is_free(address: str) -> bool:
    host, _, port = address.rpartition(":")
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, int(port)))
        except OSError:
            return False
    return True
