"""Backup, the loss of every node, and restore, on one machine with each step as a separate process."""

import json
import os
import pty
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from keycluster.cluster.crypto.recovery_key_id import recovery_key_id
from keycluster.node.identity.recovery_key import derive_recovery_key
from keycluster.node.identity.recovery_shares import ShareSet
from tests.support.node.system.s3_server import CREDENTIALS, moto_server, without_proxies
from tests.support.region.machines import Machines


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    made = Machines(tmp_path)
    yield made
    made.end()


def test_a_region_comes_back_from_its_backup(machines: Machines) -> None:
    """Old ciphertexts decrypt on a new machine. Only the new operator has access until the restore is confirmed."""
    machines.configure("a1", az="room-a")
    machines.run(
        "region", "init", *machines.config("a1"), "--endpoints", str(machines.endpoints), "--shares-to", "shares"
    )
    machines.start("a1")
    machines.until_serves("a1", "voter")
    key = machines.run("key", "create", "--alias", "alias/app")
    sealed = machines.run("data", "encrypt", "--key", "alias/app", given=b"made before the fire")
    application = str(machines.folder / "application.json")
    machines.run("access-key", "create", "--account", "123456789012", "--save", application)
    made = json.loads(machines.run("backup", "create", "region.backup", "--json"))
    assert made["Region"] == "on-prem-1"
    assert "is whole" in machines.run("backup", "verify", "region.backup")

    assert "No space left" in machines.run("backup", "create", "/dev/full", status=1)

    machines.kill("a1")
    shares = [word for number in (2, 5, 3) for word in ("--shares-file", f"shares/share-{number}.txt")]
    assert "authentic" in machines.run("backup", "verify", "region.backup", "--decrypt", *shares)
    machines.configure("b1", az="room-b")
    machines.endpoints = machines.folder / "restored.json"
    restore = ("region", "restore", "region.backup", *machines.config("b1"), "--endpoints", str(machines.endpoints))
    assert "3 shares are needed, and there are 2" in machines.run(*restore, *shares[:4], status=1)
    assert not machines.endpoints.exists()
    assert "is restored" in machines.run(*restore, *shares)
    machines.start("b1")
    machines.until_serves("b1", "voter")
    assert machines.run("data", "decrypt", given=sealed.encode()) == "made before the fire"

    # An application that knows the new machine's address.
    content = json.loads(Path(application).read_text())
    content["regions"] = json.loads(machines.endpoints.read_text())["regions"]
    Path(application).write_text(json.dumps(content))
    assert "--without-trail" in machines.run("region", "confirm-restore", status=2)
    refused = machines.run(
        "data", "decrypt", "--endpoints", application, "--timeout", "2", given=sealed.encode(), status=1
    )
    assert "isn't ready for applications" in refused
    machines.run("region", "confirm-restore", "--without-trail")
    assert machines.run("data", "decrypt", "--endpoints", application, given=sealed.encode()) == "made before the fire"
    assert key in machines.run("key", "list", "--endpoints", application)

    # The region grows again, and its new backups open with the same shares.
    machines.configure("a2", az="room-a")
    machines.run(
        "node",
        "join",
        *machines.config("a2"),
        given=machines.run("node", "create-token", "--az", "room-a").encode() + b"\n",
    )
    machines.start("a2")
    machines.list_node("a2")
    machines.until_serves("a2", "voter")
    machines.run("backup", "create", "second.backup")
    assert "authentic" in machines.run("backup", "verify", "second.backup", "--decrypt", *shares)


@pytest.mark.nightly
def test_a_backup_key_backs_up_into_a_bucket_that_is_restored_from(
    machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`status` follows each step. The restored region has the same id, and another region's backups are left alone."""

    def region() -> dict[str, Any]:
        return json.loads(machines.run("status", "--json"))["regions"]["on-prem-1"]

    machines.configure("a1", az="room-a", processes=1)
    machines.init("a1")
    machines.start("a1")
    machines.until(lambda _: region_has_id(machines))
    assert "no recovery key" in region()["backups"]["warning"]
    machines.run("recovery-key", "create", "--shares", "2/2", "--shares-to", "shares")
    assert "no verified backup" in region()["backups"]["warning"]
    machines.run("access-key", "create", "--account", "123456789012", "--scope", "backup", "--save", "backup.json")
    scoped = ("--endpoints", "backup.json")
    assert "has the scope backup" in machines.run("key", "list", *scoped, status=1)
    machines.run("backup", "create", "region.backup", *scoped)
    without_proxies(monkeypatch)
    with moto_server("store") as address:
        for name, value in {**CREDENTIALS, "AWS_ENDPOINT_URL_S3": address}.items():
            monkeypatch.setenv(name, value)
        name = json.loads(machines.run("backup", "create", "--to", "s3://store/kms", "--keep", "1", "--json", *scoped))[
            "Name"
        ]
        verified, before = json.loads(machines.run("backup", "verify", f"s3://store/kms/{name}", "--json")), region()
        assert verified["RegionId"] == before["region_id"]
        assert (before["backups"]["last_backup"], before["backups"]["warning"]) == (verified["StateOf"], None)
        assert f"recovery key: {verified['RecoveryKey']}" in machines.run("recovery-key", "status", *scoped)
        machines.kill("a1")

        machines.configure("z1", az="room-z", processes=1)
        machines.endpoints = machines.folder / "other.json"
        machines.run(
            "region", "init", *machines.config("z1"), "--endpoints", "other.json", "--shares-to", "other-shares"
        )
        machines.start("z1")
        machines.until(lambda _: region_has_id(machines))
        pruned = json.loads(machines.run("backup", "create", "--to", "s3://store/kms", "--keep", "1", "--json"))
        assert (pruned["Removed"], list(pruned["Skipped"])) == ([], [name])
        assert before["region_id"] in machines.run("backup", "create", "region.backup", status=1)
        assert "is an endpoints file" in machines.run("backup", "create", "other.json", status=1)
        machines.kill("z1")

        machines.configure("b1", az="room-b", processes=1)
        machines.endpoints = machines.folder / "restored.json"
        shares = [word for number in (1, 2) for word in ("--shares-file", f"shares/share-{number}.txt")]
        machines.run(
            "region",
            "restore",
            f"s3://store/kms/{name}",
            *machines.config("b1"),
            "--endpoints",
            "restored.json",
            *shares,
        )
    machines.start("b1")
    machines.until_serves("b1", "voter")
    assert region()["region_id"] == before["region_id"]
    machines.run("backup", "verify", "region.backup", "--record")
    assert region()["backups"]["last_backup"] < verified["StateOf"] + 1


def region_has_id(machines: Machines) -> bool:
    return any(node["lease"] for node in machines.status().values()) and "region id" in machines.run("status")


def test_shares_are_shown_to_people_alone(machines: Machines) -> None:
    """`init` prints them on a terminal. Its output to a script doesn't have them, and no log has the recovery key."""
    machines.configure("a1", az="room-a")
    machines.configure("b1", az="room-b")
    assert len(machines.init("a1").splitlines()) == 3
    ours, theirs = pty.openpty()
    command = [sys.executable, "-m", "keycluster", "region", "init", *machines.config("b1"), "--endpoints", "b.json"]
    with subprocess.Popen(command, stdin=theirs, stdout=theirs, cwd=machines.folder) as process:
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
