"""No work on a policy escapes its meter."""

import re
import sys
from contextlib import suppress
from itertools import count

import pytest

from keycluster.cluster.policies import PolicyKind, compile_policy, decide, read_policy
from keycluster.cluster.policies.budget import ACTION_CHARACTERS, UNLIMITED, Meter
from keycluster.cluster.wire.errors import MalformedPolicyDocumentException
from tests.support.cluster.policies.context import question
from tests.support.expensive_requests import document
from tests.support.generated_policies import ACTIONS, GENERATED
from tests.support.paths import TESTS

STEPS_PER_CALL = 25


def metered(name, work, *arguments, **options):
    """Returns the result of `work`, after checking that it paid for its function calls."""
    meter, calls = Meter(UNLIMITED), count()
    sys.setprofile(lambda _frame, event, _argument: event.endswith("call") and next(calls))
    try:
        result = work(*arguments, meter, **options)
    finally:
        sys.setprofile(None)
    assert next(calls) <= 50 + meter.used // STEPS_PER_CALL, name
    return result


@pytest.mark.parametrize("part", ["Action of", pytest.param("", marks=pytest.mark.slow)])
def test_generated_policies_pay_for_their_reading_and_their_first_decision(part):
    for name in (name for name in GENERATED if part in name):
        text = document(GENERATED[name].build(300 if "one of" in name else 30))
        with suppress(MalformedPolicyDocumentException):
            policy = compile_policy(metered(name, read_policy, text, PolicyKind.IDENTITY), {})
            metered(name, decide, question("alice", "kms:Encrypt"), resource_policy=None, identity_policies=[policy])


def test_a_decision_costs_the_same_steps_whether_or_not_its_rules_are_cached():
    text = document(GENERATED["actions"].build(10))
    policy = compile_policy(read_policy(text, PolicyKind.IDENTITY, Meter(UNLIMITED)), {})
    for meter in (Meter(UNLIMITED), Meter(UNLIMITED)):
        policy.rules("kms:Encrypt", meter)
        assert meter.used == policy.steps > 0
    assert max(map(len, ACTIONS)) <= ACTION_CHARACTERS


def test_no_module_matches_patterns_in_its_own_way_or_has_an_optional_meter():
    bypass = re.compile(r"fnmatch|\._predicate|meter: Meter( \| None)? =|Meter\(UNLIMITED\)")
    directories = (
        "cluster/policies",
        "cluster/authorisation",
        "cluster/state_machine",
        "node/kms/serving/policy_narrowing",
    )
    sources = (path for name in (*directories, "node/kms/serving") for path in (TESTS.parent / name).rglob("*.py"))
    assert {path.name for path in sources if bypass.search(path.read_text())} == {"patterns.py", "budget.py"}
