"""Another IAM simulator reaches the same decisions, except where it departs from AWS's documentation.

`IAM_SIMULATE` must name the directory where the simulator is installed
(`tests/support/cluster/policies/second_opinion.py`). `make test-nightly` sees to that.
"""

import json
from collections import Counter
from typing import Final

import pytest

from keycluster.cluster.policies import Decision, PolicyKind, Reason
from tests.support.cluster.policies.case import Case, documented
from tests.support.cluster.policies.context import WHO
from tests.support.cluster.policies.generated_cases import generated
from tests.support.cluster.policies.second_opinion import PACKAGE, is_installed, second_opinions
from tests.support.full import FULL

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(not is_installed(), reason=f"{PACKAGE} is in no folder that IAM_SIMULATE names"),
]

GENERATED: Final = 5_000 if FULL else 1_000

OTHERWISE: Final = {
    "Dates may be in seconds since 1970": "it reads no such dates",
    "BinaryEquals compares bytes with what the policy has in base64": "it compares the base64",
    "An IPv4 address is the same in the form that a socket for both versions has": "AWS never sees this form",
    "ForAllValues takes an empty string for no value": "it takes it for a value",
    "Without Version 2012-10-17 a variable is plain text": "it replaces variables in each version",
    "The negated operator": "it takes a statement for void if a variable has no value",
    "Between accounts only some operations can be allowed": "it allows them all",
    "NotPrincipal with Deny spares a user only together with the account": "it looks at the user alone",
    "An identity token's subject and audience": "it knows the claims of some issuers only",
    "Everybody is everybody with credentials, not with a token": "ours: docs/internals/decisions/policies.md",
    "An account's root takes no role, not even one that names it": "it lets roots take roles",
}
"""The simulator's deviations, by documented rule. Each rule's source is in `cases/`."""


def test_the_documented_cases_have_a_second_opinion() -> None:
    """Grants are the only part that it knows nothing of."""
    asked = [one for one in documented() if not one.case.grant]
    answers = second_opinions([one.case for one in asked])
    others = {one.rule for one, allowed in zip(asked, answers, strict=True) if allowed is not one.allowed}
    differ = sum(allowed is not one.allowed for one, allowed in zip(asked, answers, strict=True))
    print(f"{len(asked)} documented cases: {len(asked) - differ} alike, {differ} under {len(others)} rules otherwise")
    assert others <= OTHERWISE.keys()


def test_generated_cases_have_a_second_opinion() -> None:
    """All elements and operators, in policies that nobody would write."""
    asked = [generated(seed) for seed in range(GENERATED)]
    kinds: Counter[str] = Counter()
    for case, allowed in zip(asked, second_opinions(asked), strict=True):
        verdict = case.decide()
        kind = "alike" if allowed is verdict.allowed else _difference(case, verdict)
        assert kind, (case, verdict, allowed)
        kinds[f"{kind}, {'allowed' if verdict.allowed else 'refused'}"] += 1
    print(f"{GENERATED:,} generated cases:", dict(kinds))


def _difference(case: Case, verdict: Decision) -> str:
    """The documented rule by which the simulator differs. Empty if there is none."""
    statements = [*case.on_resource, *case.own]
    decided = case.on_resource[verdict.statement - 1] if verdict.kind is PolicyKind.KEY else {}
    if verdict.reason is Reason.DENIED and "NotPrincipal" in decided:
        return "NotPrincipal spares nobody without the account"
    # So a negated condition holds, and a NotResource leaves nothing out.
    negated = [
        part
        for statement in statements
        for part in (
            statement.get("NotResource"),
            *(keys for operator, keys in statement["Condition"].items() if "Not" in operator),
        )
    ]
    if not WHO[case.who].user_name and "${aws:username}" in json.dumps(negated):
        return "a variable without a value is like nothing"
    empty = {key for key, value in case.context.items() if value == ""}
    if any(empty & statement["Condition"].get("Null", {}).keys() for statement in statements):
        return "an empty value is null"
    return ""
