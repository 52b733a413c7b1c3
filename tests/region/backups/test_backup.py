"""Backup, the loss of every node, and restore, on one machine with each step as a separate process."""

import json
import os
import pty
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from keycluster.cluster.crypto.recovery_key_id import recovery_key_id
from keycluster.node.common.identity.recovery_key import derive_recovery_key
from keycluster.node.kms.upkeep.identity.recovery_shares import ShareSet
from tests.support.node.common.system.s3_server import CREDENTIALS, moto_server, without_proxies
from tests.support.region.hosts import Hosts


def test_a_region_comes_back_from_its_backup(hosts: Hosts) -> None:
    """Old ciphertexts decrypt on a new machine. Only the new operator has access until the restore is confirmed."""
    hosts.configure("a1", az="room-a")
    hosts.run("region", "init", *hosts.config("a1"), "--endpoints", str(hosts.endpoints), "--shares-to", "shares")
    hosts.start("a1")
    hosts.until_serves("a1", "voter")
    key = hosts.run("key", "create", "--alias", "alias/app")
    sealed = hosts.run("data", "encrypt", "--key", "alias/app", given=b"made before the fire")
    application = str(hosts.folder / "application.json")
    hosts.run("access-key", "create", "--account", "123456789012", "--save", application)
    made = json.loads(hosts.run("backup", "create", "region.backup", "--json"))
    assert made["Region"] == "on-prem-1"
    assert "is intact" in hosts.run("backup", "verify", "region.backup")

    assert "No space left" in hosts.run("backup", "create", "/dev/full", status=1)

    hosts.kill("a1")
    shares = [word for number in (2, 5, 3) for word in ("--shares-file", f"shares/share-{number}.txt")]
    assert "authentic" in hosts.run("backup", "verify", "region.backup", "--decrypt", *shares)
    hosts.configure("b1", az="room-b")
    hosts.endpoints = hosts.folder / "restored.json"
    restore = ("region", "restore", "region.backup", *hosts.config("b1"), "--endpoints", str(hosts.endpoints))
    assert "3 shares are needed, and there are 2" in hosts.run(*restore, *shares[:4], status=1)
    assert not hosts.endpoints.exists()
    assert "is restored" in hosts.run(*restore, *shares)
    hosts.start("b1")
    hosts.until_serves("b1", "voter")
    assert hosts.run("data", "decrypt", given=sealed.encode()) == "made before the fire"

    # An application that knows the new machine's address.
    content = json.loads(Path(application).read_text())
    content["regions"] = json.loads(hosts.endpoints.read_text())["regions"]
    Path(application).write_text(json.dumps(content))
    assert "--without-trail" in hosts.run("region", "confirm-restore", status=2)
    refused = hosts.run(
        "data", "decrypt", "--endpoints", application, "--timeout", "2", given=sealed.encode(), status=1
    )
    assert "isn't ready for applications" in refused
    hosts.run("region", "confirm-restore", "--without-trail")
    assert hosts.run("data", "decrypt", "--endpoints", application, given=sealed.encode()) == "made before the fire"
    assert key in hosts.run("key", "list", "--endpoints", application)

    # The region grows again, and its new backups open with the same shares.
    hosts.configure("a2", az="room-a")
    hosts.run(
        "node",
        "join",
        *hosts.config("a2"),
        given=hosts.run("node", "create-token", "--az", "room-a").encode() + b"\n",
    )
    hosts.start("a2")
    hosts.list_node("a2")
    hosts.until_serves("a2", "voter")
    hosts.run("backup", "create", "second.backup")
    assert "authentic" in hosts.run("backup", "verify", "second.backup", "--decrypt", *shares)


@pytest.mark.nightly
def test_a_backup_key_backs_up_into_a_bucket_that_is_restored_from(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`status` follows each step. The restored region has the same id, and another region's backups are left alone."""

    def region() -> dict[str, Any]:
        return json.loads(hosts.run("status", "--json"))["regions"]["on-prem-1"]

    hosts.configure("a1", az="room-a", processes=1)
    hosts.init("a1")
    hosts.start("a1")
    hosts.until(lambda _: region_has_id(hosts))
    assert "no recovery key" in region()["backups"]["warning"]
    hosts.run("recovery-key", "create", "--shares", "2/2", "--shares-to", "shares")
    assert "no verified backup" in region()["backups"]["warning"]
    hosts.run("access-key", "create", "--account", "123456789012", "--scope", "backup", "--save", "backup.json")
    scoped = ("--endpoints", "backup.json")
    assert "has the scope backup" in hosts.run("key", "list", *scoped, status=1)
    hosts.run("backup", "create", "region.backup", *scoped)
    without_proxies(monkeypatch)
    with moto_server("store") as address:
        for name, value in {**CREDENTIALS, "AWS_ENDPOINT_URL_S3": address}.items():
            monkeypatch.setenv(name, value)
        name = json.loads(hosts.run("backup", "create", "--to", "s3://store/kms", "--keep", "1", "--json", *scoped))[
            "Name"
        ]
        verified, before = json.loads(hosts.run("backup", "verify", f"s3://store/kms/{name}", "--json")), region()
        assert verified["RegionId"] == before["region_id"]
        assert (before["backups"]["last_backup"], before["backups"]["warning"]) == (verified["StateOf"], None)
        assert f"recovery key: {verified['RecoveryKey']}" in hosts.run("recovery-key", "status", *scoped)
        hosts.kill("a1")

        hosts.configure("z1", az="room-z", processes=1)
        hosts.endpoints = hosts.folder / "other.json"
        hosts.run("region", "init", *hosts.config("z1"), "--endpoints", "other.json", "--shares-to", "other-shares")
        hosts.start("z1")
        hosts.until(lambda _: region_has_id(hosts))
        pruned = json.loads(hosts.run("backup", "create", "--to", "s3://store/kms", "--keep", "1", "--json"))
        assert (pruned["Removed"], list(pruned["Skipped"])) == ([], [name])
        assert before["region_id"] in hosts.run("backup", "create", "region.backup", status=1)
        assert "is an endpoints file" in hosts.run("backup", "create", "other.json", status=1)
        hosts.kill("z1")

        hosts.configure("b1", az="room-b", processes=1)
        hosts.endpoints = hosts.folder / "restored.json"
        shares = [word for number in (1, 2) for word in ("--shares-file", f"shares/share-{number}.txt")]
        hosts.run(
            "region",
            "restore",
            f"s3://store/kms/{name}",
            *hosts.config("b1"),
            "--endpoints",
            "restored.json",
            *shares,
        )
    hosts.start("b1")
    hosts.until_serves("b1", "voter")
    assert region()["region_id"] == before["region_id"]
    hosts.run("backup", "verify", "region.backup", "--record")
    assert region()["backups"]["last_backup"] < verified["StateOf"] + 1


def region_has_id(hosts: Hosts) -> bool:
    return any(node["lease"] for node in hosts.status().values()) and "region id" in hosts.run("status")


def test_shares_are_shown_to_people_alone(hosts: Hosts) -> None:
    """`init` prints them on a terminal. Its output to a script doesn't have them, and no log has the recovery key."""
    hosts.configure("a1", az="room-a")
    hosts.configure("b1", az="room-b")
    assert len(hosts.init("a1").splitlines()) == 3
    ours, theirs = pty.openpty()
    command = [sys.executable, "-m", "keycluster", "region", "init", *hosts.config("b1"), "--endpoints", "b.json"]
    with subprocess.Popen(command, stdin=theirs, stdout=theirs, cwd=hosts.folder) as process:
        os.close(theirs)
        printed = b""
        while content := read(ours):
            printed += content
    os.close(ours)
    assert process.returncode == 0
    found = re.findall(r"share \d of 5 of recovery key (\w+) .*\n\n((?:.+\n)+)", printed.decode().replace("\r", ""))
    assert len(found) == 5
    shares = ShareSet()
    for _, text in found[1:4]:
        shares.add(text)
    assert recovery_key_id(derive_recovery_key(shares.secret()).key_pair.public) == found[0][0]


def read(terminal: int) -> bytes:
    """Returns no bytes once the other end is closed."""
    try:
        return os.read(terminal, 4096)
    except OSError:
        return b""
