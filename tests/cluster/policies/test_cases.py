"""AWS's documented rules, case by case: `cases/` has them with their sources."""

import json
from typing import Any

import pytest

from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.policies.document import check_current_language
from keycluster.cluster.wire.errors import MalformedPolicyDocumentException
from tests.support.cluster.policies.case import Documented, documented
from tests.support.cluster.policies.context import cases, identity, read_policy


@pytest.mark.parametrize("one", [pytest.param(one, id=f"{one.rule} ({one.number})") for one in documented()])
def test_a_request_is_decided_as_documented(one: Documented) -> None:
    verdict = one.case.decide()
    assert verdict.allowed is one.allowed
    assert one.why in ("", verdict.reason.name)


def test_a_pattern_that_matches_nothing_is_refused() -> None:
    """AWS stores such patterns, so the documented case can't be evaluated here."""
    refused = [ask for group in cases("evaluation") for ask in group["asks"] if "refused" in ask]
    assert refused
    for ask in refused:
        with pytest.raises(MalformedPolicyDocumentException, match=ask["refused"]):
            identity(*ask["identity_policy"])


def read_as_managed(text: str, kind: PolicyKind) -> None:
    """IAM's errors were recorded for managed policies, which have one more rule than inline ones."""
    document = read_policy(text, kind)
    if kind is PolicyKind.IDENTITY:
        check_current_language(document)


@pytest.mark.parametrize(
    "case",
    [
        pytest.param({**group, **case}, id=f"{group['kind']} {case['error']} ({number})")
        for group in cases("documents")
        for number, case in enumerate(group["cases"], 1)
    ],
)
def test_a_document_is_read_as_documented(case: dict[str, Any]) -> None:
    text = case["text"] if "text" in case else json.dumps(case["policy"])
    kind = PolicyKind[case["kind"]]
    if case["error"] is None:
        assert read_policy(text, kind).statements
        return
    with pytest.raises(MalformedPolicyDocumentException) as refused:
        read_as_managed(text, kind)
    assert refused.value.message == case["error"]
