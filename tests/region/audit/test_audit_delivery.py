"""Real nodes deliver their audit trail to a bucket, and survive its outages."""

import gzip
import json

import pytest

from keycluster import SyncKeyClient
from tests.support.node.common.system.s3_server import CREDENTIALS, SECRET, misbehaving, without_proxies
from tests.support.region.hosts import Hosts
from tests.support.waiting import wait_for


def events(objects: dict[str, bytes]) -> set[str]:
    """Returns the event names of all delivered records."""
    files = [
        content for path, content in objects.items() if path.startswith("/trail/kms/AWSLogs/") and path.endswith(".gz")
    ]
    return {record["eventName"] for file in files for record in json.loads(gzip.decompress(file))["Records"]}


def test_records_arrive_after_an_outage(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    """Calls succeed during the outage. The log names the store once, and never shows the credentials."""
    without_proxies(monkeypatch)
    hosts.configure("a1", az="a")
    with (hosts.folder / "a1" / "node.toml").open("a") as config:
        config.write('[audit]\nobjects = "s3://trail/kms"\ndeliver_seconds = 1\n')
    hosts.init("a1")
    for name in CREDENTIALS:
        monkeypatch.delenv(name, raising=False)
    hosts.start("a1")
    hosts.run("key", "list")
    wait_for(lambda: "s3://trail/kms needs AWS_ACCESS_KEY_ID in the environment" in hosts.log("a1"))
    assert hosts.stop("a1") == 0

    with misbehaving("503 SlowDown") as (address, store):
        for name, value in {**CREDENTIALS, "AWS_ENDPOINT_URL_S3": address}.items():
            monkeypatch.setenv(name, value)
        hosts.start("a1")
        hosts.run("key", "create")
        refused = "s3://trail/kms can't store audit records: SlowDown"
        wait_for(lambda: refused in hosts.log("a1"))
        store.does = ""
        wait_for(lambda: "CreateKey" in events(dict(store.objects)))
        with SyncKeyClient.from_endpoints(hosts.endpoints) as client:
            key = client.create_key().key_metadata.key_id

            def has_summary() -> bool:  # Only a large file gets one.
                for _ in range(50):
                    client.encrypt(key_id=key, plaintext=b"x", encryption_context={"filler": "x" * 4_000})
                return any(name.startswith("/trail/kms/Summaries/") for name in dict(store.objects))

            wait_for(has_summary)
        wait_for(lambda: "audit delivery has recovered" in hosts.log("a1"))
        assert hosts.stop("a1") == 0
    assert hosts.log("a1").count(refused) == 1
    assert SECRET not in hosts.log("a1")
