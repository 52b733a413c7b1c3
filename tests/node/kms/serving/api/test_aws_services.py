"""AWS's SDK reaches the tagging API, and learns which services aren't offered."""

import json

import pytest
import trio
from botocore.exceptions import ClientError

from keycluster.node.kms.audit.cloudtrail import CloudTrailWriter, render
from tests.support.context_on_memory import REGION, key_arn
from tests.support.node.kms.serving.api.aws_clients import real_time, served
from tests.support.node.kms.serving.api.boto_clients import client
from tests.support.node.kms.serving.api.region import ServingRegion

pytestmark = pytest.mark.slow


async def test_get_resources_is_served_and_recorded_as_the_tagging_apis():
    region = ServingRegion()
    real_time(region)
    keys = [region.change_key(region.add_key().key_id, tags=(("team", "red"),)) for _ in range(2)]

    def find(url):
        pages = client("resourcegroupstaggingapi", url).get_paginator("get_resources")
        return pages.paginate(TagFilters=[{"Key": "team"}], ResourcesPerPage=1).build_full_result()

    async with served(region) as url:
        found = await trio.to_thread.run_sync(find, url)
    assert found["ResourceTagMappingList"] == [
        {"ResourceARN": arn, "Tags": [{"Key": "team", "Value": "red"}]} for arn in sorted(map(key_arn, keys))
    ]
    record = next(one for one in region.spool.records if one.operation == "GetResources")
    event = json.loads(render(record, CloudTrailWriter(REGION, "n0", "run"), ""))
    assert (event["eventSource"], event["readOnly"]) == ("tagging.amazonaws.com", True)
    assert event["requestParameters"]["tagFilters"] == [{"key": "team"}]


@pytest.mark.parametrize(
    ("service", "operation"),
    [
        ("secretsmanager", "list_secrets"),
        ("sns", "list_topics"),
        ("ec2", "describe_regions"),
        ("lambda", "list_functions"),
        ("s3", "list_buckets"),
        ("route53", "list_hosted_zones"),
    ],
)
async def test_another_service_is_refused_by_name_in_each_protocol(service, operation):
    region = ServingRegion()
    real_time(region)
    async with served(region) as url:
        with pytest.raises(ClientError, match=f"The service '{service}' is not offered here"):
            await trio.to_thread.run_sync(getattr(client(service, url), operation))
