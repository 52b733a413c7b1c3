"""Permissions boundaries and session policies: AWS's documented rules, and properties that hold for any policies."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.cluster.policies import PolicyKind, Reason, refusal
from keycluster.cluster.policies.deciding import Limit
from keycluster.cluster.policies.decision import LimitKind
from tests.support.cluster.policies.context import (
    ACCOUNT,
    DEFAULT,
    OTHER,
    ROLE,
    WHO,
    decide,
    identity,
    policy,
    question,
)
from tests.support.full import FULL
from tests.support.policy_region import allow, deny

ROOT, OTHER_ROOT = (f"arn:aws:iam::{account}:root" for account in (ACCOUNT, OTHER))
EVERYTHING, OTHER_THINGS = allow("*"), allow("kms:Sign")
KINDS = (LimitKind.BOUNDARY, LimitKind.SESSION)


def limit(kind, *statements):
    return Limit(kind, tuple(identity(*statements)))


def ask(who, on_key, own=(), limits=(), *, grant="", action="kms:Encrypt", **values):
    return decide(
        question(who, action, **values),
        resource_policy=policy(on_key, PolicyKind.KEY),
        identity_policies=[one for statements in own for one in identity(*statements)],
        limits=limits,
        grant=lambda: grant,
    )


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("who", "named", "is_limited"),
    [
        ("alice", ROOT, True),
        ("alice", WHO["alice"].arn, False),
        ("alice", "*", False),
        ("app", ROOT, True),
        ("app", WHO["app"].identity_arn, True),
        ("app", WHO["app"].arn, False),
        ("app", "*", False),
        ("carol", OTHER_ROOT, True),
        ("carol", WHO["carol"].arn, True),
        ("carol", "*", True),
        ("batch", WHO["batch"].identity_arn, True),
    ],
)
def test_a_limit_applies_unless_the_key_policy_names_the_caller_within_its_account(kind, who, named, is_limited):
    on_key, own = [allow("kms:*", {"AWS": named})], [[EVERYTHING]]
    assert ask(who, on_key, own, [limit(kind, EVERYTHING)]).allowed
    assert ask(who, on_key, own, [limit(kind, OTHER_THINGS)]).allowed is not is_limited
    denied = ask(who, on_key, own, [limit(kind, EVERYTHING, deny("kms:Encrypt"))])
    assert (denied.allowed, denied.reason, denied.limit, denied.statement) == (False, Reason.DENIED, kind, 2)


@pytest.mark.parametrize("kind", KINDS)
def test_a_limit_grants_nothing_and_restricts_grants(kind):
    assert ask("app", DEFAULT, [], [limit(kind, EVERYTHING)]).reason is Reason.NO_IDENTITY_POLICY
    assert ask("app", DEFAULT, [], [limit(kind, EVERYTHING)], grant="g").reason is Reason.GRANTED
    assert ask("app", DEFAULT, [], [limit(kind, OTHER_THINGS)], grant="g").limit is kind


def test_the_boundary_and_one_of_the_session_policies_must_both_allow():
    sessions = Limit(LimitKind.SESSION, (*identity(OTHER_THINGS), *identity(allow("kms:Encrypt"))))
    wide, narrow = limit(LimitKind.BOUNDARY, EVERYTHING), limit(LimitKind.BOUNDARY, OTHER_THINGS)
    assert ask("app", DEFAULT, [[EVERYTHING]], [wide, sessions]).allowed
    assert ask("app", DEFAULT, [[EVERYTHING]], [narrow, sessions]).reason is Reason.OUTSIDE_BOUNDARY
    outside = ask("app", DEFAULT, [[EVERYTHING]], [wide, sessions], action="kms:Decrypt")
    assert outside.reason is Reason.OUTSIDE_SESSION_POLICY


def test_not_principal_never_spares_a_principal_with_a_boundary():
    on_key = [*DEFAULT, deny("kms:Encrypt", NotPrincipal={"AWS": [ROOT, WHO["alice"].arn]})]
    assert ask("alice", on_key, [[EVERYTHING]]).allowed
    assert ask("alice", on_key, [[EVERYTHING]], [limit(LimitKind.BOUNDARY, EVERYTHING)]).reason is Reason.DENIED


@pytest.mark.parametrize(
    ("named", "allowed"), [(ROOT, False), (WHO["app"].identity_arn, False), (WHO["app"].arn, True)]
)
def test_trust_policies_combine_like_key_policies(named, allowed):
    trust = policy([{"Effect": "Allow", "Principal": {"AWS": named}, "Action": "sts:AssumeRole"}], PolicyKind.TRUST)
    verdict = decide(
        question("app", "sts:AssumeRole", ROLE),
        resource_policy=trust,
        identity_policies=identity(EVERYTHING),
        limits=[limit(LimitKind.SESSION, OTHER_THINGS)],
    )
    assert verdict.allowed is allowed


@pytest.mark.parametrize(
    ("kind", "statement", "ending"),
    [
        (LimitKind.BOUNDARY, OTHER_THINGS, "because no permissions boundary allows the kms:Encrypt action"),
        (LimitKind.BOUNDARY, deny("*"), "with an explicit deny in a permissions boundary"),
        (LimitKind.SESSION, OTHER_THINGS, "because no session policy allows the kms:Encrypt action"),
        (LimitKind.SESSION, deny("*"), "with an explicit deny in a session policy"),
    ],
)
def test_denials_have_the_messages_of_aws(kind, statement, ending):
    verdict = ask("app", DEFAULT, [[EVERYTHING]], [limit(kind, statement)])
    assert refusal(question("app", "kms:Encrypt"), verdict).endswith(ending)


STATEMENTS = st.builds(
    lambda effect, action, rest: {"Effect": effect, **action, "Resource": "*", **rest},
    st.sampled_from(["Allow", "Allow", "Allow", "Deny"]),
    st.sampled_from([{"Action": "*"}, {"Action": "kms:En*"}, {"Action": "kms:Sign"}, {"NotAction": "kms:Sign"}]),
    st.sampled_from(
        [
            {},
            {},
            {"Resource": "arn:aws:kms:*:*:key/0*"},
            {"Condition": {"Bool": {"aws:SecureTransport": "true"}}},
            {"Condition": {"StringNotEquals": {"aws:PrincipalType": "User"}}},
        ]
    ),
)
POLICIES = st.lists(STATEMENTS, min_size=1, max_size=2)
NAMES = st.sampled_from([ROOT, ROOT, OTHER_ROOT, "*", WHO["alice"].arn, WHO["app"].arn, WHO["app"].identity_arn])
KEY_POLICIES = st.lists(
    st.builds(lambda statement, name: {**statement, "Principal": {"AWS": name}}, STATEMENTS, NAMES),
    min_size=1,
    max_size=3,
)
LIMIT = st.builds(lambda kind, some: limit(kind, *some), st.sampled_from(KINDS), POLICIES)
LIMITS = st.lists(LIMIT, max_size=2)
EXAMPLES = settings(max_examples=3_000 if FULL else 60, deadline=None)


def allowed_requests(on_key, own, limits):
    key_policy, policies = policy(on_key, PolicyKind.KEY), [one for some in own for one in identity(*some)]
    return {
        (who, action, secure, grant)
        for who in ("alice", "app", "app2", "carol", "batch")
        for action in ("kms:Encrypt", "kms:Sign")
        for secure in ("true", "false")
        for grant in ("", "g")
        if decide(
            question(who, action, **{"aws:SecureTransport": secure}),
            resource_policy=key_policy,
            identity_policies=policies,
            limits=limits,
            grant=lambda found=grant: found,
        ).allowed
    }


@pytest.mark.slow
@EXAMPLES
@given(KEY_POLICIES, st.lists(POLICIES, max_size=3), LIMITS, LIMIT)
def test_a_boundary_or_session_policy_never_allows_more(on_key, own, limits, added):
    assert allowed_requests(on_key, own, [added, *limits]) <= allowed_requests(on_key, own, limits)


@pytest.mark.slow
@EXAMPLES
@given(KEY_POLICIES, st.lists(POLICIES, max_size=2), POLICIES, LIMITS)
def test_detaching_never_allows_more_unless_the_policy_has_a_deny(on_key, own, detached, limits):
    before, after = allowed_requests(on_key, [detached, *own], limits), allowed_requests(on_key, own, limits)
    effects = {statement["Effect"] for statement in detached}
    assert after <= before or "Deny" in effects
    assert before <= after or "Allow" in effects
