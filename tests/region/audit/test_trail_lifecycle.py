"""The audit trail of real processes survives removing nodes, restoring a backup, and copying the bucket."""

import json
import os
import pty
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from tests.support.node.common.system.s3_server import CREDENTIALS, moto_server, s3_client, without_proxies
from tests.support.region.hosts import WAIT_S_MAX, Hosts
from tests.support.trail.barrier import wait_for_trail
from tests.support.trail.checking.aws_cli import AWS, NOWHERE_ELSE, assert_valid, serving
from tests.support.waiting import wait_for

pytestmark = pytest.mark.timeout(400)
OFTEN = "deliver_seconds = 1\ndigest_seconds = 1"


def configure(hosts: Hosts, name: str, audit: str, **more: Any) -> None:
    hosts.configure(name, az="room", **more)
    with (hosts.folder / name / "node.toml").open("a") as config:
        config.write(f"[audit]\n{audit}\n")


def found(hosts: Hosts, audit: str) -> None:
    configure(hosts, "a1", audit)
    hosts.run("region", "init", *hosts.config("a1"), "--endpoints", str(hosts.endpoints), "--shares-to", "shares")
    hosts.start("a1")
    hosts.until_serves("a1", "voter")


def join(hosts: Hosts, name: str, audit: str, **more: Any) -> None:
    configure(hosts, name, audit, role="learner", **more)
    token = hosts.run("node", "create-token", "--az", "room", "--node-role", "learner")
    hosts.run("node", "join", *hosts.config(name), given=token.encode())
    hosts.start(name)
    hosts.list_node(name)
    hosts.until_serves(name, "learner")


def command(hosts: Hosts, *words: str, stdin: int = subprocess.DEVNULL) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "keycluster", *words],
        stdin=stdin,
        capture_output=True,
        text=True,
        timeout=WAIT_S_MAX,
        check=False,
        cwd=hosts.folder,
        env={**os.environ, "KEYCLUSTER_ENDPOINTS": str(hosts.endpoints)},
    )


def remove_at_terminal(hosts: Hosts, name: str, typed: bytes) -> subprocess.CompletedProcess[str]:
    ours, theirs = pty.openpty()
    try:
        os.write(ours, typed)
        return command(hosts, "node", "remove", name, stdin=theirs)
    finally:
        os.close(ours)
        os.close(theirs)


def verified(hosts: Hosts, *places: str) -> dict[str, Any]:
    return json.loads(command(hosts, "audit", "verify", *places, "--json").stdout or '{"digests": 0}')


def test_remove_asks_before_it_loses_records(hosts: Hosts) -> None:
    """A script loses a node's records only with --yes, whether or not the node runs."""
    found(hosts, "")
    join(hosts, "b1", 'objects = "trail"', processes=2)
    blocker = hosts.folder / "b1" / "trail"
    wait_for_trail(hosts.endpoints)  # A later list of nodes would create the directory again.
    blocker.rename(blocker.with_name("moved"))
    blocker.write_bytes(b"a file where the directory should be")
    refused = command(hosts, "node", "remove", "b1")
    assert refused.returncode == 1
    assert "audit records of b1 would be lost: " in refused.stderr
    assert "Not a directory" in refused.stderr
    hosts.kill("b1")
    declined = remove_at_terminal(hosts, "b1", b"no\n")
    assert (declined.returncode, "Remove b1 anyway?" in declined.stderr) == (1, True)
    assert command(hosts, "node", "remove", "b1").returncode == 1
    removed = command(hosts, "node", "remove", "b1", "--yes")
    assert (removed.returncode, "b1 is down" in removed.stderr) == (0, True), removed.stderr
    wait_for(lambda: bool(verified(hosts, "a1").get("lost")))
    assert verified(hosts, "a1")["verdict"] == "incomplete"


@pytest.mark.nightly
def test_node_with_two_processes_is_removed_without_loss(hosts: Hosts) -> None:
    found(hosts, f'objects = "../trail"\n{OFTEN}')
    join(hosts, "b1", 'objects = "../trail"', processes=2)
    for _ in range(5):
        hosts.status()
    removed = remove_at_terminal(hosts, "b1", b"")
    assert (removed.returncode, removed.stderr.startswith("keep ")) == (0, True), removed.stderr
    hosts.end_of("b1")
    assert not list(hosts.folder.glob("b1/data/audit/*.spool"))
    wait_for(lambda: verified(hosts, "trail").get("unsigned") == [])
    assert verified(hosts, "trail")["verdict"] == "sound"


@pytest.mark.nightly
def test_trail_verifies_after_a_confirmed_restore(hosts: Hosts) -> None:
    """The backup is older than the first digest, and still has its key."""
    audit = f'objects = "../trail"\n{OFTEN}'
    found(hosts, audit)
    hosts.run("backup", "create", "region.backup")
    hosts.run("key", "create")
    wait_for(lambda: verified(hosts, "trail")["digests"] > 0)
    (hosts.folder / "head.json").write_text(hosts.run("audit", "head"))
    hosts.run("key", "create")
    hosts.kill("a1")
    configure(hosts, "b1", audit)
    hosts.endpoints = hosts.folder / "restored.json"
    shares = [word for number in (1, 2, 3) for word in ("--shares-file", f"shares/share-{number}.txt")]
    hosts.run("region", "restore", "region.backup", *hosts.config("b1"), "--endpoints", str(hosts.endpoints), *shares)
    hosts.start("b1")
    hosts.until_serves("b1", "voter")
    wait_for(lambda: not verified(hosts, "trail", "--head", "head.json")["sound"])
    hosts.run("region", "confirm-restore", "--without-trail")
    wait_for(lambda: verified(hosts, "trail", "--head", "head.json")["sound"])
    assert "restored: on-prem-1 at " in hosts.run("audit", "verify", "trail", "--head", "head.json")
    assert verified(hosts, "trail")["restores"][0]["forks"]


@pytest.mark.nightly
def test_copy_by_aws_s3_sync_verifies(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    """The copy also passes `aws cloudtrail validate-logs`."""
    without_proxies(monkeypatch)
    with moto_server("trail") as address:
        for name, value in {**CREDENTIALS, **NOWHERE_ELSE, "AWS_ENDPOINT_URL_S3": address}.items():
            monkeypatch.setenv(name, value)
        found(hosts, f'objects = "s3://trail/kms"\n{OFTEN}')
        hosts.run("key", "create")
        listing = s3_client(address).list_objects_v2
        wait_for(lambda: any("-Digest/" in one["Key"] for one in listing(Bucket="trail").get("Contents", [])))
        hosts.stop("a1")
        sync = [str(AWS), "s3", "sync", "--endpoint-url", address, "s3://trail/kms", str(hosts.folder / "copy")]
        subprocess.run(sync, check=True, capture_output=True, timeout=WAIT_S_MAX)
        assert verified(hosts, "copy") == verified(hosts, "s3://trail/kms")
    assert (verified(hosts, "copy")["verdict"], verified(hosts, "copy")["digests"] > 0) == ("sound", True)
    with serving(hosts.folder / "copy") as (environment, trails):
        today = datetime.now(UTC).date()
        assert_valid(environment, trails[0], start=f"{today - timedelta(days=1)}", end=f"{today + timedelta(days=1)}")
