"""Builds AWS's messages for denied requests, and finds the statements that nearly allowed a request.

Source: IAM User Guide, "Troubleshooting access denied error messages", and recordings of AWS KMS.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from keycluster.cluster.policies.access_request import AccessRequest
from keycluster.cluster.policies.budget import POLICY_STEPS_MAX, Meter, OverBudget
from keycluster.cluster.policies.compiling import Policy, Rule
from keycluster.cluster.policies.decision import Decision, Reason
from keycluster.cluster.policies.document import PolicyKind

NOT_FOR_ROOTS: Final = "Roles may not be assumed by root accounts."
_DENIES: Final = {
    PolicyKind.KEY: "a resource-based policy",
    PolicyKind.IDENTITY: "an identity-based policy",
    PolicyKind.TRUST: "the role trust policy",
}
_BARRED: Final = (
    Reason.TOO_MANY_POLICIES,
    Reason.SESSION_POLICY_DELETED,
    Reason.NOT_FOR_IAM,
    Reason.AMBIGUOUS_TAG,
    Reason.AMBIGUOUS_CONTEXT,
    Reason.SUSPENDED,
    Reason.SOURCE_UNUSABLE,
    Reason.AUDITOR,
)
"""The denials that no statement decides. AWS has no messages for them."""


def refusal(question: AccessRequest, verdict: Decision, *, resource: str | None = None) -> str:
    """Returns the message of the AccessDeniedException for a denial.

    `resource` replaces the key's ARN for a caller that must not learn it, for example with `the resource associated
    with this ciphertext`.
    """
    if question.principal.is_web_identity:
        return f"Not authorized to perform {question.action}"
    if verdict.reason is Reason.ROOT_TAKES_NO_ROLE:
        return NOT_FOR_ROOTS
    where = f"resource: {question.resource}" if resource is None else resource
    denied = f"User: {question.principal.arn} is not authorized to perform: {question.action} on {where}"
    return f"{denied} {_cause(question, verdict)}"


def _cause(question: AccessRequest, verdict: Decision) -> str:
    if verdict.reason in _BARRED:
        return f"because {verdict.reason.value}"
    if verdict.reason is Reason.DENIED and verdict.kind is not None:
        policy = _DENIES[verdict.kind] if verdict.limit is None else f"a {verdict.limit.value}"
        return f"with an explicit deny in {policy}"
    if verdict.reason is Reason.OVER_BUDGET:
        needs = "the policies need" if verdict.limit is None else "the guardrail needs"
        return (
            f"because {needs} more than {question.steps_max:,} steps to decide this request. Send fewer or "
            "shorter values (encryption context, tags), or simplify the policies"
        )
    missing = "identity-based policy" if verdict.reason is Reason.NO_IDENTITY_POLICY else "resource-based policy"
    if verdict.limit is not None:
        missing = verdict.limit.value
    elif verdict.reason is Reason.NO_RESOURCE_POLICY and question.action.startswith("sts:"):
        missing = "role trust policy"
    return f"because no {missing} allows the {question.action} action"


def near_misses(question: AccessRequest, policies: Sequence[Policy]) -> tuple[Decision, ...]:
    """Finds the statements that allow the principal this action, but on another resource or under an unmet condition.

    Each is returned as the decision that it would have given. The search stops after `POLICY_STEPS_MAX` steps.
    """
    meter, found = Meter(POLICY_STEPS_MAX), []
    with suppress(OverBudget):
        for policy in policies:
            for rule in policy.rules(question.action, meter)[1]:
                if _is_about(rule, policy, question) and not rule.holds(question, meter):
                    found.append(rule.verdict)  # Appended one by one, so that results survive OverBudget.
    return tuple(found)


def _is_about(rule: Rule, policy: Policy, question: AccessRequest) -> bool:
    principal = question.principal
    return policy.kind is PolicyKind.IDENTITY or not rule.names.isdisjoint((*principal.itself, principal.account))
