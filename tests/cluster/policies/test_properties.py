"""Properties that hold for all policies and requests."""

import json
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.cluster.policies import AccessRequest, Decision, Policy, PolicyKind, Reason
from keycluster.cluster.wire.errors import LimitExceededException, MalformedPolicyDocumentException
from tests.support.cluster.policies.context import (
    ACCOUNT,
    KEY,
    OTHER,
    WHO,
    decide,
    identity,
    policy,
    question,
    read_policy,
)

quick = settings(max_examples=60, deadline=None)

PRINCIPALS = [
    "*",
    ACCOUNT,
    OTHER,
    f"arn:aws:iam::{ACCOUNT}:user/alice",
    f"arn:aws:iam::{ACCOUNT}:role/app",
    f"arn:aws:sts::{ACCOUNT}:assumed-role/app/s1",
    f"arn:aws:iam::{OTHER}:user/carol",
]
TEXTS = ["", "a", "b", "A*", "${aws:username}", "${aws:username, 'a'}", "*", "a?"]
ARN = "arn:aws:iam::*:user/${aws:username}"
VALUES = {
    "StringEquals": TEXTS,
    "StringNotLike": TEXTS,
    "StringLikeIfExists": TEXTS,
    "StringNotEqualsIgnoreCase": TEXTS,
    "NumericLessThan": ["5", "7.5"],
    "DateGreaterThanEquals": ["2026-12-20", "1766239893"],
    "Bool": ["true"],
    "BinaryEquals": ["YQ=="],
    "NotIpAddress": ["10.0.0.0/8", "::/0"],
    "ArnLike": [ARN, "arn:aws:iam::${kms:EncryptionContext:x}:user/a"],
    "Null": ["true", "false"],
}
"""Sample operators, with values that a policy may give them."""
CONDITIONS = st.lists(
    st.sampled_from(sorted(VALUES)).flatmap(
        lambda operator: st.tuples(
            st.just(operator),
            st.dictionaries(
                st.sampled_from(["kms:EncryptionContext:x", "kms:EncryptionContext:y"]),
                st.lists(st.sampled_from(VALUES[operator]), min_size=1, max_size=2),
                max_size=2,
            ),
        )
    ),
    max_size=2,
).map(dict)


@st.composite
def statements(draw: st.DrawFn, effect: str | None = None, *, on_key: bool = True) -> dict[str, Any]:
    effect = effect or draw(st.sampled_from(["Allow", "Deny"]))
    statement: dict[str, Any] = {"Effect": effect, "Condition": draw(CONDITIONS)}
    statement[draw(st.sampled_from(["Action", "NotAction"]))] = draw(
        st.lists(st.sampled_from(["*", "kms:*", "kms:Enc*", "kms:Decrypt", "KMS:?ncrypt"]), min_size=1, max_size=2)
    )
    statement[draw(st.sampled_from(["Resource", "NotResource"]))] = draw(
        st.sampled_from(["*", KEY, f"{KEY[:-3]}*", "arn:aws:kms:*:*:key/${aws:username}"])
    )
    if on_key:
        element = draw(st.sampled_from(["Principal", "NotPrincipal"])) if effect == "Deny" else "Principal"
        names = st.lists(st.sampled_from(PRINCIPALS), min_size=1, max_size=3)
        statement[element] = {"AWS": draw(names)}
    return statement


QUESTIONS = st.builds(
    lambda who, action, values: question(
        who, action, **{f"kms:EncryptionContext:{name}": value for name, value in values.items()}
    ),
    st.sampled_from([name for name in WHO if name != "token"]),
    st.sampled_from(["kms:Encrypt", "kms:Decrypt", "kms:PutKeyPolicy"]),
    st.dictionaries(
        st.sampled_from("xy"),
        st.sampled_from(["", "a", "alice", "A*b", "7", "10.1.2.3", f"{ACCOUNT}:user/a", "arn:aws:iam::1:user/alice"]),
    ),
)
KEY_STATEMENTS = st.lists(statements(), min_size=1, max_size=4)
OWN_STATEMENTS = st.lists(statements(on_key=False), max_size=3)


def ask(asked: AccessRequest, on_key: list[dict[str, Any]], own: list[dict[str, Any]]) -> Decision:
    return decide(asked, resource_policy=policy(on_key, PolicyKind.KEY), identity_policies=identity(*own))


@pytest.mark.slow
@quick
@given(QUESTIONS, KEY_STATEMENTS, OWN_STATEMENTS, statements("Deny"), statements("Deny", on_key=False), st.integers(0))
def test_a_deny_that_holds_always_wins(
    asked: AccessRequest,
    on_key: list[dict[str, Any]],
    own: list[dict[str, Any]],
    deny: dict[str, Any],
    own_deny: dict[str, Any],
    place: int,
) -> None:
    """The Deny is first tested where nothing else could deny. If it doesn't match, it has no effect."""
    everything = {"Effect": "Allow", "Action": "*", "Resource": "*"}
    before = ask(asked, on_key, own)
    holds = ask(asked, [{**everything, "Principal": "*"}, deny], [everything]).reason is Reason.DENIED
    place %= len(on_key) + 1
    after = ask(asked, [*on_key[:place], deny, *on_key[place:]], own)
    assert after.allowed is (before.allowed and not holds)
    own_holds = ask(asked, [{**everything, "Principal": "*"}], [everything, own_deny]).reason is Reason.DENIED
    assert ask(asked, on_key, [*own, own_deny]).allowed is (before.allowed and not own_holds)


@pytest.mark.slow
@quick
@given(QUESTIONS, KEY_STATEMENTS, OWN_STATEMENTS, statements("Allow"), statements("Allow", on_key=False))
def test_removing_an_allow_never_allows(
    asked: AccessRequest,
    on_key: list[dict[str, Any]],
    own: list[dict[str, Any]],
    allow: dict[str, Any],
    own_allow: dict[str, Any],
) -> None:
    if ask(asked, on_key, own).allowed:
        assert ask(asked, [allow, *on_key], own).allowed
        assert ask(asked, on_key, [own_allow, *own]).allowed


@pytest.mark.slow
@quick
@given(QUESTIONS, KEY_STATEMENTS, OWN_STATEMENTS, st.randoms(use_true_random=False))
def test_the_order_of_statements_changes_no_verdict(
    asked: AccessRequest, on_key: list[dict[str, Any]], own: list[dict[str, Any]], random: Any
) -> None:
    shuffled = random.sample(on_key, len(on_key)), random.sample(own, len(own))
    assert ask(asked, *shuffled).allowed is ask(asked, on_key, own).allowed


@pytest.mark.slow
@quick
@given(QUESTIONS, KEY_STATEMENTS, OWN_STATEMENTS)
def test_a_static_policy_asks_nothing_of_the_request(
    asked: AccessRequest, on_key: list[dict[str, Any]], own: list[dict[str, Any]]
) -> None:
    """This is why its decisions can be cached."""
    policies: list[Policy] = [policy(on_key, PolicyKind.KEY), *identity(*own)]
    if all(one.is_static for one in policies):
        with_nothing = AccessRequest(asked.principal, asked.action, asked.resource, asked.account, _must_not_be_asked)
        verdict = decide(with_nothing, resource_policy=policies[0], identity_policies=policies[1:])
        assert verdict == ask(asked, on_key, own)


def _must_not_be_asked(name: str, part: str) -> tuple[str, ...]:
    raise AssertionError(f"{name} {part} was asked for")


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=5) | st.sampled_from(["Allow", "*", KEY, "kms:*"]),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(
            st.sampled_from(
                ["Version", "Statement", "Effect", "Action", "Resource", "Principal", "AWS", "Condition", "Null", "Sid"]
            ),
            inner,
            max_size=6,
        )
    ),
    max_leaves=12,
)


@pytest.mark.slow
@quick
@given(st.text(max_size=30) | JSON.map(json.dumps), st.sampled_from(PolicyKind))
def test_any_document_is_read_or_refused(text: str, kind: PolicyKind) -> None:
    try:
        document = read_policy(text, kind)
    except (MalformedPolicyDocumentException, LimitExceededException) as refused:
        refused.message.encode()
    else:
        assert document.statements
