"""`LookupEvents` with each kind of audit store, on nodes that are set up as in the runbook."""

import json
import os
import subprocess

import pytest

from keycluster import SyncKeyClient, errors
from tests.support.node.common.system.s3_server import CREDENTIALS, moto_server, without_proxies
from tests.support.region.delivered_events import delivered
from tests.support.region.dev_region import dev_region
from tests.support.region.hosts import Hosts
from tests.support.trail.checking.aws_cli import AWS, NOWHERE_ELSE
from tests.support.waiting import SECONDS_MAX, wait_for

pytestmark = [pytest.mark.timeout(400), pytest.mark.nightly]


def test_the_aws_cli_searches_a_bucket_through_several_request_servers(tmp_path, monkeypatch):
    without_proxies(monkeypatch)
    with moto_server("trail") as address:
        for name, value in {**CREDENTIALS, **NOWHERE_ELSE, "AWS_ENDPOINT_URL_S3": address}.items():
            monkeypatch.setenv(name, value)
        options = ("--nodes", "1", "--processes", "2", "--objects", "s3://trail/kms")
        with (
            dev_region(tmp_path / "region", *options) as region,
            SyncKeyClient.from_endpoints(region.endpoints_file, timeout=SECONDS_MAX) as client,
        ):
            keys = {client.create_key().key_metadata.arn for _ in range(6)}
            delivered(client, client, len(keys), operation="CreateKey", result="success")
            for _ in range(4):  # Connections are spread over the processes.
                with SyncKeyClient.from_endpoints(region.endpoints_file, timeout=SECONDS_MAX) as other:
                    assert wait_for(lambda: other.get_usage().key_count) >= len(keys)
            assert wait_for(lambda: client.verify_trail().verdict) == "sound"
            script = (
                'eval "$1"; exec "$0" cloudtrail lookup-events --page-size 2 '
                "--lookup-attributes AttributeKey=EventName,AttributeValue=CreateKey"
            )
            variables = region.command("env", "--endpoints", str(region.endpoints_file)).stdout
            assert "AWS_ENDPOINT_URL=" in variables
            done = subprocess.run(
                ["/bin/sh", "-c", script, AWS, variables],
                env=os.environ,
                capture_output=True,
                timeout=SECONDS_MAX,
                check=True,
            )
    assert {one["ResourceName"] for event in json.loads(done.stdout)["Events"] for one in event["Resources"]} == keys


def test_a_node_with_its_own_files_says_so(tmp_path):
    hosts = Hosts(tmp_path)
    try:
        hosts.configure("a1", az="room")
        hosts.run("region", "init", *hosts.config("a1"), "--endpoints", str(hosts.endpoints), "--shares-to", "shares")
        hosts.start("a1")
        hosts.until_serves("a1", "voter")
        with SyncKeyClient.from_endpoints(hosts.endpoints, timeout=SECONDS_MAX) as client:
            assert not client.lookup_events().own_files_only
            hosts.configure("b1", az="room", role="learner")
            token = hosts.run("node", "create-token", "--az", "room", "--node-role", "learner")
            hosts.run("node", "join", *hosts.config("b1"), given=token.encode())
            hosts.start("b1")
            hosts.list_node("b1")
            hosts.until_serves("b1", "learner")
            assert client.lookup_events().own_files_only
            assert client.get_usage().status.own_files_only
            assert "Calls at other nodes are missing" in wait_for(lambda: client.get_usage().omissions)[0]
            with pytest.raises(errors.OperationNotPermittedException, match="same bucket or directory"):
                client.verify_trail()
    finally:
        hosts.end()
