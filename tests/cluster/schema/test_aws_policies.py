"""The built-in managed policies allow what AWS's published ones do, among the actions that a region serves."""

import json
from fnmatch import fnmatchcase

import pytest
from moto.iam.aws_managed_policies import aws_managed_policies_data

from keycluster.cluster import features
from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.iam.attachments import AttachUserPolicy
from keycluster.cluster.schema.iam.aws_policies import (
    BUILT_IN,
    OWN_READS,
    REVISED,
    WITH_CERTIFICATES,
    aws_policy_document,
)
from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire.access import GetIdentityAccessRequest, GetKeyAccessRequest
from keycluster.node.kms.serving.handlers.audit.trails import TRAIL_HANDLERS
from tests.support.policy_region import PolicyRegion

SERVED = {
    action
    for one in (*OPERATIONS.values(), *(each[0] for each in TRAIL_HANDLERS))
    for action in (one.action, one.destination_action)
    if action and one.plane is not Plane.OPERATOR
}


def listed(value):
    return value if isinstance(value, list) else [value]


def allowed(document):
    found = set()
    for statement in listed(document["Statement"]):
        patterns = listed(statement.get("Action", statement.get("NotAction")))
        named = {action for action in SERVED if any(fnmatchcase(action.lower(), each.lower()) for each in patterns)}
        if statement["Effect"] == "Allow":
            found |= named if "Action" in statement else SERVED - named
    return found


def test_they_match_the_published_policies_except_for_the_listed_actions():
    published = {(one["Path"] + name)[1:]: one for name, one in json.loads(aws_managed_policies_data).items()}
    for path, text in (BUILT_IN | REVISED | WITH_CERTIFICATES).items():
        own, of_aws = allowed(json.loads(text)), allowed(published[path]["Document"])
        assert of_aws <= own, path
        assert own - of_aws <= set(OWN_READS.split()), path


@pytest.mark.parametrize("name", ["SecurityAudit", "ReadOnlyAccess"])
def test_a_revised_policy_applies_once_the_version_rises(name):
    region = PolicyRegion(version=features.REVISED_AWS_POLICIES.since - 1)
    auditor, request = region.user("auditor"), GetKeyAccessRequest(key_id=region.key())
    region.change(AttachUserPolicy("auditor", f"arn:aws:iam::aws:policy/{name}"))
    assert not region.may(auditor, request)
    region.machine.apply_payload(encode_version(features.REVISED_AWS_POLICIES.since), EntryKind.VERSION)
    region.hear()
    assert region.may(auditor, request)


@pytest.mark.parametrize("path", WITH_CERTIFICATES)
def test_an_older_region_keeps_its_documents_for_readers(path):
    arn, since = f"arn:aws:iam::aws:policy/{path}", features.CERTIFICATE_LOGINS.since
    assert aws_policy_document(arn, lambda: since - 1) == REVISED[path]
    assert "rolesanywhere:ListProfiles" in allowed(json.loads(aws_policy_document(arn, lambda: since)))


@pytest.mark.parametrize(("name", "may"), [("PowerUserAccess", False), ("IAMReadOnlyAccess", True)])
def test_only_readers_of_iam_get_the_report_on_identities(name, may):
    region = PolicyRegion()
    user = region.user("user")
    region.change(AttachUserPolicy("user", f"arn:aws:iam::aws:policy/{name}"))
    assert region.may(user, GetIdentityAccessRequest()) is may
