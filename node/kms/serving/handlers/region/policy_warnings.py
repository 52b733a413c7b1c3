"""Warnings of `keycluster status` about stored policies."""

from typing import Final

from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.state_machine.policy_review import is_partly_reviewed, policy_findings

NAMED_MAX: Final = 50


def policy_warnings(state: StateReader) -> tuple[str, ...]:
    """Returns a warning for each stored policy that is over the step budget, and for each unsafe trust policy."""
    findings, is_partial = policy_findings(state, limit=NAMED_MAX + 1), is_partly_reviewed(state)
    warnings = []
    for one in findings[:NAMED_MAX]:
        if one.is_over_budget:
            warnings.append(
                f"a policy of {one.arn} is over the step budget, so requests may be denied: "
                "its owner should simplify it"
            )
        if one.trust_problem:
            warnings.append(f"the trust policy of {one.arn} is unsafe, and still in effect. {one.trust_problem}")
    if len(findings) > NAMED_MAX:
        warnings.append("more policies are over the step budget or unsafe: they will be listed once these are fixed")
    if is_partial:
        warnings.append("stored policies are still being checked after the upgrade, so more may be listed later")
    return tuple(dict.fromkeys(warnings))
