"""Installs a region on one machine as an operator would, with each step as a separate process."""

import base64
import json
import os
import shutil
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from keycluster import KeyClient
from tests.support.region.machines import WAIT_S_MAX, Machines

UNIT = Path(__file__).parents[2] / "deploy" / "keycluster.service"
PASSPHRASE = b"correct horse battery staple\n"


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    """An empty directory for the machines."""
    made = Machines(tmp_path)
    yield made
    made.end()


@pytest.mark.nightly
async def test_a_region_is_installed_grown_and_shrunk(machines: Machines) -> None:
    """Runs init, node, token, join, status and remove on three machines, one sealed by a piped passphrase."""
    for name, az, seal in (("a1", "room-a", "key-file"), ("b1", "room-b", "passphrase"), ("c1", "room-c", "key-file")):
        machines.configure(name, az=az, seal=seal)
    assert "is created" in machines.init("a1")
    assert machines.endpoints.stat().st_mode & 0o777 == 0o600
    machines.start("a1")
    machines.until_serves("a1", "voter")
    key = machines.run("key", "create")
    sealed = machines.run("data", "encrypt", "--key", key, given=b"made with one node")
    # The token in the first line of standard input, the passphrase in the second.
    token = machines.run("node", "create-token", "--az", "room-b")
    assert "b1 is admitted" in machines.run(
        "node", "join", *machines.config("b1"), given=token.encode() + b"\n" + PASSPHRASE
    )
    machines.start("b1", given=PASSPHRASE)
    token_file = machines.folder / "c.token"
    token_file.write_text(machines.run("node", "create-token", "--az", "room-c"))
    machines.run("node", "join", *machines.config("c1"), "--token-file", str(token_file))
    machines.start("c1")
    for name in ("b1", "c1"):
        machines.until_serves(name, "voter")
    again = machines.run("node", "join", *machines.config("c1"), "--token-file", str(token_file), status=1)
    assert "in use" in again
    async with KeyClient.from_endpoints(machines.endpoints) as client:  # The file still names a1 alone.
        with trio.fail_after(WAIT_S_MAX):
            while len(client.statistics()) < 3:
                await trio.sleep(0.05)
        assert machines.run("endpoints", "update").endswith("on-prem-1 has a1, b1, c1")
        assert machines.stop("a1") == 0
        assert (await client.decrypt(ciphertext_blob=base64.b64decode(sealed))).plaintext == b"made with one node"
    # A node with a key file restarts unattended. A node with a passphrase needs it to restart.
    assert machines.stop("b1") == 0
    machines.start("a1")
    machines.until_serves("a1", "voter")
    machines.start("b1", given=b"another passphrase\n")
    assert machines.end_of("b1") == 1
    assert "Traceback" not in machines.log("b1")
    machines.start("b1", given=PASSPHRASE)
    machines.until_serves("b1", "voter")
    async with KeyClient.from_endpoints(machines.endpoints) as client:
        for name in ("a1", "b1", "c1"):
            opened = await client.at(name).decrypt(ciphertext_blob=base64.b64decode(sealed))
            assert opened.plaintext == b"made with one node"
    # Removal is permanent: the node exits and is not admitted again.
    assert "is removed from the region" in machines.run("node", "remove", "c1")
    assert machines.end_of("c1") == 1
    machines.start("c1")
    assert machines.end_of("c1") == 1
    assert "removed" in machines.log("c1").splitlines()[-1]
    assert machines.run("key", "describe", key)


@pytest.mark.needs_host
@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="no systemd here")
def test_node_runs_as_the_systemd_unit_says(
    machines: Machines, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`systemctl start` returns when the node serves, and the unit's limits permit all of the node's hardening."""
    machines.configure("a1", az="room-a")
    machines.init("a1")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(tmp_path / "notify"))
        manager.settimeout(WAIT_S_MAX)
        monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
        machines.start("a1", under=(sys.executable, "-m", "tests.support.region.unit_sandbox", str(UNIT)))
        assert manager.recv(200) == b"READY=1\nSTATUS=serves"
        status = machines.status()["a1"]
        assert status["lease"] is True
        process = Path(f"/proc/{machines.pid('a1')}")
        assert "Seccomp:\t2" in (process / "status").read_text()
        if os.geteuid() == 0:  # Only root may raise the limit on locked memory or inspect a node.
            assert "VmLck:\t       0 kB" not in (process / "status").read_text()
            assert "[aio]" in (process / "maps").read_text()  # Without io_submit threads sync files, which is slower.
        assert machines.stop("a1") == 0
        assert manager.recv(200) == b"STOPPING=1\nSTATUS=stops"


@pytest.mark.nightly
def test_init_loses_no_access_key(machines: Machines) -> None:
    """`init` resumes if interrupted before the region is founded or the CA is written, and otherwise refuses."""
    machines.configure("a1", az="room-a")
    machines.init("a1")
    secret = json.loads(machines.endpoints.read_text())["secret_access_key"]
    complaint = machines.init("a1", status=1)
    assert "exists" in complaint
    # The CA's certificate is written last.
    (machines.folder / "region.ca.pem").unlink()
    machines.init("a1")
    assert "BEGIN CERTIFICATE" in (machines.folder / "region.ca.pem").read_text()
    # If nothing is founded yet, it reuses the access key in the operator's file.
    (machines.folder / "region.ca.pem").unlink()
    (machines.folder / "a1" / "data").rename(machines.folder / "a1" / "lost")
    machines.init("a1")
    assert json.loads(machines.endpoints.read_text())["secret_access_key"] == secret
    machines.start("a1")
    machines.until_serves("a1", "voter")
    # It never overwrites another region's file, or founds a region in a directory that has a node.
    machines.configure("z1", az="room-z")
    assert "exists" in machines.init("z1", status=1)
    machines.endpoints.rename(machines.folder / "first.json")
    assert "another endpoints file needs it" in machines.init("a1", status=1)
    assert machines.run("status", "--endpoints", "first.json")
    machines.endpoints = machines.folder / "again.json"
    assert "holds a node already" in machines.init("a1", status=1)
    assert not machines.endpoints.exists()


@pytest.mark.nightly
def test_mistakes_are_one_line(machines: Machines) -> None:
    """An operator's mistake gives a one-line error and status 1, and creates nothing."""
    machines.configure("a1", az="room-a", role="learner")
    path = machines.folder / "a1" / "node.toml"

    def fails(*words: str, given: bytes = b"") -> str:
        complaint = machines.run(*words, given=given, status=1)
        assert "Traceback" not in complaint
        assert len(complaint.splitlines()) <= 2
        return complaint

    endpoints = ("--endpoints", str(machines.endpoints))
    assert "voter" in fails("region", "init", *machines.config("a1"), *endpoints)
    assert not machines.endpoints.exists()
    assert "holds no node yet" in fails("node", "run", *machines.config("a1"))
    assert "not a complete join token" in fails("node", "join", *machines.config("a1"), given=b"nonsense\n")
    assert "No such file" in fails(
        "node", "join", *machines.config("a1"), "--token-file", str(machines.folder / "none")
    )
    path.write_text(path.read_text().replace('role = "learner"', 'role = "voter"\nzone = "b"'))
    assert "zone" in fails("region", "init", *machines.config("a1"), *endpoints)
    assert "No such file" in fails("node", "run", "--config", str(machines.folder / "none"))
    path.write_text(path.read_text().replace('zone = "b"\n', ""))
    assert "twelve decimal digits" in fails("region", "init", *machines.config("a1"), *endpoints, "--account", "1")
    assert "none" in fails("region", "init", *machines.config("a1"), "--endpoints", str(machines.folder / "none" / "x"))
    assert not machines.endpoints.exists()
    machines.init("a1")
    machines.start("a1")
    machines.until_serves("a1", "voter")
    assert "in use" in machines.run("node", "run", *machines.config("a1"), status=75)  # A restart may find it free.
