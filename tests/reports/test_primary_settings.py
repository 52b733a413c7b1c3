"""A primary's policy is copied to a replica only if each Deny means the same there."""

import json

import pytest

from keycluster.reports.primary_settings import why_not_copyable

USER_ID = "AIDAEXAMPLEEXAMPLE123"


def condition(key, *values):
    return {"Condition": {"StringLike": {key: list(values)}}}


@pytest.mark.parametrize(
    ("elements", "reason"),
    [
        ({}, None),
        ({"Resource": "arn:aws:kms:*:123456789012:key/*"}, None),
        ({"Resource": "arn:aws:kms:east:123456789012:key/*"}, "no Resource in west"),
        (condition("aws:RequestedRegion", "east"), "a condition on east"),
        (condition("kms:ViaService", "s3.east.amazonaws.com"), "a condition on east"),
        (condition("aws:RequestedRegion", "east", "west"), None),
        (condition("aws:PrincipalTag/team", "north-east", "eastern"), None),
        (condition("aws:userid", USER_ID), "unique id"),
        (condition("aws:userid", "AROAEXAMPLEEXAMPLE123:*"), "unique id"),
        (condition("aws:userid", "*:batch"), None),
        (condition("kms:ResourceAliases", "alias/cards"), "aliases"),
    ],
)
def test_only_a_regional_deny_is_refused(elements, reason):
    def check(effect):
        statement = {"Effect": effect, "Principal": "*", "Action": "kms:Decrypt", "Resource": "*"} | elements
        return why_not_copyable(json.dumps({"Statement": statement}), home="east", region="west")

    assert check("Allow") is None
    assert check("Deny") is None if reason is None else reason in check("Deny")
