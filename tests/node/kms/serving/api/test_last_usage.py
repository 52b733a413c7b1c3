"""GetKeyLastUsage as callers see it, at both APIs and at every node."""

import gzip
import json
from dataclasses import replace
from datetime import UTC
from pathlib import Path
from typing import Any

import boto3
import pytest
import trio
from botocore.exceptions import ClientError

from keycluster.cluster.schema.region.members import MemberRole
from keycluster.cluster.wire import operations as wire
from keycluster.node.common.system.environment import real_environment
from keycluster.node.kms.audit.cloudtrail import CloudTrailWriter, event_id
from keycluster.node.kms.audit.use_reports import KeyUseReporter
from keycluster.simulations.region.environment.helpers import SimHelpers
from tests.support.context_on_memory import REGION
from tests.support.node.kms.region_in_process import ACCESS_KEY, RegionInProcess, region_in_process
from tests.support.node.kms.serving.api.aws_clients import boto, real_time, served
from tests.support.node.kms.serving.api.region import ServingRegion


async def test_both_apis_name_the_very_record() -> None:
    """They give its event id and, in the AWS API, the request id that the caller received."""
    region = ServingRegion()
    real_time(region)
    key = region.add_key()

    def use(kms: Any) -> tuple[Any, Any, Any]:
        unused = kms.get_key_last_usage(KeyId=key.key_id)
        request = kms.encrypt(KeyId=key.key_id, Plaintext=b"x")["ResponseMetadata"]["RequestId"]
        kms.describe_key(KeyId=key.key_id)
        for alias in ("alias/a", f"arn:aws:kms:{REGION}:{key.account}:alias/a"):
            with pytest.raises(ClientError, match="InvalidArnException"):
                kms.get_key_last_usage(KeyId=alias)
        return unused, request, kms.get_key_last_usage(KeyId=key.key_id)

    async with served(region) as url:
        unused, request, used = await trio.to_thread.run_sync(use, boto(url))
    assert unused["KeyLastUsage"] == {}
    assert unused["KeyId"] == key.key_id
    [record] = [record for record in region.spool.records if record.operation == "Encrypt"]
    last = used["KeyLastUsage"]
    assert (last["Operation"], last["KmsRequestId"]) == ("Encrypt", request)
    assert last["CloudTrailEventId"] == event_id(record, CloudTrailWriter("", "", ""))

    async with region.native() as client:
        await client.ask_for("GenerateDataKey", {"KeyId": key.key_id, "NumberOfBytes": 1}, wire.GenerateDataKeyResponse)
        answer = await client.ask_for("GetKeyLastUsage", {"KeyId": key.key_id}, wire.GetKeyLastUsageResponse)
    assert answer.key_last_usage.operation == "GenerateDataKey"
    assert answer.key_last_usage.kms_request_id is None


def kms_at(region: RegionInProcess, name: str) -> Any:
    return boto3.client(
        "kms",
        endpoint_url=f"http://{region.node(name).config.aws.listen}",
        region_name=REGION,
        aws_access_key_id=ACCESS_KEY.access_key_id,
        aws_secret_access_key=ACCESS_KEY.secret,
    )


async def _look_away(_reports: KeyUseReporter) -> None:
    return


@pytest.mark.slow
async def test_all_nodes_know_what_a_stopped_one_did(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node also knows it after a restart, and the event is in the trail that it delivers."""
    monkeypatch.setattr(KeyUseReporter, "look", _look_away)  # Usage is reported only at shutdown.
    async with region_in_process(tmp_path) as region:
        region.environments["n1"] = replace(real_environment(), helpers=SimHelpers())
        await region.found("n0")
        await region.join("n1", az="b", role=MemberRole.LEARNER)
        await region.all_serve(voters=1)
        key = await region.create_key("n0")

        async def last(name: str) -> Any:
            answer = await trio.to_thread.run_sync(lambda: kms_at(region, name).get_key_last_usage(KeyId=key))
            assert answer["TrackingStartDate"] == answer["KeyCreationDate"]
            return answer["KeyLastUsage"]

        assert await last("n0") == {}
        await trio.to_thread.run_sync(lambda: kms_at(region, "n1").encrypt(KeyId=key, Plaintext=b"x"))
        used = await last("n1")
        await region.node("n1").duties.delivery.deliver()
        await region.stop("n1")
        assert await last("n0") == used
        await region.start("n1")
        await region.all_serve(voters=1)
        assert await last("n1") == used
    files = (tmp_path / "n1").rglob("*_CloudTrail_*.json.gz")
    records = [record for file in files for record in json.loads(gzip.decompress(file.read_bytes()))["Records"]]
    [record] = [record for record in records if record["eventID"] == used["CloudTrailEventId"]]
    assert (record["eventName"], record["requestID"]) == ("Encrypt", used["KmsRequestId"])
    assert record["eventTime"] == used["Timestamp"].astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
