"""CloudTrail's operations at the AWS API: AWS's SDK finds the caller's own trail, and the key that signs it."""

from typing import Any

import boto3
import pytest
import trio
from botocore.exceptions import ClientError

from keycluster.cluster.schema.audit.digests import AuditChainRecord, DigestKeyRecord, DigestRecord
from keycluster.cluster.schema.records import ONLY_ROW, Table, account_row
from keycluster.cluster.types import SECOND, LogIndex
from keycluster.node.kms.audit.cloudtrail import CloudTrailWriter, render
from tests.support.context_on_memory import ACCOUNT, NOW, OTHER_ACCOUNT, REGION
from tests.support.node.kms.serving.api.aws_clients import connected, real_time, served
from tests.support.node.kms.serving.api.region import ACCESS_KEY, SECRET, ServingRegion


def cloudtrail(url: str, secret: str = SECRET) -> Any:
    return boto3.client(
        "cloudtrail",
        endpoint_url=url,
        region_name=REGION,
        aws_access_key_id=ACCESS_KEY,
        aws_secret_access_key=secret,
    )


def sign_trail_of(region: ServingRegion, account: str, bucket: str) -> None:
    digest = DigestRecord(bucket, "kms/", NOW, NOW, LogIndex(1), b"h" * 32, b"s")
    region.put(Table.AUDIT_CHAINS, account_row(account), AuditChainRecord(newest=digest))  # type: ignore[arg-type]


async def test_caller_finds_its_own_trail_and_the_key() -> None:
    """The trail appears after the first digest. Other accounts' trails aren't shown."""
    region = ServingRegion()
    real_time(region)
    sign_trail_of(region, OTHER_ACCOUNT, "others")

    def use(client: Any) -> tuple[list[Any], list[Any]]:
        trails = client.describe_trails()["trailList"]
        assert client.describe_trails(trailNameList=["another"])["trailList"] == []
        return trails, client.list_public_keys(StartTime=0, EndTime=1)["PublicKeyList"]

    async with served(region) as url:
        assert await trio.to_thread.run_sync(use, cloudtrail(url)) == ([], [])
        sign_trail_of(region, ACCOUNT, "trails")
        region.put(Table.DIGEST_KEY, ONLY_ROW, DigestKeyRecord(b"public", b"sealed", NOW))
        (trail,), (key,) = await trio.to_thread.run_sync(use, cloudtrail(url))
    assert trail["TrailARN"] == f"arn:aws:cloudtrail:{REGION}:{ACCOUNT}:trail/keycluster"
    assert (trail["S3BucketName"], trail["S3KeyPrefix"]) == ("trails", "kms")
    assert trail["IsMultiRegionTrail"] is False
    assert key["Value"] == b"public"


async def test_only_these_two_are_offered_and_signatures_are_checked() -> None:
    """A signature for KMS isn't valid for CloudTrail."""
    region = ServingRegion()
    real_time(region)

    def refused(client: Any, operation: str) -> str:
        with pytest.raises(ClientError) as failure:
            getattr(client, operation)()
        return str(failure.value.response["Error"]["Code"])

    async with served(region) as url:
        run = trio.to_thread.run_sync
        assert await run(refused, cloudtrail(url), "list_trails") == "UnknownOperationException"
        assert await run(refused, cloudtrail(url, "wrong"), "describe_trails") == "InvalidSignatureException"
    target = {"X-Amz-Target": "com.amazonaws.cloudtrail.v20131101.CloudTrail_20131101.DescribeTrails"}
    async with connected(region) as client:
        answer = await client.post("", headers=target, at=region.applied.time / SECOND)  # type: ignore[operator]
        assert answer.code == "InvalidSignatureException"


async def test_its_records_are_cloudtrails() -> None:
    """They have CloudTrail's event source and are marked as reads."""
    region = ServingRegion()
    real_time(region)
    async with served(region) as url:
        await trio.to_thread.run_sync(cloudtrail(url).describe_trails)
    text = render(region.spool.records[0], CloudTrailWriter(REGION, "n1", "life"), "")
    assert b'"eventSource":"cloudtrail.amazonaws.com"' in text
    assert b'"readOnly":true' in text
