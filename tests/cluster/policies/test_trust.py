"""A new trust policy must limit a shared issuer to one customer, and test only keys that its requests can have."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.cluster.policies import AccessRequest, PolicyKind, web_identity
from keycluster.cluster.policies.operators import OPERATORS
from keycluster.cluster.policies.shared_issuers import SHARED_ISSUERS
from keycluster.cluster.policies.trust import trust_problem
from tests.support.cluster.policies.context import ACCOUNT, ISSUER, ROLE, decide, policy
from tests.support.paths import TESTS

GITHUB, ACTION = "token.actions.githubusercontent.com", "sts:AssumeRoleWithWebIdentity"
PULUMI = "api.pulumi.com/oidc"
SUB, OURS = f"{GITHUB}:sub", "repo:example/shop:*"
OPEN, NEVER = "lacks the required customer test", "can never match"


def provider(issuer):
    return f"arn:aws:iam::{ACCOUNT}:oidc-provider/{issuer}"


def trusting(condition, issuer=GITHUB, **elements):
    principal = {"Federated": provider(issuer)}
    return {"Effect": "Allow", "Principal": principal, "Action": ACTION, "Condition": condition} | elements


def problem(*statements):
    return trust_problem(policy(statements, PolicyKind.TRUST).document)


SAFE = trusting({"StringLike": {SUB: OURS}})
OF_ACCOUNT = {"Principal": {"AWS": ACCOUNT}, "Action": "sts:AssumeRole"}


@pytest.mark.parametrize("listed", SHARED_ISSUERS)
def test_each_shared_issuer_needs_its_claim_and_the_errors_example_is_accepted(listed):
    for issuer in (listed, f"{listed}/", listed.upper()):
        assert SHARED_ISSUERS[listed][0].example in problem(trusting({}, issuer))
        for claim in SHARED_ISSUERS[listed]:
            key = claim.key.replace("oidc", issuer)
            assert not problem(trusting({"StringLike": {key: claim.example}}, issuer))
            assert OPEN in problem(trusting({"StringLike": {key: claim.example[:5] + "*"}}, issuer))
    assert listed.partition("/")[0] in (TESTS.parent / "docs/reference/policies.md").read_text()


def test_an_owners_id_alone_is_rejected_as_at_aws_and_the_error_names_both_remedies():
    of_owner = {"StringEquals": {f"{GITHUB}:repository_owner_id": "7"}}
    for part in (SUB, f"{GITHUB}:job_workflow_ref", "other claims"):
        assert part in problem(trusting(of_owner))
    assert not problem(trusting(of_owner | {"StringLike": {SUB: ["repo:example/*", "repo:example@7/*"]}}))


@pytest.mark.parametrize(
    "condition",
    [
        {"StringEquals": {f"{GITHUB}:aud": "sts.amazonaws.com"}},
        *({"StringLike": {SUB: value}} for value in ("*", "?*", "repo:*/shop:*", "repo:example*", [OURS, "repo:*"])),
        {"StringLike": {SUB: "environment:production:*"}},
        {"StringEquals": {SUB: f"${{{SUB}}}"}},
        {"StringLike": {SUB: "repo:${sts:RoleSessionName}/*"}},
        *({operator: {SUB: OURS}} for operator in ("StringLikeIfExists", "StringNotLike")),
        {"Null": {SUB: "false"}},
        {"StringEquals": {SUB: "environment:production"}},
        {"ForAllValues:StringLike": {f"{GITHUB}:job_workflow_ref": "example/*"}},
        {"ForAllValues:StringLike": {f"{GITHUB}:subject": OURS}},
    ],
    ids=str,
)
def test_one_ineffective_statement_among_several_is_named(condition):
    assert f"Statement 2 {OPEN}" in problem(SAFE, trusting(condition), SAFE)


@pytest.mark.parametrize(
    ("statement", "told"),
    [
        (trusting({"StringLike": {f"https://{ISSUER}:sub": "a"}}, ISSUER), "without https://"),
        (trusting({"StringNotLike": {SUB: OURS}}, ISSUER), "doesn't name that issuer"),
        (trusting({"StringLike": {SUB: OURS}}, "gitlab.com"), OPEN),
        (trusting({"StringLike": {f"{GITHUB}:subject": OURS}}, Effect="Deny"), "is called sub"),
        (trusting({"StringEqualsIfExists": {"sts:ExternalId": "a"}}, ISSUER), NEVER),
        (trusting({"StringNotEquals": {"kms:KeySpec": "a"}}, **OF_ACCOUNT), NEVER),
        (trusting({"StringEquals": {"sts:Exter\x1bnalId": "a"}}, **OF_ACCOUNT), r"\x1b"),
        (trusting({"ForAllValues:StringLike": {f"{ISSUER}:gruops": "a"}}, ISSUER), "every token that lacks"),
        *(
            (trusting({"ForAllValues:StringLike": {f"{ISSUER}:gruops": "a"}, "Null": null}, ISSUER), "every token that")
            for null in ({f"{ISSUER}:sub": False}, {f"{ISSUER}:gruops": True})
        ),
    ],
)
def test_a_key_that_can_never_match_is_named(statement, told):
    assert told in problem(SAFE, statement)


@pytest.mark.parametrize(
    "statement",
    [
        trusting({}, ISSUER),
        trusting({"ForAllValues:StringEquals": {SUB: ["repo:example/shop:pull_request", "repository_owner:example"]}}),
        trusting({"StringEquals": {f"{PULUMI}:aud": "a"}, "StringNotEqualsIfExists": {f"{PULUMI}:env": "b"}}, PULUMI),
        trusting({}, f"{GITHUB}/enterprise"),
        trusting({}, Action="sts:TagSession"),
        trusting({"StringNotLike": {SUB: OURS}}, Effect="Deny", Principal="*"),
        trusting({"ForAnyValue:StringLike": {SUB.upper(): ["repo:example@*", "repository_owner_id:7:*"]}}),
        trusting({"StringLike": {SUB: OURS}, "ForAllValues:StringEquals": {f"{GITHUB}:environment": "a"}}),
        trusting({"ForAllValues:StringLike": {f"{ISSUER}:groups": "a"}, "Null": {f"{ISSUER}:groups": False}}, ISSUER),
        trusting({"Bool": {"aws:MultiFactorAuthPresent": True}, "StringEquals": {"sts:ExternalId": "a"}}, **OF_ACCOUNT),
    ],
)
def test_usual_statements_are_accepted(statement):
    assert not problem(SAFE, statement)


@settings(max_examples=200, deadline=None)
@given(
    st.sampled_from([name for name in OPERATORS if name.startswith("String")]),
    st.sampled_from(["", "repo:", "repo:example", "repo:example/"]),
    st.lists(st.sampled_from(["*", "?", "/", ":", f"${{{SUB}}}"]), max_size=3).map("".join),
)
def test_no_accepted_condition_admits_a_stranger(operator, start, end):
    compiled = policy([trusting({operator: {SUB: start + end}})], PolicyKind.TRUST)
    subject = ("repo:example2/example:ref:refs/heads/example/a",)
    asked = AccessRequest(web_identity(provider(GITHUB)), ACTION, ROLE, ACCOUNT, lambda *_: subject)
    assert trust_problem(compiled.document) or not decide(asked, resource_policy=compiled).allowed


OTHER = "other.example.net"
OF_BOTH = {"Principal": {"Federated": [provider(ISSUER), provider(OTHER)]}}


@pytest.mark.parametrize(
    "statement",
    [
        trusting({"StringEqualsIfExists": {f"{ISSUER}:sub": "a"}}, **OF_BOTH),
        trusting({"StringNotEquals": {f"{ISSUER}:sub": "a"}}, **OF_BOTH),
        trusting({"StringEqualsIfExists": {f"{ISSUER}:sub": "a", f"{OTHER}:gruops": "a"}}, **OF_BOTH),
        trusting(
            {"ForAllValues:StringLike": {SUB: OURS}}, Principal={"Federated": [provider(GITHUB), provider(OTHER)]}
        ),
        trusting({"ForAllValues:StringLike": {f"{OTHER}:subject": "a"}, "StringEquals": {f"{OTHER}:azp": "a"}}, OTHER),
    ],
)
def test_the_subjects_of_each_named_issuer_must_be_restricted(statement):
    assert "every token that lacks" in problem(statement)
    assert f"from '{OTHER}'" in problem(statement)


@pytest.mark.parametrize(
    "condition",
    [
        {"StringEqualsIfExists": {f"{ISSUER}:sub": "a", f"{OTHER}:sub": "b"}},
        {"StringEquals": {f"{ISSUER}:sub": "a"}},
        {"StringEqualsIfExists": {f"{ISSUER}:sub": "a"}, "StringEquals": {f"{ISSUER}:aud": "a"}},
        {"ForAllValues:StringLike": {f"{ISSUER}:groups": "a"}, "Null": {f"{ISSUER}:groups": False}},
    ],
)
def test_two_issuers_are_accepted_if_each_is_restricted_or_cannot_match(condition):
    assert not problem(trusting(condition, **OF_BOTH))
