"""A name that a region can be founded with works wherever a region is named."""

import json
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from keycluster.cluster.authorisation.stored_policies import read_new_policy
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.region_names import REGION_NAME, STORED_REGION_NAME
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire import admin, operations
from keycluster.cluster.wire.errors import ValidationException
from keycluster.cluster.wire.validate import Validator


def requests(name):
    return (
        admin.OfferRegionLinkRequest(peer_region=name),
        operations.ReplicateKeyRequest(key_id="k", replica_region=name),
        operations.UpdatePrimaryRegionRequest(key_id="k", primary_region=name),
    )


@settings(max_examples=25)
@example("frankfurt")
@given(st.text("az09-", min_size=1, max_size=32).filter(REGION_NAME.fullmatch))
def test_a_valid_name_fits_requests_formats_and_policies(name):
    for request in requests(name):
        Validator(type(request)).check(request)
    assert STORED_REGION_NAME.fullmatch(name)
    statement = {"Effect": "Allow", "Action": "kms:*", "Resource": f"arn:aws:kms:{name}:123456789012:key/*"}
    read_new_policy(json.dumps({"Version": "2012-10-17", "Statement": statement}), PolicyKind.IDENTITY, KNOWN.newest)


@pytest.mark.parametrize("name", ["", "Frankfurt", "1a", "a-", "a:b", "a\n", "a" * 33])
def test_all_requests_reject_an_invalid_name(name):
    for request in requests(name):
        with pytest.raises(ValidationException):
            Validator(type(request)).check(request)


def test_the_helm_chart_has_the_same_rule():
    schema = json.loads((Path(__file__).parents[2] / "deploy/helm/keycluster/values.schema.json").read_text())
    assert schema["properties"]["region"]["pattern"] == REGION_NAME.pattern
