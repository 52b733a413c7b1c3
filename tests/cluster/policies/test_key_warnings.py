"""A tagging statement is compiled only by a decision on it, so its author is warned if that would fail."""

import json

import pytest

from keycluster.cluster.policies import PolicyKind, read_policy
from keycluster.cluster.policies.budget import SERVING
from keycluster.cluster.policies.key_warnings import key_warnings


def outside(ranges):
    return {"NotIpAddress": {"aws:SourceIp": [f"2001:db8:{number}::/48" for number in range(ranges)]}}


@pytest.mark.parametrize(
    ("condition", "warning"),
    [
        (outside(100), ""),
        (outside(200), "too complex, so tag:GetResources is always denied"),
        ({"StringNotEquals": {"aws:SourceVpce": "vpce-1"}}, "denies every call of tag:GetResources"),
    ],
)
def test_a_tagging_statement_that_denies_every_call_is_named(condition, warning):
    statement = {"Effect": "Deny", "Action": "tag:GetResources", "Resource": "*", "Condition": condition}
    document = read_policy(
        json.dumps({"Version": "2012-10-17", "Statement": statement}), PolicyKind.IDENTITY, SERVING.for_stored_policy()
    )
    assert [warning in found.message for found in key_warnings(document, None)] == [True] * bool(warning)
