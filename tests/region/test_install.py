"""An installation on one machine: each step a process of its own, as an operator runs it."""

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
from tests.support.full import FULL
from tests.support.region.machines import WAIT_S_MAX, Machines

UNIT = Path(__file__).parents[2] / "deploy" / "keycluster.service"
PASSPHRASE = b"correct horse battery staple\n"


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    """An empty folder for each machine to come."""
    made = Machines(tmp_path)
    yield made
    made.end()


async def test_a_region_is_installed_grown_and_shrunk(machines: Machines) -> None:
    """init, node, token, join, status, remove: three machines, one sealed by a passphrase from a pipe."""
    for name, az, seal in (("a1", "room-a", "key-file"), ("b1", "room-b", "passphrase"), ("c1", "room-c", "key-file")):
        machines.configure(name, az=az, seal=seal)
    assert "is created" in machines.init("a1")
    assert machines.endpoints.stat().st_mode & 0o777 == 0o600
    machines.start("a1")
    machines.until_serves("a1", "voter")
    key = machines.run("key", "create")
    sealed = machines.run("encrypt", "--key", key, given=b"made with one node")
    # The token in the first line of standard input, the passphrase in the second.
    token = machines.run("token", "--az", "room-b")
    assert "b1 is admitted" in machines.run("join", *machines.config("b1"), given=token.encode() + b"\n" + PASSPHRASE)
    machines.start("b1", given=PASSPHRASE)
    token_file = machines.folder / "c.token"
    token_file.write_text(machines.run("token", "--az", "room-c"))
    machines.run("join", *machines.config("c1"), "--token-file", str(token_file))
    machines.start("c1")
    for name in ("b1", "c1"):
        machines.until_serves(name, "voter")
    again = machines.run("join", *machines.config("c1"), "--token-file", str(token_file), status=1)
    assert "in use" in again
    async with KeyClient.from_endpoints(machines.endpoints) as client:  # The file still names a1 alone.
        with trio.fail_after(WAIT_S_MAX):
            while len(client.statistics()) < 3:
                await trio.sleep(0.05)
        assert machines.run("endpoints", "update").endswith("on-prem-1 has a1, b1, c1")
        assert machines.stop("a1") == 0
        assert (await client.decrypt(ciphertext_blob=base64.b64decode(sealed))).plaintext == b"made with one node"
    # Restarts: by the key file without anybody there, by the passphrase only with it.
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
    # Out for ever: the removed node ends, and is not let in again.
    assert "is removed from the region" in machines.run("remove", "c1")
    assert machines.end_of("c1") == 1
    machines.start("c1")
    assert machines.end_of("c1") == 1
    assert "removed" in machines.log("c1").splitlines()[-1]
    assert machines.run("key", "describe", key)


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="no systemd here")
def test_node_runs_as_the_systemd_unit_says(
    machines: Machines, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`systemctl start` returns when the node serves. Its limits allow all that a node does to protect itself."""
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
        if os.geteuid() == 0:  # Others may neither raise the limit on locked memory nor look into a node.
            assert "VmLck:\t       0 kB" not in (process / "status").read_text()
            assert "[aio]" in (process / "maps").read_text()  # Without io_submit threads sync files, which is slower.
        assert machines.stop("a1") == 0
        assert manager.recv(200) == b"STOPPING=1\nSTATUS=stops"


@pytest.mark.skipif(not FULL, reason="half a minute: KEYCLUSTER_TESTS=full")
def test_init_loses_no_access_key(machines: Machines) -> None:
    """Cut off before the region was founded or before the CA was written, the same command goes on; else it refuses."""
    machines.configure("a1", az="room-a")
    machines.init("a1")
    secret = json.loads(machines.endpoints.read_text())["secret_access_key"]
    complaint = machines.init("a1", status=1)
    assert "exists" in complaint
    # The CA's certificate is what is written last.
    (machines.folder / "region.ca.pem").unlink()
    machines.init("a1")
    assert "BEGIN CERTIFICATE" in (machines.folder / "region.ca.pem").read_text()
    # Nothing founded yet: by the same access key, since that is what the operator's file has.
    (machines.folder / "region.ca.pem").unlink()
    (machines.folder / "a1" / "data").rename(machines.folder / "a1" / "lost")
    machines.init("a1")
    assert json.loads(machines.endpoints.read_text())["secret_access_key"] == secret
    machines.start("a1")
    machines.until_serves("a1", "voter")
    # Another region's file is never taken over, and a folder with a node is never founded anew.
    machines.configure("z1", az="room-z")
    assert "exists" in machines.init("z1", status=1)
    machines.endpoints.rename(machines.folder / "first.json")
    assert "another endpoints file needs it" in machines.init("a1", status=1)
    assert machines.run("status", "--endpoints", "first.json")
    machines.endpoints = machines.folder / "again.json"
    assert "holds a node already" in machines.init("a1", status=1)
    assert not machines.endpoints.exists()


def test_mistakes_are_one_line(machines: Machines) -> None:
    """What an operator gets wrong is said in one line with status 1, and nothing is made."""
    machines.configure("a1", az="room-a", role="learner")
    path = machines.folder / "a1" / "node.toml"

    def fails(*words: str, given: bytes = b"") -> str:
        complaint = machines.run(*words, given=given, status=1)
        assert "Traceback" not in complaint
        assert len(complaint.splitlines()) <= 2
        return complaint

    endpoints = ("--endpoints", str(machines.endpoints))
    assert "voter" in fails("init", *machines.config("a1"), *endpoints)
    assert not machines.endpoints.exists()
    assert "holds no node yet" in fails("node", *machines.config("a1"))
    assert "not a complete join token" in fails("join", *machines.config("a1"), given=b"nonsense\n")
    assert "No such file" in fails("join", *machines.config("a1"), "--token-file", str(machines.folder / "none"))
    path.write_text(path.read_text().replace('role = "learner"', 'role = "voter"\nzone = "b"'))
    assert "zone" in fails("init", *machines.config("a1"), *endpoints)
    assert "No such file" in fails("node", "--config", str(machines.folder / "none"))
    path.write_text(path.read_text().replace('zone = "b"\n', ""))
    assert "twelve decimal digits" in fails("init", *machines.config("a1"), *endpoints, "--account", "1")
    assert "none" in fails("init", *machines.config("a1"), "--endpoints", str(machines.folder / "none" / "x"))
    assert not machines.endpoints.exists()
    machines.init("a1")
    machines.start("a1")
    machines.until_serves("a1", "voter")
    assert "in use" in machines.run("node", *machines.config("a1"), status=75)  # A restart may find it free.
