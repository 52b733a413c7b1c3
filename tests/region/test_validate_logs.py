"""The unmodified AWS CLI validates the trail of real nodes, whichever of them was killed meanwhile."""

import json
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from keycluster.node.audit_tools.reading.sources import DIGESTS, folders_in, spans_of
from tests.support.node.audit_tools.checking.aws_cli import assert_valid, serving
from tests.support.node.system.s3_server import CREDENTIALS, moto_server, s3_client, without_proxies
from tests.support.region.machines import Machines
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.timeout(400),
]

NODES = ("a1", "b1", "c1")


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    made = Machines(tmp_path)
    yield made
    made.end()


def found_region(machines: Machines, objects: str = "") -> None:
    """Founds a region whose nodes deliver each second and sign every two, to `objects` or their own directories."""
    for name in NODES:
        machines.configure(name, az=f"room-{name[0]}")
        with (machines.folder / name / "node.toml").open("a") as config:
            config.write(f"[audit]\n{objects}\ndeliver_seconds = 1\ndigest_seconds = 2\n")
    machines.init("a1")
    machines.start("a1")
    machines.until_serves("a1", "voter")
    for name in NODES[1:]:
        token = machines.run("node", "create-token", "--az", f"room-{name[0]}")
        machines.run("node", "join", *machines.config(name), given=token.encode())
        machines.start(name)
        machines.list_node(name)
        machines.until_serves(name, "voter")


def use_and_kill(machines: Machines, digests: Callable[[], int]) -> None:
    """Uses the region before its leader is killed, without it, and after it is back."""
    use(machines, digests)
    leader = machines.leader()
    machines.kill(leader)
    wait_for(lambda: machines.leader() not in ("", leader))
    use(machines, digests)
    machines.start(leader)
    machines.until_serves(leader, "voter")
    use(machines, digests)


def use(machines: Machines, digests: Callable[[], int]) -> None:
    """Uses the region until another digest is written."""
    known = digests()
    wait_for(lambda: bool(machines.run("key", "create")) and digests() > known)


def assert_sound(environment: Mapping[str, str], machines: Machines) -> None:
    """Validates the last hour with the AWS CLI."""
    account = json.loads(machines.endpoints.read_text())["account"]
    now = datetime.now(UTC)
    start, end = (f"{moment:%Y-%m-%dT%H:%M:%SZ}" for moment in (now - timedelta(hours=1), now + timedelta(hours=1)))
    assert_valid(environment, f"arn:aws:cloudtrail:on-prem-1:{account}:trail/keycluster", start=start, end=end)


def test_folders(machines: Machines) -> None:
    """Each node delivers to its own directory, and `keycluster audit serve` merges them into one trail."""
    found_region(machines)

    def digests() -> int:
        return sum(1 for folder in folders_in(machines.folder) for _ in folder.names(spans_of(folder, DIGESTS)))

    use_and_kill(machines, digests)
    with serving(machines.folder) as (environment, _):
        assert_sound(environment, machines)


def test_bucket(machines: Machines, monkeypatch: pytest.MonkeyPatch) -> None:
    """The region serves the CloudTrail API, and the bucket serves the files."""
    without_proxies(monkeypatch)
    with moto_server("trail") as address:
        for name, value in {**CREDENTIALS, "AWS_ENDPOINT_URL_S3": address}.items():
            monkeypatch.setenv(name, value)
        found_region(machines, 'objects = "s3://trail/kms"')

        def digests() -> int:
            listed: Any = s3_client(address).list_objects_v2(Bucket="trail", MaxKeys=1000).get("Contents", [])
            return sum("CloudTrail-Digest" in found["Key"] and found["Key"].endswith(".gz") for found in listed)

        use_and_kill(machines, digests)
        region = json.loads(machines.endpoints.read_text())
        (node, *_) = region["regions"]["on-prem-1"]["nodes"]
        environment = {
            "AWS_ENDPOINT_URL_CLOUDTRAIL": node["aws"],
            "AWS_ENDPOINT_URL_S3": address,
            "AWS_ACCESS_KEY_ID": region["access_key_id"],
            "AWS_SECRET_ACCESS_KEY": region["secret_access_key"],
            "AWS_DEFAULT_REGION": "on-prem-1",
        }
        assert_sound(environment, machines)
