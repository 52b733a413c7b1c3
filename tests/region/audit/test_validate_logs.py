"""The unmodified AWS CLI validates the trail of real nodes, whichever of them was killed meanwhile."""

import json
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from keycluster.trail.reading.sources import DIGESTS, folders_in, spans_of
from tests.support.node.common.system.s3_server import CREDENTIALS, moto_server, s3_client, without_proxies
from tests.support.region.hosts import Hosts
from tests.support.trail.checking.aws_cli import assert_valid, serving
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.timeout(400),
]

NODES = ("a1", "b1", "c1")


def found_region(hosts: Hosts, objects: str = "") -> None:
    """Founds a region whose nodes deliver each second and sign every two, to `objects` or their own directories."""
    for name in NODES:
        hosts.configure(name, az=f"room-{name[0]}")
        with (hosts.folder / name / "node.toml").open("a") as config:
            config.write(f"[audit]\n{objects}\ndeliver_seconds = 1\ndigest_seconds = 2\n")
    hosts.init("a1")
    hosts.start("a1")
    hosts.until_serves("a1", "voter")
    for name in NODES[1:]:
        token = hosts.run("node", "create-token", "--az", f"room-{name[0]}")
        hosts.run("node", "join", *hosts.config(name), given=token.encode())
        hosts.start(name)
        hosts.list_node(name)
        hosts.until_serves(name, "voter")


def use_and_kill(hosts: Hosts, digests: Callable[[], int]) -> None:
    """Uses the region before its leader is killed, without it, and after it is back."""
    use(hosts, digests)
    leader = hosts.leader()
    hosts.kill(leader)
    wait_for(lambda: hosts.leader() not in ("", leader))
    use(hosts, digests)
    hosts.start(leader)
    hosts.until_serves(leader, "voter")
    use(hosts, digests)


def use(hosts: Hosts, digests: Callable[[], int]) -> None:
    """Uses the region until another digest is written."""
    known = digests()
    wait_for(lambda: bool(hosts.run("key", "create")) and digests() > known)


def assert_sound(environment: Mapping[str, str], hosts: Hosts) -> None:
    """Validates the last hour with the AWS CLI."""
    account = json.loads(hosts.endpoints.read_text())["account"]
    now = datetime.now(UTC)
    start, end = (f"{moment:%Y-%m-%dT%H:%M:%SZ}" for moment in (now - timedelta(hours=1), now + timedelta(hours=1)))
    assert_valid(environment, f"arn:aws:cloudtrail:on-prem-1:{account}:trail/keycluster", start=start, end=end)


def test_folders(hosts: Hosts) -> None:
    """Each node delivers to its own directory, and `keycluster audit serve` merges them into one trail."""
    found_region(hosts)

    def digests() -> int:
        return sum(1 for folder in folders_in(hosts.folder) for _ in folder.names(spans_of(folder, DIGESTS)))

    use_and_kill(hosts, digests)
    with serving(hosts.folder) as (environment, _):
        assert_sound(environment, hosts)


def test_bucket(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    """The region serves the CloudTrail API, and the bucket serves the files."""
    without_proxies(monkeypatch)
    with moto_server("trail") as address:
        for name, value in {**CREDENTIALS, "AWS_ENDPOINT_URL_S3": address}.items():
            monkeypatch.setenv(name, value)
        found_region(hosts, 'objects = "s3://trail/kms"')

        def digests() -> int:
            listed: Any = s3_client(address).list_objects_v2(Bucket="trail", MaxKeys=1000).get("Contents", [])
            return sum("CloudTrail-Digest" in found["Key"] and found["Key"].endswith(".gz") for found in listed)

        use_and_kill(hosts, digests)
        region = json.loads(hosts.endpoints.read_text())
        (node, *_) = region["regions"]["on-prem-1"]["nodes"]
        environment = {
            "AWS_ENDPOINT_URL_CLOUDTRAIL": node["aws"],
            "AWS_ENDPOINT_URL_S3": address,
            "AWS_ACCESS_KEY_ID": region["access_key_id"],
            "AWS_SECRET_ACCESS_KEY": region["secret_access_key"],
            "AWS_DEFAULT_REGION": "on-prem-1",
        }
        assert_sound(environment, hosts)
