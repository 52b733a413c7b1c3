"""Decides a request by AWS's policy evaluation logic.

1. A matching Deny in any policy denies the request.
2. The resource's policy allows the principals that it names. If it names an account, it delegates to that account: the
root is allowed, and any other principal needs an identity policy that allows the same. This is the only way in which
identity policies give access to a key, even within its own account.
3. A principal of another account needs both the resource's policy and an identity policy.
4. A grant allows its grantee, from any account.
5. A permissions boundary and a session's policies must each allow the request too, whether a policy or a grant allowed
it. The exception is a resource's policy that names the user or the session itself, or `*`, within one account. Naming
the session's role isn't enough.
6. Everything else is denied. An account's root can never assume a role, regardless of policies.

A resource without a policy is accessible only within its account: to the root, and to other principals as their
identity policies allow.

A request whose evaluation would exceed the step budget (`budget.py`) is denied, because a Deny may be among the
statements that were not reached. An older release may have stored a key policy that is so costly that nobody could
replace it. In that case the root of the key's account may.

Sources: IAM User Guide, "Policy evaluation logic", "Cross-account policy evaluation logic", "Permissions boundaries for
IAM entities", "Session policies"; AWS STS API reference, "AssumeRole"; AWS KMS developer guide, "Default key policy",
"Allowing users in other accounts to use a KMS key", "Grants in AWS KMS".
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from keycluster.cluster.policies.access_request import AccessRequest
from keycluster.cluster.policies.budget import POLICY_STEPS_MAX, UNLIMITED, Meter, OverBudget
from keycluster.cluster.policies.compiling import Policy, Rules
from keycluster.cluster.policies.decision import Decision, LimitKind, Reason
from keycluster.cluster.policies.principals import EVERYBODY, SERVICE

BETWEEN_ACCOUNTS: Final = frozenset(
    {
        "kms:CreateGrant",
        "kms:Decapsulate",
        "kms:Decrypt",
        "kms:DeriveSharedSecret",
        "kms:DescribeKey",
        "kms:Encapsulate",
        "kms:Encrypt",
        "kms:GenerateDataKey",
        "kms:GenerateDataKeyPair",
        "kms:GenerateDataKeyPairWithoutPlaintext",
        "kms:GenerateDataKeyWithoutPlaintext",
        "kms:GenerateMac",
        "kms:GetKeyRotationStatus",
        "kms:GetPublicKey",
        "kms:ListGrants",
        "kms:ReEncryptFrom",
        "kms:ReEncryptTo",
        "kms:RetireGrant",
        "kms:RevokeGrant",
        "kms:Sign",
        "kms:Verify",
        "kms:VerifyMac",
        "sts:AssumeRole",
        "sts:AssumeRoleWithWebIdentity",
        "sts:TagSession",
    }
)
"""The actions that can be allowed across accounts. A cross-account permission for any other action has no effect."""

LOCKED_OUT: Final = "The new key policy will not allow you to update the key policy in the future."
"""AWS's message for the MalformedPolicyDocumentException of its policy lockout safety check."""

_REPAIRS: Final = frozenset({"kms:GetKeyPolicy", "kms:PutKeyPolicy"})

_OVER_BUDGET: Final = Decision(False, Reason.OVER_BUDGET)
_OWNER_REPAIRS: Final = Decision(True, Reason.OWNER_REPAIRS)
_ROOT: Final = Decision(True, Reason.ROOT)
_ROOT_TAKES_NO_ROLE: Final = Decision(False, Reason.ROOT_TAKES_NO_ROLE)
_NO_RESOURCE_POLICY: Final = Decision(False, Reason.NO_RESOURCE_POLICY)
_NO_IDENTITY_POLICY: Final = Decision(False, Reason.NO_IDENTITY_POLICY)
_OUTSIDE: Final = {
    LimitKind.BOUNDARY: Decision(False, Reason.OUTSIDE_BOUNDARY, limit=LimitKind.BOUNDARY),
    LimitKind.SESSION: Decision(False, Reason.OUTSIDE_SESSION_POLICY, limit=LimitKind.SESSION),
}


class Limit(NamedTuple):
    """A permissions boundary, or all of a session's policies. One of the policies must allow a request."""

    kind: LimitKind
    policies: tuple[Policy, ...]


_LimitRules = Sequence[tuple[LimitKind, Sequence[Rules]]]


def decide(
    question: AccessRequest,
    meter: Meter,
    *,
    resource_policy: Policy | None,
    identity_policies: Sequence[Policy] = (),
    limits: Sequence[Limit] = (),
    grant: Callable[[], str] | None = None,
) -> Decision:
    """Decides a request by AWS's rules.

    `resource_policy` is the key policy or the role's trust policy. It is None if the resource has no policy (an alias,
    a user), or if there is no resource. `identity_policies` are those of the user, or of the session's role. `grant`
    returns the id of a grant that allows the request, or "" if there is none, and is called only if it could matter.
    """
    if question.action in _REPAIRS and resource_policy is not None and _needs_repair(question, resource_policy, meter):
        return _OWNER_REPAIRS
    action = question.action
    try:
        of_resource = None if resource_policy is None else resource_policy.rules(action, meter)
        of_identity = [policy.rules(action, meter) for policy in identity_policies]
        of_limits = [(kind, [policy.rules(action, meter) for policy in policies]) for kind, policies in limits]
        denied = _denial(question, of_resource, of_identity, of_limits, meter)
        if denied is not None:
            return denied
        if question.principal.account != question.account and question.action not in BETWEEN_ACCOUNTS:
            return _NO_RESOURCE_POLICY
        verdict = _permission(question, of_resource, of_identity, meter)
        if not verdict.allowed and grant is not None and (grant_id := grant()):
            verdict = Decision(True, Reason.GRANTED, grant=grant_id)
        if verdict.allowed and of_limits:
            return _limited(question, of_resource, of_limits, meter) or verdict
    except OverBudget:
        return _OVER_BUDGET
    return verdict


def guardrail_denial(question: AccessRequest, guardrail: Policy, meter: Meter) -> Decision | None:
    """Returns the decision of the guardrail's first matching Deny, or None if it has no objection."""
    try:
        denied = _identity_denial(question, [guardrail.rules(question.action, meter)], meter)
    except OverBudget:
        denied = _OVER_BUDGET
    return None if denied is None else replace(denied, limit=LimitKind.GUARDRAIL)


def allows_by_name(question: AccessRequest, resource_policy: Policy, meter: Meter) -> bool:
    """Whether a matching Allow names the principal or its account, other than by `*`. It ignores every Deny."""
    names = {*question.principal.itself, question.principal.account} - {EVERYBODY}
    try:
        allows = resource_policy.rules(question.action, meter)[1]
        return any(not rule.names.isdisjoint(names) and rule.holds(question, meter) for rule in allows)
    except OverBudget:
        return False


def _needs_repair(question: AccessRequest, policy: Policy, meter: Meter) -> bool:
    """Whether the caller is the root of the key's account, and the policy's PutKeyPolicy rules are too costly."""
    principal = question.principal
    if not principal.is_root or principal.account != question.account or meter.limit == UNLIMITED:
        return False
    estimate = Meter(meter.limit, version=meter.version)
    try:
        steps = sum(rule.steps for rules in policy.rules("kms:PutKeyPolicy", estimate) for rule in rules)
        estimate.spend(steps)
    except OverBudget:
        return True
    return steps > POLICY_STEPS_MAX


def _denial(
    question: AccessRequest,
    of_resource: Rules | None,
    of_identity: Sequence[Rules],
    of_limits: _LimitRules,
    meter: Meter,
) -> Decision | None:
    """Returns the decision of the first matching Deny. One that names an account applies to all its principals."""
    if of_resource is not None:
        chain = question.principal.chain
        for rule in of_resource[0]:
            if rule.is_exception:
                # NotPrincipal: AWS checks the account, the role and the session in turn, so all must be named. It
                # checks a permissions boundary as one more principal, which no policy can name.
                is_meant = not rule.names.issuperset(chain[1:]) or _has_boundary(of_limits)
            else:
                is_meant = not rule.names.isdisjoint(chain)
            if is_meant and rule.holds(question, meter):
                return rule.verdict
    denied = _identity_denial(question, of_identity, meter)
    if denied is not None:
        return denied
    for kind, policies in of_limits:
        denied = _identity_denial(question, policies, meter)
        if denied is not None:
            return replace(denied, limit=kind)
    return None


def _has_boundary(of_limits: _LimitRules) -> bool:
    return any(kind is LimitKind.BOUNDARY for kind, _ in of_limits)


def _identity_denial(question: AccessRequest, policies: Sequence[Rules], meter: Meter) -> Decision | None:
    for rules in policies:
        for rule in rules[0]:
            if rule.holds(question, meter):
                return rule.verdict
    return None


def _limited(
    question: AccessRequest, of_resource: Rules | None, of_limits: _LimitRules, meter: Meter
) -> Decision | None:
    """Returns the denial of an otherwise allowed request that a boundary or the session's policies don't allow."""
    for kind, policies in of_limits:
        if not _identity_permission(question, policies, meter).allowed:
            return _direct_permission(question, of_resource, meter) or _OUTSIDE[kind]
    return None


def _direct_permission(question: AccessRequest, of_resource: Rules | None, meter: Meter) -> Decision | None:
    """Returns the decision of an Allow that names the user or session itself, within the resource's account."""
    if of_resource is not None and question.principal.account == question.account:
        names = EVERYBODY, question.principal.user_id
        for rule in of_resource[1]:
            if not rule.names.isdisjoint(names) and rule.holds(question, meter):
                return rule.verdict
    return None


def _permission(
    question: AccessRequest, of_resource: Rules | None, of_identity: Sequence[Rules], meter: Meter
) -> Decision:
    principal = question.principal
    account = principal.account
    if principal.is_root and question.action == "sts:AssumeRole":
        return _ROOT_TAKES_NO_ROLE
    if of_resource is None:
        if account != question.account:
            return _NO_RESOURCE_POLICY
        return _ROOT if principal.is_root else _identity_permission(question, of_identity, meter)
    needs_nothing_more = account == question.account or not account or principal.is_root or principal.type == SERVICE
    passes_on = False
    for rule in of_resource[1]:
        if not rule.names.isdisjoint(principal.itself):
            if rule.holds(question, meter):
                if needs_nothing_more:
                    return rule.verdict
                passes_on = True
        elif not passes_on and account in rule.names:
            passes_on = rule.holds(question, meter)
    return _identity_permission(question, of_identity, meter) if passes_on else _NO_RESOURCE_POLICY


def _identity_permission(question: AccessRequest, of_identity: Sequence[Rules], meter: Meter) -> Decision:
    for rules in of_identity:
        for rule in rules[1]:
            if rule.holds(question, meter):
                return rule.verdict
    return _NO_IDENTITY_POLICY
