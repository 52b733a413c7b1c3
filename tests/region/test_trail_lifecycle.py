"""The audit trail of real processes survives removing nodes, restoring a backup, and copying the bucket."""

import json
import os
import pty
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from keycluster.node.audit.node_lists import NODE_LISTS
from tests.support.node.audit_tools.checking.aws_cli import AWS, NOWHERE_ELSE, assert_valid, serving
from tests.support.node.system.s3_server import CREDENTIALS, moto_server, s3_client, without_proxies
from tests.support.region.machines import WAIT_S_MAX, Machines
from tests.support.waiting import wait_for

pytestmark = pytest.mark.timeout(400)
OFTEN = "deliver_seconds = 1\ndigest_seconds = 1"


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    made = Machines(tmp_path)
    yield made
    made.end()


def configure(machines: Machines, name: str, audit: str, **more: Any) -> None:
    machines.configure(name, az="room", **more)
    with (machines.folder / name / "node.toml").open("a") as config:
        config.write(f"[audit]\n{audit}\n")


def found(machines: Machines, audit: str) -> None:
    configure(machines, "a1", audit)
    machines.run(
        "region", "init", *machines.config("a1"), "--endpoints", str(machines.endpoints), "--shares-to", "shares"
    )
    machines.start("a1")
    machines.until_serves("a1", "voter")


def join(machines: Machines, name: str, audit: str, **more: Any) -> None:
    configure(machines, name, audit, role="learner", **more)
    token = machines.run("node", "create-token", "--az", "room", "--node-role", "learner")
    machines.run("node", "join", *machines.config(name), given=token.encode())
    machines.start(name)
    machines.list_node(name)
    machines.until_serves(name, "learner")


def command(machines: Machines, *words: str, stdin: int = subprocess.DEVNULL) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "keycluster", *words],
        stdin=stdin,
        capture_output=True,
        text=True,
        timeout=WAIT_S_MAX,
        check=False,
        cwd=machines.folder,
        env={**os.environ, "KEYCLUSTER_ENDPOINTS": str(machines.endpoints)},
    )


def remove_at_terminal(machines: Machines, name: str, typed: bytes) -> subprocess.CompletedProcess[str]:
    ours, theirs = pty.openpty()
    try:
        os.write(ours, typed)
        return command(machines, "node", "remove", name, stdin=theirs)
    finally:
        os.close(ours)
        os.close(theirs)


def verified(machines: Machines, *places: str) -> dict[str, Any]:
    return json.loads(command(machines, "audit", "verify", *places, "--json").stdout or '{"digests": 0}')


def test_remove_asks_before_it_loses_records(machines: Machines) -> None:
    """A script loses a node's records only with --yes, whether or not the node runs."""
    found(machines, "")
    join(machines, "b1", 'objects = "trail"', processes=2)
    blocker = machines.folder / "b1" / "trail"
    wait_for(lambda: any('"b1"' in one.read_text() for one in blocker.glob(f"{NODE_LISTS}*.json")))
    blocker.rename(blocker.with_name("moved"))
    blocker.write_bytes(b"a file where the directory should be")
    refused = command(machines, "node", "remove", "b1")
    assert refused.returncode == 1
    assert "audit records of b1 would be lost: " in refused.stderr
    assert "Not a directory" in refused.stderr
    machines.kill("b1")
    declined = remove_at_terminal(machines, "b1", b"no\n")
    assert (declined.returncode, "Remove b1 anyway?" in declined.stderr) == (1, True)
    assert command(machines, "node", "remove", "b1").returncode == 1
    removed = command(machines, "node", "remove", "b1", "--yes")
    assert (removed.returncode, "b1 is down" in removed.stderr) == (0, True), removed.stderr
    wait_for(lambda: bool(verified(machines, "a1").get("lost")))
    assert verified(machines, "a1")["verdict"] == "incomplete"


@pytest.mark.nightly
def test_node_with_two_processes_is_removed_without_loss(machines: Machines) -> None:
    found(machines, f'objects = "../trail"\n{OFTEN}')
    join(machines, "b1", 'objects = "../trail"', processes=2)
    for _ in range(5):
        machines.status()
    removed = remove_at_terminal(machines, "b1", b"")
    assert (removed.returncode, removed.stderr.startswith("keep ")) == (0, True), removed.stderr
    machines.end_of("b1")
    assert not list(machines.folder.glob("b1/data/audit/*.spool"))
    wait_for(lambda: verified(machines, "trail").get("unsigned") == [])
    assert verified(machines, "trail")["verdict"] == "sound"


@pytest.mark.nightly
def test_trail_verifies_after_a_confirmed_restore(machines: Machines) -> None:
    """The backup is older than the first digest, and still has its key."""
    audit = f'objects = "../trail"\n{OFTEN}'
    found(machines, audit)
    machines.run("backup", "create", "region.backup")
    machines.run("key", "create")
    wait_for(lambda: verified(machines, "trail")["digests"] > 0)
    (machines.folder / "head.json").write_text(machines.run("audit", "head"))
    machines.run("key", "create")
    machines.kill("a1")
    configure(machines, "b1", audit)
    machines.endpoints = machines.folder / "restored.json"
    shares = [word for number in (1, 2, 3) for word in ("--shares-file", f"shares/share-{number}.txt")]
    machines.run(
        "region", "restore", "region.backup", *machines.config("b1"), "--endpoints", str(machines.endpoints), *shares
    )
    machines.start("b1")
    machines.until_serves("b1", "voter")
    wait_for(lambda: not verified(machines, "trail", "--head", "head.json")["sound"])
    machines.run("region", "confirm-restore", "--without-trail")
    wait_for(lambda: verified(machines, "trail", "--head", "head.json")["sound"])
    assert "restored: on-prem-1 at " in machines.run("audit", "verify", "trail", "--head", "head.json")
    assert verified(machines, "trail")["restores"][0]["forks"]


@pytest.mark.nightly
def test_copy_by_aws_s3_sync_verifies(machines: Machines, monkeypatch: pytest.MonkeyPatch) -> None:
    """The copy also passes `aws cloudtrail validate-logs`."""
    without_proxies(monkeypatch)
    with moto_server("trail") as address:
        for name, value in {**CREDENTIALS, **NOWHERE_ELSE, "AWS_ENDPOINT_URL_S3": address}.items():
            monkeypatch.setenv(name, value)
        found(machines, f'objects = "s3://trail/kms"\n{OFTEN}')
        machines.run("key", "create")
        listing = s3_client(address).list_objects_v2
        wait_for(lambda: any("-Digest/" in one["Key"] for one in listing(Bucket="trail").get("Contents", [])))
        machines.stop("a1")
        sync = [str(AWS), "s3", "sync", "--endpoint-url", address, "s3://trail/kms", str(machines.folder / "copy")]
        subprocess.run(sync, check=True, capture_output=True, timeout=WAIT_S_MAX)
        assert verified(machines, "copy") == verified(machines, "s3://trail/kms")
    assert (verified(machines, "copy")["verdict"], verified(machines, "copy")["digests"] > 0) == ("sound", True)
    with serving(machines.folder / "copy") as (environment, trails):
        today = datetime.now(UTC).date()
        assert_valid(environment, trails[0], start=f"{today - timedelta(days=1)}", end=f"{today + timedelta(days=1)}")
