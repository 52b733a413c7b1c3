"""A region explains why it refuses a replica's policy, without naming another account's users."""

import json

import pytest
from msgspec.structs import replace

from keycluster.cluster.schema.records import ONLY_ROW, Table, store
from keycluster.cluster.schema.region.records import load_region
from tests.support.cluster.related_regions import A, B, RelatedRegions, replicate
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT

OWN, FOREIGN = f"arn:aws:iam::{ACCOUNT}:role/app", f"arn:aws:iam::{OTHER_ACCOUNT}:user/ann"
MISSING = f"which doesn't exist in region {B}. IAM is regional: create it there, or remove it from the policy."


@pytest.mark.parametrize(
    ("version", "principals", "expected"),
    [
        (4, [OWN], f"The replica's policy names {OWN}, {MISSING}"),
        (4, [FOREIGN, OWN], f"The replica's policy names {OWN}, {MISSING}"),
        (4, [FOREIGN], f"The replica's policy names a user or role of another account, {MISSING}"),
        (3, [OWN], "Policy contains a statement with one or more invalid principals."),
    ],
)
def test_a_missing_principal_is_explained(version, principals, expected):
    regions = RelatedRegions()
    store(regions[B].state, Table.REGION, ONLY_ROW, replace(load_region(regions[B].state), version=version))
    statement = {"Effect": "Allow", "Principal": {"AWS": principals}, "Action": "kms:*", "Resource": "*"}
    regions.run(A, replicate(B, policy=json.dumps({"Statement": [statement]})))
    refusal = regions.config(A).refusal
    assert (refusal.code, refusal.message) == ("MalformedPolicyDocumentException", expected)
