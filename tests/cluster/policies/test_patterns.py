"""Wildcards: the fast matcher against a plain one, and bounded time for whatever a tenant writes."""

import json
from functools import cache
from itertools import cycle, islice
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.cluster.policies import PolicyKind, Reason
from keycluster.cluster.policies.budget import UNLIMITED, Meter
from keycluster.cluster.policies.condition_keys import fold
from keycluster.cluster.policies.patterns import PatternsOf, matches_any, parse
from keycluster.cluster.wire.errors import LimitExceededException, MalformedPolicyDocumentException
from tests.support.cluster.policies.context import DEFAULT, decide, identity, policy, question, read_policy
from tests.support.processor import at_most

LONG = "x" * 300
"""A value with this in front is matched in the way of long ones."""


@cache
def plainly(pattern: str, value: str) -> bool:
    """Matches by the words of the rule, in whatever time."""
    if not pattern:
        return not value
    if pattern[0] == "*":
        return plainly(pattern[1:], value) or (value != "" and plainly(pattern, value[1:]))
    return value != "" and pattern[0] in ("?", value[0]) and plainly(pattern[1:], value[1:])


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(st.text("ab*?", max_size=8), st.text("ab", max_size=8))
def test_a_pattern_matches_by_the_rule(pattern: str, value: str) -> None:
    def matches(text: str, *patterns: str) -> bool:
        meter = Meter(UNLIMITED)
        templates = [parse(one, meter, wildcards=True, find_variable=None) for one in patterns]
        return matches_any(templates, meter).matches(text, meter)

    expected = plainly(pattern, value)
    assert matches(value, pattern) is expected
    assert matches(value, pattern, "c", "d?*") is expected
    assert matches(LONG + value, LONG + pattern) is expected
    assert matches(LONG + value + LONG, f"*{pattern}*") is plainly(f"*{pattern}*", "x" * 8 + value + "x" * 8)


def repeated(text: str, length: int) -> str:
    return "".join(islice(cycle(text), length))


@pytest.mark.parametrize(
    ("pattern", "value"),
    [
        ("*" * 1000, repeated("a", 8192)),
        ("*a" * 1000 + "b", repeated("a", 8192)),
        ("*" + "a?" * 500 + "b*", repeated("a", 8192)),
        ("*" + "?" * 1000 + "b", repeated("a", 8192)),
        (("*" + repeated("a", 30) + "b") * 30, repeated("a", 8192)),
        ("*" + repeated("a", 2000) + "b" + repeated("a", 2000) + "*", repeated("a", 8192)),
    ],
)
def test_hard_patterns_take_milliseconds(pattern: str, value: str) -> None:
    """A condition as full of them as a policy can be, against the longest value of an encryption context."""
    values = [f"*{pattern}{number}*" for number in range(30_000 // (len(pattern) + 8))]
    statement = {
        "Effect": "Allow",
        "Action": "*",
        "Resource": "*",
        "Condition": {"StringLike": {"kms:EncryptionContext:x": values}},
    }
    policies, key_policy = identity(statement), policy(DEFAULT, PolicyKind.KEY)
    asked = question("alice", "kms:Encrypt", **{"kms:EncryptionContext:x": value})
    with at_most(0.5):
        assert not decide(asked, resource_policy=key_policy, identity_policies=policies).allowed


def test_many_names_are_compared_with_a_bounded_number_of_patterns() -> None:
    def statement(patterns: int) -> dict[str, Any]:
        values = [f"*{number}" for number in range(patterns)]
        condition = {"ForAnyValue:StringLike": {"kms:EncryptionContextKeys": values}}
        return {"Effect": "Allow", "Action": "*", "Resource": "*", "Condition": condition}

    with pytest.raises(MalformedPolicyDocumentException, match="at most 100 patterns"):
        identity(statement(60), statement(41))
    names = [chr(0x100 + number) for number in range(1600)]
    asked = question("alice", "kms:Encrypt", **{"kms:EncryptionContextKeys": names})
    policies = identity(statement(100))
    with at_most(0.5):
        assert not decide(asked, resource_policy=None, identity_policies=policies).allowed


def test_a_long_value_in_a_thousand_variables_takes_milliseconds() -> None:
    variable = "${kms:EncryptionContext:x}"
    condition = {"StringNotEquals": {"kms:EncryptionContext:y": variable * 1000}}
    policies = identity({"Effect": "Allow", "Action": "*", "Resource": "*", "Condition": condition})
    context = {"kms:EncryptionContext:x": "a" * 4000, "kms:EncryptionContext:y": "a" * 4000}
    asked = question("alice", "kms:Encrypt", **context)
    with at_most(0.1):
        assert decide(asked, resource_policy=None, identity_policies=policies).reason is Reason.OVER_BUDGET


def test_wildcards_in_a_variables_value_are_text() -> None:
    condition = {"StringLike": {"kms:EncryptionContext:y": "${kms:EncryptionContext:x}-*"}}
    policies = identity({"Effect": "Allow", "Action": "*", "Resource": "*", "Condition": condition})

    def allows(x: str, y: str) -> bool:
        asked = question("alice", "kms:Encrypt", **{"kms:EncryptionContext:x": x, "kms:EncryptionContext:y": y})
        return decide(asked, resource_policy=None, identity_policies=policies).allowed

    assert allows("*", "*-1")
    assert not allows("*", "a-1")


@pytest.mark.parametrize(
    "text",
    ["[" * 10_000, '{"a":' * 6_000, '"' + '\\"' * 16_000, '"' * 32_000, "[" * 16_000 + "]" * 16_000, "1" * 32_000],
)
def test_garbage_is_refused_quickly(text: str) -> None:
    with at_most(0.1), pytest.raises(MalformedPolicyDocumentException):
        read_policy(text, PolicyKind.KEY)


def test_a_policy_has_at_most_32_kib() -> None:
    text = json.dumps({"Version": "2012-10-17", "Statement": DEFAULT})
    assert read_policy(text.ljust(32_768), PolicyKind.KEY)
    with pytest.raises(LimitExceededException):
        read_policy(text.ljust(32_769), PolicyKind.KEY)
    with pytest.raises(LimitExceededException):
        read_policy(text.replace("kms:*", "kms:" + "é" * 16_400), PolicyKind.KEY)


def test_a_refusal_quotes_a_bounded_part_of_the_policy() -> None:
    """It is stored with the request."""
    text = json.dumps({"Version": "2012-10-17", "Statement": {"Effect": "Allow", "Action": "a" * 30_000 + " :b"}})
    with pytest.raises(MalformedPolicyDocumentException, match="Vendor a") as refused:
        read_policy(text, PolicyKind.IDENTITY)
    assert len(refused.value.message) == 1000


@settings(max_examples=500)
@given(st.lists(st.sampled_from([*"abc*?", "***"]), max_size=10).map("".join), st.text("ab", max_size=5))
def test_the_patterns_of_a_name_are_those_that_match_it(pattern, name):
    assert PatternsOf(name).includes(pattern) is plainly(pattern, name)


@pytest.mark.parametrize("other", ["", "Ā"])
def test_only_latin_1_is_folded(other):
    latin_1 = "".join(map(chr, range(256)))
    assert fold(latin_1 + other) == latin_1.lower() + other
