"""The key that an audit record names."""

import json
from typing import Any

import pytest

from keycluster.node.kms.audit.cloudtrail import FIRST_LINK, CloudTrailWriter, render
from tests.support.trail.reading.delivered import arn, record

KEY = "12345678-12ab-34cd-56ef-1234567890ab"


@pytest.mark.parametrize(
    ("operation", "parameters", "resource"),
    [
        ("EnableKey", (KEY,), arn(KEY)),
        ("EnableKey", (arn(KEY),), arn(KEY)),
        ("CreateAlias", ("alias/orders", KEY), arn(KEY)),
        ("DescribeKey", ("alias/orders",), None),
        ("DescribeKey", ("made up",), None),
        ("ListKeys", (None, None), None),
    ],
)
def test_key_is_named_by_its_arn(operation: str, parameters: tuple[Any, ...], resource: str | None) -> None:
    """Unless the request used an alias, the record has the ARN, so that searches and counts need only one name."""
    made = record(1, "2026-12-20T04:00", operation, parameters=parameters)
    event = json.loads(render(made, CloudTrailWriter("us-east-1", "n1", "a"), FIRST_LINK))
    assert [one["ARN"] for one in event.get("resources", [])] == ([] if resource is None else [resource])
