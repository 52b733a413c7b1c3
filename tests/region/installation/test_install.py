"""Installs a region on one machine as an operator would, with each step as a separate process."""

import base64
import json
import os
import shutil
import socket
import sys
from pathlib import Path

import pytest
import trio

from keycluster import KeyClient
from tests.support.region.hosts import WAIT_S_MAX, Hosts

UNIT = Path(__file__).parents[3] / "deploy" / "keycluster.service"
PASSPHRASE = b"correct horse battery staple\n"


@pytest.mark.nightly
async def test_a_region_is_installed_grown_and_shrunk(hosts: Hosts) -> None:
    """Runs init, node, token, join, status and remove on three machines, one sealed by a piped passphrase."""
    for name, az, seal in (("a1", "room-a", "key-file"), ("b1", "room-b", "passphrase"), ("c1", "room-c", "key-file")):
        hosts.configure(name, az=az, seal=seal)
    assert "is created" in hosts.init("a1")
    assert hosts.endpoints.stat().st_mode & 0o777 == 0o600
    hosts.start("a1")
    hosts.until_serves("a1", "voter")
    key = hosts.run("key", "create")
    sealed = hosts.run("data", "encrypt", "--key", key, given=b"made with one node")
    # The token in the first line of standard input, the passphrase in the second.
    token = hosts.run("node", "create-token", "--az", "room-b")
    assert "b1 is admitted" in hosts.run("node", "join", *hosts.config("b1"), given=token.encode() + b"\n" + PASSPHRASE)
    hosts.start("b1", given=PASSPHRASE)
    token_file = hosts.folder / "c.token"
    token_file.write_text(hosts.run("node", "create-token", "--az", "room-c"))
    hosts.run("node", "join", *hosts.config("c1"), "--token-file", str(token_file))
    hosts.start("c1")
    for name in ("b1", "c1"):
        hosts.until_serves(name, "voter")
    again = hosts.run("node", "join", *hosts.config("c1"), "--token-file", str(token_file), status=1)
    assert "in use" in again
    async with KeyClient.from_endpoints(hosts.endpoints) as client:  # The file still names a1 alone.
        with trio.fail_after(WAIT_S_MAX):
            while len(client.statistics()) < 3:
                await trio.sleep(0.05)
        assert hosts.run("endpoints", "update").endswith("on-prem-1 has a1, b1, c1")
        assert hosts.stop("a1") == 0
        assert (await client.decrypt(ciphertext_blob=base64.b64decode(sealed))).plaintext == b"made with one node"
    # A node with a key file restarts unattended. A node with a passphrase needs it to restart.
    assert hosts.stop("b1") == 0
    hosts.start("a1")
    hosts.until_serves("a1", "voter")
    hosts.start("b1", given=b"another passphrase\n")
    assert hosts.end_of("b1") == 1
    assert "Traceback" not in hosts.log("b1")
    hosts.start("b1", given=PASSPHRASE)
    hosts.until_serves("b1", "voter")
    async with KeyClient.from_endpoints(hosts.endpoints) as client:
        for name in ("a1", "b1", "c1"):
            opened = await client.at(name).decrypt(ciphertext_blob=base64.b64decode(sealed))
            assert opened.plaintext == b"made with one node"
    # Removal is permanent: the node exits and is not admitted again.
    assert "is removed from the region" in hosts.run("node", "remove", "c1")
    assert hosts.end_of("c1") == 1
    hosts.start("c1")
    assert hosts.end_of("c1") == 1
    assert "removed" in hosts.log("c1").splitlines()[-1]
    assert hosts.run("key", "describe", key)


@pytest.mark.needs_host
@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="no systemd here")
def test_node_runs_as_the_systemd_unit_says(hosts: Hosts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`systemctl start` returns when the node serves, and the unit's limits permit all of the node's hardening."""
    hosts.configure("a1", az="room-a")
    hosts.init("a1")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(tmp_path / "notify"))
        manager.settimeout(WAIT_S_MAX)
        monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
        hosts.start("a1", under=(sys.executable, "-m", "tests.support.region.unit_sandbox", str(UNIT)))
        assert manager.recv(200) == b"READY=1\nSTATUS=serves"
        status = hosts.status()["a1"]
        assert status["lease"] is True
        process = Path(f"/proc/{hosts.pid('a1')}")
        assert "Seccomp:\t2" in (process / "status").read_text()
        if os.geteuid() == 0:  # Only root may raise the limit on locked memory or inspect a node.
            assert "VmLck:\t       0 kB" not in (process / "status").read_text()
            assert "[aio]" in (process / "maps").read_text()  # Without io_submit threads sync files, which is slower.
        assert hosts.stop("a1") == 0
        assert manager.recv(200) == b"STOPPING=1\nSTATUS=stops"


@pytest.mark.nightly
def test_init_loses_no_access_key(hosts: Hosts) -> None:
    """`init` resumes if interrupted before the region is founded or the CA is written, and otherwise refuses."""
    hosts.configure("a1", az="room-a")
    hosts.init("a1")
    secret = json.loads(hosts.endpoints.read_text())["secret_access_key"]
    complaint = hosts.init("a1", status=1)
    assert "exists" in complaint
    # The CA's certificate is written last.
    (hosts.folder / "region.ca.pem").unlink()
    hosts.init("a1")
    assert "BEGIN CERTIFICATE" in (hosts.folder / "region.ca.pem").read_text()
    # If nothing is founded yet, it reuses the access key in the operator's file.
    (hosts.folder / "region.ca.pem").unlink()
    (hosts.folder / "a1" / "data").rename(hosts.folder / "a1" / "lost")
    hosts.init("a1")
    assert json.loads(hosts.endpoints.read_text())["secret_access_key"] == secret
    hosts.start("a1")
    hosts.until_serves("a1", "voter")
    # It never overwrites another region's file, or founds a region in a directory that has a node.
    hosts.configure("z1", az="room-z")
    assert "exists" in hosts.init("z1", status=1)
    hosts.endpoints.rename(hosts.folder / "first.json")
    assert "another endpoints file needs it" in hosts.init("a1", status=1)
    assert hosts.run("status", "--endpoints", "first.json")
    hosts.endpoints = hosts.folder / "again.json"
    assert "holds a node already" in hosts.init("a1", status=1)
    assert not hosts.endpoints.exists()


@pytest.mark.nightly
def test_mistakes_are_one_line(hosts: Hosts) -> None:
    """An operator's mistake gives a one-line error and status 1, and creates nothing."""
    hosts.configure("a1", az="room-a", role="learner")
    path = hosts.folder / "a1" / "node.toml"

    def fails(*words: str, given: bytes = b"") -> str:
        complaint = hosts.run(*words, given=given, status=1)
        assert "Traceback" not in complaint
        assert len(complaint.splitlines()) <= 2
        return complaint

    endpoints = ("--endpoints", str(hosts.endpoints))
    assert "voter" in fails("region", "init", *hosts.config("a1"), *endpoints)
    assert not hosts.endpoints.exists()
    assert "holds no node yet" in fails("node", "run", *hosts.config("a1"))
    assert "not a complete join token" in fails("node", "join", *hosts.config("a1"), given=b"nonsense\n")
    assert "No such file" in fails("node", "join", *hosts.config("a1"), "--token-file", str(hosts.folder / "none"))
    path.write_text(path.read_text().replace('role = "learner"', 'role = "voter"\nzone = "b"'))
    assert "zone" in fails("region", "init", *hosts.config("a1"), *endpoints)
    assert "No such file" in fails("node", "run", "--config", str(hosts.folder / "none"))
    path.write_text(path.read_text().replace('zone = "b"\n', ""))
    assert "twelve decimal digits" in fails("region", "init", *hosts.config("a1"), *endpoints, "--account", "1")
    assert "none" in fails("region", "init", *hosts.config("a1"), "--endpoints", str(hosts.folder / "none" / "x"))
    assert not hosts.endpoints.exists()
    hosts.init("a1")
    hosts.start("a1")
    hosts.until_serves("a1", "voter")
    assert "in use" in hosts.run("node", "run", *hosts.config("a1"), status=75)  # A restart may find it free.
