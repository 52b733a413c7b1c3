"""The step budget: it bounds the real work and memory of a decision, and real policies stay well within it."""

import gc
import json
import sys
import tracemalloc
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings, target
from hypothesis import strategies as st

from keycluster.cluster.authorisation.request_context import values_of_request
from keycluster.cluster.authorisation.stored_policies import read_new_policy
from keycluster.cluster.policies import AccessRequest, Policy, PolicyKind, Reason, compile_policy, near_misses, refusal
from keycluster.cluster.policies.budget import (
    DECISION_STEPS_MAX,
    ORDINARY_CHARACTERS,
    ORDINARY_LIST_CHARACTERS,
    ORDINARY_LIST_VALUES,
    POLICY_STEPS_MAX,
    UNLIMITED,
    Meter,
)
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire.errors import KmsError, LimitExceededException
from keycluster.cluster.wire.operations import EncryptRequest
from tests.support.cluster.policies.context import ACCOUNT, KEY, WHO, decide, read_policy
from tests.support.expensive_requests import MANY_NAMES, NAME, PAIR, SHAPES, SPELLINGS, deny, document, largest

STEPS_PER_CALL = 25
"""No call of a function, built-in or not, may be charged with fewer steps than this."""
DECISION_BYTES_MAX = 16 << 20

searching = settings(max_examples=60, deadline=None, suppress_health_check=list(HealthCheck))


def asking(context: dict[str, str]) -> AccessRequest:
    values = values_of_request("kms:Encrypt", EncryptRequest(key_id=KEY, plaintext=b"x", encryption_context=context))
    values["aws:CurrentTime", ""] = ("2026-12-20T13:51:33Z",)
    return AccessRequest(WHO["alice"], "kms:Encrypt", KEY, ACCOUNT, lambda name, part: values.get((name, part), ()))


def compiled(statements: list[dict[str, Any]]) -> Policy:
    return compile_policy(read_policy(document(statements), PolicyKind.IDENTITY), {})


def work_of(work: Callable[[], object]) -> tuple[int, int]:
    """Returns the number of calls and the peak memory in bytes, both measured independently of the meter."""
    calls = 0

    def count(_frame: object, event: str, _argument: object) -> None:
        nonlocal calls
        calls += event.endswith("call")

    tracemalloc.start()
    sys.setprofile(count)
    try:
        work()
    finally:
        sys.setprofile(None)
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
    return calls, peak


def check_decision(policy: Policy, context: dict[str, str]) -> int:
    """Checks that the work of a decision was charged, and stayed within the budget. Returns the steps."""
    question, meter = asking(context), Meter(DECISION_STEPS_MAX)
    calls, peak = work_of(lambda: decide(question, resource_policy=None, identity_policies=[policy], meter=meter))
    steps = min(meter.used, DECISION_STEPS_MAX)
    assert calls <= 100 + steps // STEPS_PER_CALL
    assert peak <= min(DECISION_BYTES_MAX, 20_000 + 4 * steps)
    verdict = decide(question, resource_policy=None, identity_policies=[policy])
    assert (verdict.reason is Reason.OVER_BUDGET) is (meter.used > DECISION_STEPS_MAX)
    return steps


def repeated(fragments: list[str], *times: int) -> st.SearchStrategy[str]:
    pieces = st.tuples(st.sampled_from(fragments), st.sampled_from(times))
    return st.lists(pieces, min_size=1, max_size=4).map(lambda found: "".join(text * n for text, n in found))


FRAGMENTS = ["*", "?", "x", "*x", "x?", "é", "${*}", f"${{{PAIR}a}}", f"*${{{PAIR}a, 'x'}}*", "${aws:userid}"]
PATTERNS = repeated(FRAGMENTS, 1, 1, 1, 3, 30)
OPERANDS = {
    **dict.fromkeys(("StringLike", "StringNotLike", "StringEquals", "StringEqualsIgnoreCase"), PATTERNS),
    "ArnLike": st.lists(repeated(FRAGMENTS, 1, 3), min_size=6, max_size=6).map(":".join),
    "NumericEquals": st.just("1"),
    "DateEquals": st.just("1766239"),
    "IpAddress": st.just("1::"),
}
KEYS = [("", PAIR + "a"), ("", PAIR + "b"), ("", PAIR + NAME), ("ForAnyValue:", PAIR[:-1] + "Keys")]


@st.composite
def policies(draw: st.DrawFn) -> Policy:
    """A policy of up to 32 KiB that release 0.2.0 would have stored."""
    operator, (quantifier, key) = draw(st.sampled_from(sorted(OPERANDS))), draw(st.sampled_from(KEYS))
    operand = draw(OPERANDS[operator])
    values, statements = draw(st.sampled_from([1, 3, 30, 300, 2_000])), draw(st.sampled_from([1, 3, 30, 200]))
    resource = draw(st.just("*") | repeated(FRAGMENTS, 1, 3).map("arn:aws:kms:*:*:*{}*".format))
    while True:
        condition = {quantifier + operator: {key: [f"{operand}{number}" for number in range(values)]}}
        try:
            return compiled([deny(Resource=resource, Condition=condition)] * statements)
        except KmsError:
            assert values * statements > 1
            values, statements = (values // 2, statements) if values > statements else (values, statements // 2)


def values_up_to(length: int) -> st.SearchStrategy[str]:
    return repeated(["x", "xy", "é", "\U0001f511", ":", "1"], 1, 60, 4_000).map(lambda text: text[:length])


CONTEXTS = st.one_of(
    st.fixed_dictionaries({"a": values_up_to(4_000), "b": values_up_to(4_000)}),
    st.builds(lambda n, value: dict.fromkeys(SPELLINGS[:n], value), st.integers(1, 430), values_up_to(5)),
    st.builds(lambda value: {**MANY_NAMES, "a": value}, values_up_to(300)),
)
ORDINARY_CONTEXTS = st.builds(
    lambda values: {
        **{f"{number}".ljust(ORDINARY_LIST_CHARACTERS, "x"): "" for number in range(ORDINARY_LIST_VALUES - 3)},
        **dict(zip(("a", "b", NAME), values, strict=True)),
    },
    st.lists(values_up_to(ORDINARY_CHARACTERS), min_size=3, max_size=3),
)


@pytest.mark.slow
@searching
@given(policies(), CONTEXTS)
def test_no_decision_does_more_than_its_budget(policy: Policy, context: dict[str, str]) -> None:
    """Hypothesis steers towards the pairs that take the most steps."""
    target(check_decision(policy, context))


@pytest.mark.slow
@pytest.mark.parametrize("shape", SHAPES)
def test_the_worst_known_policies_stay_within_the_budget(shape: str) -> None:
    check_decision(compiled(largest(shape, storable=False)), SHAPES[shape].context)


@searching
@given(policies(), ORDINARY_CONTEXTS)
def test_an_ordinary_request_takes_no_more_than_the_policy_was_stored_for(
    policy: Policy, context: dict[str, str]
) -> None:
    meter = Meter(UNLIMITED)
    decide(asking(context), resource_policy=None, identity_policies=[policy], meter=meter)
    assert meter.used <= policy.steps


@pytest.mark.slow
@pytest.mark.parametrize("shape", SHAPES)
def test_a_compiled_policy_takes_no_more_memory_than_it_says(shape: str) -> None:
    """Caches are bounded by that figure. It includes the rules that are remembered for each action."""
    statements = largest(shape)
    gc.collect()
    tracemalloc.start()
    try:
        policy = compiled(statements)
        for operation in OPERATIONS.values():
            policy.rules(operation.action, Meter(UNLIMITED))
        gc.collect()
        used, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert used + len(document(statements)) <= policy.memory_bytes


def test_a_decision_over_the_budget_is_a_denial_that_says_why() -> None:
    """The request is denied although a later statement and a grant would allow it."""
    shape = "variables in patterns"
    policy, question = compiled(largest(shape)), asking(SHAPES[shape].context)
    verdict = decide(question, resource_policy=None, identity_policies=[policy], grant=lambda: "grant")
    assert not verdict.allowed
    assert "need more than 3,000,000 steps" in refusal(question, verdict)
    assert decide(replace(question, steps_max=UNLIMITED), resource_policy=None, identity_policies=[policy]).allowed
    assert decide(asking({"a": "x", "b": "y"}), resource_policy=None, identity_policies=[policy]).allowed


def test_near_misses_end_with_the_budget() -> None:
    shape = SHAPES["variables in patterns"]
    cheap = {"Effect": "Allow", "Action": "*", "Resource": KEY + "other"}
    policy = compiled([cheap, {**shape.build(1)[0], "Effect": "Allow"}, cheap])
    assert [miss.statement for miss in near_misses(asking(shape.context), [policy])] == [1]


@pytest.mark.parametrize(
    ("shape", "size", "told"),
    [
        ("question marks", 100, f"limit is {POLICY_STEPS_MAX:,}. Statement 1 takes the most"),
        ("question marks in ARNs", 1_800, "reading it takes more than 5,000,000 steps"),
    ],
)
def test_a_costly_policy_is_not_stored_but_still_read(shape: str, size: int, told: str) -> None:
    text = document(SHAPES[shape].build(size))
    with pytest.raises(LimitExceededException, match=told):
        read_new_policy(text, PolicyKind.IDENTITY, KNOWN.newest)
    assert read_policy(text, PolicyKind.IDENTITY)


def _use(number: int, **elements: Any) -> dict[str, Any]:
    actions = ["kms:Encrypt", "kms:Decrypt", "kms:ReEncrypt*", "kms:GenerateDataKey*", "kms:DescribeKey"]
    role = {"AWS": f"arn:aws:iam::{ACCOUNT}:role/team-{number}"}
    return {"Effect": "Allow", "Principal": role, "Action": actions, "Resource": "*", **elements}


def _each(n: int, text: str) -> list[str]:
    return [text.format(n=number, high=number // 256, low=number % 256) for number in range(n)]


S3 = "kms:EncryptionContext:aws:s3:arn"
REAL_POLICIES: dict[str, Callable[[int], list[dict[str, Any]]]] = {
    "a statement for each role": lambda n: [_use(number, Action="kms:Decrypt") for number in range(n)],
    "roles": lambda n: [_use(0, Principal={"AWS": _each(n, f"arn:aws:iam::{ACCOUNT}:role/r{{n}}")})],
    "accounts": lambda n: [_use(0, Principal={"AWS": _each(n, "{n:012}")})],
    "caller accounts": lambda n: [_use(0, Condition={"StringEquals": {"kms:CallerAccount": _each(n, "{n:012}")}})],
    "a bucket for each team": lambda n: [
        _use(
            number,
            Condition={"StringLike": {S3: f"arn:aws:s3:::team-{number}-*/*", "kms:ViaService": "s3.*.amazonaws.com"}},
        )
        for number in range(n)
    ],
    "buckets": lambda n: [_use(0, Condition={"ArnLike": {S3: _each(n, "arn:aws:s3:::bucket-of-team-{n}/*")}})],
    "log groups": lambda n: [
        _use(0, Condition={"ArnLike": {PAIR + "aws:logs:arn": _each(n, "arn:aws:logs:*:{n:012}:log-group:*")}})
    ],
    "roles of many accounts": lambda n: [
        _use(0, Condition={"ArnLike": {"aws:PrincipalArn": _each(n, "arn:aws:iam::*:role/deploy-service-{n}-*")}})
    ],
    "address ranges": lambda n: [_use(0, Condition={"IpAddress": {"aws:SourceIp": _each(n, "10.{high}.{low}.0/24")}})],
    "keys": lambda n: [_use(0, Resource=_each(n, f"{KEY[:-4]}{{n:04}}"))],
    "aliases in all regions": lambda n: [_use(0, Resource=_each(n, f"arn:aws:kms:*:{ACCOUNT}:alias/team-{{n}}-*"))],
    "actions": lambda n: [_use(0, Action=_each(n, "service:Describe{n}*"))],
    "owners by variable": lambda n: [
        _use(
            number, Condition={"StringEquals": {PAIR + "owner": "${aws:username}", "aws:ResourceTag/team": str(number)}}
        )
        for number in range(n)
    ],
}


@pytest.mark.parametrize("name", REAL_POLICIES)
def test_real_policies_of_the_largest_size_are_stored(name: str) -> None:
    """Each is filled up to AWS's limit of 32 KiB, without white space."""

    def text(n: int) -> str:
        return json.dumps({"Version": "2012-10-17", "Statement": REAL_POLICIES[name](n)}, separators=(",", ":"))

    least, most = 1, 4_096
    while least < most:
        middle = (least + most + 1) // 2
        least, most = (middle, most) if len(text(middle)) <= 32_768 else (least, middle - 1)
    assert len(text(least)) > 32_000
    assert read_new_policy(text(least), PolicyKind.KEY, KNOWN.newest)
