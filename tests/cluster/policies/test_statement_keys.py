"""From version 3 on, policies written for AWS are accepted unless an unknown condition key could allow more."""

import json
from fnmatch import fnmatchcase

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.wire.errors import MalformedPolicyDocumentException
from tests.support.cluster.policies.context import (
    ACCOUNT,
    DEFAULT,
    ISSUER,
    ROLE,
    decide,
    identity,
    policy,
    question,
    read_policy,
)

VPCE, MFA = "aws:SourceVpce", "aws:MultiFactorAuthPresent"
ALIASES = f"arn:aws:kms:us-west-2:{ACCOUNT}:alias/"


def statement(effect="Allow", **elements):
    action = {} if "NotAction" in elements else {"Action": "kms:*"}
    resource = {} if "NotResource" in elements else {"Resource": "*"}
    return {"Effect": effect, **action, **resource, **elements}


def read(*statements, kind=PolicyKind.IDENTITY, **options):
    return read_policy(json.dumps({"Version": "2012-10-17", "Statement": statements}), kind, **options)


def allows(*statements, action="kms:Encrypt", **values):
    asked, key_policy = question("alice", action, **values), policy(DEFAULT, PolicyKind.KEY)
    return decide(asked, resource_policy=key_policy, identity_policies=identity(*statements)).allowed


@pytest.mark.parametrize(
    ("elements", "key"),
    [
        ({"Condition": {"StringEquals": {VPCE: "vpce-1"}}}, VPCE),
        ({"Condition": {"ForAnyValue:StringLike": {"kms:Mistyped": "*"}}}, "kms:Mistyped"),
        ({"Condition": {"StringLike": {"kms:RecipientAttestation:PCR1": "*"}}}, "kms:RecipientAttestation:PCR1"),
        ({"Condition": {"StringLike": {"aws:username": "*${id.example.com:email}"}}}, "id.example.com:email"),
        ({"Resource": "arn:aws:kms:*:*:*${aws:SourceVpce}"}, VPCE),
    ],
)
def test_an_unknown_key_in_a_plain_allow_allows_nothing(elements, key):
    assert read(statement(**elements)).statements[0].unknown_keys == (key,)
    assert not allows(statement(**elements))
    for refused in ({"version": 2}, {"effect": "Deny"}):
        with pytest.raises(MalformedPolicyDocumentException, match=f"{key} is never known here"):
            read(statement(refused.get("effect", "Allow"), **elements), version=refused.get("version", 3))


@pytest.mark.parametrize(
    "elements",
    [
        {"Condition": {"StringEqualsIfExists": {VPCE: "vpce-1"}}},
        {"Condition": {"Null": {VPCE: "false"}}},
        {"Condition": {"ForAllValues:StringEquals": {VPCE: "vpce-1"}}},
        {"Condition": {"StringNotEquals": {VPCE: "vpce-1"}}},
        {"Condition": {"ForAnyValue:StringNotLike": {VPCE: "vpce-1"}}},
        {"Condition": {"NotIpAddress": {"aws:VpcSourceIp": "10.0.0.0/8"}}},
        {"Condition": {"StringEquals": {"SourceVpce": "vpce-1"}}},
        {"Condition": {"StringNotEquals": {"aws:username": "${aws:SourceVpce}"}}},
        {"Condition": {"StringEquals": {"aws:username": "${aws:SourceVpce, 'alice'}"}}},
        {"NotResource": ALIASES + "${aws:SourceVpce}"},
        {"Action": ["kms:*", "s3:*"], "Condition": {"StringNotEquals": {"ksm:ViaService": "a"}}},
        {"Action": ["kms:*", "ec2:*"], "Condition": {"Null": {"ec2:SourceInstanceARN": "true"}}},
    ],
)
def test_an_unknown_key_is_rejected_where_its_absence_could_allow_more(elements):
    with pytest.raises(MalformedPolicyDocumentException, match="is never known here") as refused:
        read(statement(**elements))
    assert "accepted only in an Allow" in refused.value.reason


def test_a_resource_that_an_allow_may_have_is_still_rejected_in_a_later_deny():
    resource = ALIASES + "${aws:SourceVpce}"
    with pytest.raises(MalformedPolicyDocumentException, match="is never known here"):
        read(statement(Resource=resource), statement("Deny", Resource=resource))


OPERATORS = st.tuples(
    st.sampled_from(["", "ForAnyValue:", "ForAllValues:"]),
    st.sampled_from(["StringEquals", "StringNotEquals", "StringLike", "StringNotLike"]),
    st.sampled_from(["", "IfExists"]),
).map("".join)
CONDITIONS = st.dictionaries(
    OPERATORS,
    st.dictionaries(
        st.sampled_from([VPCE, "aws:username"]),
        st.sampled_from(["alice", "b", "*", "${aws:SourceVpce}", "${aws:SourceVpce, 'alice'}"]),
        min_size=1,
        max_size=1,
    ),
    max_size=1,
)
STATEMENTS = st.builds(statement, st.sampled_from(["Allow", "Allow", "Deny"]), Condition=CONDITIONS)


@settings(max_examples=100)
@given(st.lists(STATEMENTS, min_size=1, max_size=2))
def test_an_accepted_policy_allows_no_more_than_it_would_with_any_value_of_the_key(statements):
    try:
        is_allowed = allows(*statements)
    except MalformedPolicyDocumentException:
        return
    known = json.loads(json.dumps(statements).replace(VPCE, "aws:SourceIdentity"))
    assert not is_allowed or all(allows(*known, **{"aws:SourceIdentity": value}) for value in ("alice", "b", "c"))


OF_OTHER_SERVICES = [
    statement("Deny", Action="s3:PutObject", Condition={"StringNotEquals": {"s3:x-amz-acl": "private"}}),
    statement("Deny", Action=["ec2:*", "S3:*"], Condition={"BoolIfExists": {MFA: False}}),
    statement(Action="ec2:CreateTags", Condition={"StringEquals": {"aws:TagKeys": "team"}}),
    statement(Action="iot:Publish", Resource="arn:aws:iot:*:*:topic/${iot:Connection.Thing.ThingName}"),
]


@pytest.mark.parametrize("other", OF_OTHER_SERVICES)
def test_a_statement_for_other_services_never_matches(other):
    assert read(other).steps == 0
    assert not allows(other)
    assert allows(other, statement())
    with pytest.raises(MalformedPolicyDocumentException):
        read(other, version=2)


@pytest.mark.parametrize(
    "elements",
    [{"Resource": "bucket"}, {"Resource": []}, {"Condition": {"StringIs": {"s3:prefix": "a"}}}, {"Condition": []}],
)
def test_a_statement_for_other_services_needs_valid_syntax(elements):
    with pytest.raises(MalformedPolicyDocumentException):
        read(statement(Action="s3:*", **elements))


@pytest.mark.parametrize(
    ("statements", "allowed"),
    [
        ([statement(NotAction="s3:*")], True),
        ([statement(NotAction=["s3:*", "kms:Enc*"])], False),
        ([statement(), statement("Deny", NotAction=["s3:*", "ec2:*"])], False),
        ([statement(), statement("Deny", NotAction=["s3:*", "kms:*"])], True),
        ([statement(Action=["s3:*", "*"])], True),
        ([statement(Action=["s3:*", "KMS:Encrypt"], Resource=["arn:aws:s3:::b/*", "arn:aws:kms:*"])], True),
        ([statement(Action="*", Resource="arn:aws:s3:::*")], False),
        ([statement(Action="*", NotResource="arn:aws:s3:::*")], True),
        ([statement(Action=["s3:*", "kms:*"], Condition={"StringLike": {"s3:prefix": "*"}})], False),
        ([statement(Action=["s3:*", "kms:*"], Condition={"StringLikeIfExists": {"s3:prefix": "a"}})], True),
        ([statement(), statement("Deny", Action=["s3:*", "kms:*"], Condition={"Null": {"s3:prefix": True}})], False),
    ],
)
def test_wildcards_and_exclusions_still_apply_beside_other_services(statements, allowed):
    assert allows(*statements) is allowed


@pytest.mark.parametrize("others", [[], ["kms:Encrypt"]])
@pytest.mark.parametrize("element", ["Action", "NotAction"])
def test_tagging_actions_cost_no_more_to_read_than_another_services(element, others):
    tagging, ignored = (read(statement(**{element: [f"{name}:*e?R*", *others]})) for name in ("tag", "ec2"))
    assert tagging.read_steps == ignored.read_steps


@settings(max_examples=300)
@given(st.tuples(*(st.sampled_from([one] * 8 + ["?", "*", "**", f"*{one}", "", "e"]) for one in "getresources")))
def test_a_pattern_names_get_resources_as_a_shell_would(pieces):
    pattern = "".join(pieces)
    asked, policies = question("alice", "tag:GetResources", "*"), identity(statement(Action=f"TAG:{pattern}"))
    is_allowed = decide(asked, resource_policy=None, identity_policies=policies).allowed
    assert is_allowed is fnmatchcase("getresources", pattern)


def test_an_inline_policy_may_be_in_the_older_language_which_has_no_variables():
    text = json.dumps({"Statement": statement(Resource=ALIASES + "${aws:username}")})
    assert read_policy(text, PolicyKind.IDENTITY).statements[0].is_static
    with pytest.raises(MalformedPolicyDocumentException, match="must be version 2012-10-17"):
        read_policy(text, PolicyKind.IDENTITY, version=2)


@pytest.mark.parametrize("claim", ["iss", "job_workflow_ref", "cognito:groups", "https://example.com/Team"])
@pytest.mark.parametrize("operator", ["StringEquals", "ForAnyValue:StringEquals"])
def test_a_trust_policy_can_test_any_claim(claim, operator):
    name = f"{ISSUER}:{claim}"
    trust = {
        "Effect": "Allow",
        "Action": "sts:AssumeRoleWithWebIdentity",
        "Principal": {"Federated": f"arn:aws:iam::{ACCOUNT}:oidc-provider/{ISSUER}"},
    }
    tests = {"Condition": {operator: {name: "a"}}}

    def admitted(*statements):
        compiled = policy(statements, PolicyKind.TRUST)
        asked = (question("token", trust["Action"], ROLE, **values) for values in ({name: "a"}, {name: "b"}, {}))
        return [decide(one, resource_policy=compiled).allowed for one in asked]

    assert admitted(trust | tests) == [True, False, False]
    assert admitted(trust, trust | tests | {"Effect": "Deny"}) == [False, True, True]
    with pytest.raises(MalformedPolicyDocumentException, match="is never known here"):
        read(trust | tests, kind=PolicyKind.TRUST, version=2)


@pytest.mark.parametrize(
    "key",
    ["aws:PrincipalOrgID", "aws:PrincipalTag/team", "iam:PolicyARN", "iam:PassedToService", "aws:SourceOrgID"],
)
def test_a_key_of_version_3_may_be_in_a_deny_only_from_then_on(key):
    denies = statement("Deny", Condition={"StringNotEquals": {key: "a"}})
    assert not allows(statement(), denies)
    with pytest.raises(MalformedPolicyDocumentException, match=f"{key} is never known here"):
        read(denies, version=2)


@pytest.mark.parametrize("key", [MFA, "aws:MultiFactorAuthAge", f"{ISSUER}:sub", "dex:5556/a:aud"])
def test_a_key_of_version_4_costs_a_stored_allow_the_same_and_may_be_in_a_deny(key):
    tests = {"Condition": {"Bool": {key: "false"}}}
    old, new = (read(statement(**tests), version=version) for version in (3, 4))
    assert (old.steps, old.read_steps) == (new.steps, new.read_steps)
    assert (old.statements[0].unknown_keys, new.statements[0].unknown_keys) == ((key,), (key,) * key.endswith("Age"))
    assert not allows(statement(), statement("Deny", Condition={"Null": {key: "true"}}))
    with pytest.raises(MalformedPolicyDocumentException, match="is never known here"):
        read(statement("Deny", **tests), version=3)


@pytest.mark.parametrize("key", [f"https://{ISSUER}:sub", "kms:sub", f"{ISSUER}:email"])
def test_other_claims_and_mistyped_issuers_stay_unknown(key):
    with pytest.raises(MalformedPolicyDocumentException, match="is never known here"):
        read(statement("Deny", Condition={"StringEquals": {key: "a"}}))
