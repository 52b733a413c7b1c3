"""Decides a request by AWS's policy evaluation logic.

1. A matching Deny in any policy denies the request.
2. The resource's policy allows the principals that it names. If it names an account, it delegates to that account: the
root is allowed, and any other principal needs an identity policy that allows the same. This is the only way in which
identity policies give access to a key, even within its own account.
3. A principal of another account needs both the resource's policy and an identity policy.
4. A grant allows its grantee, from any account.
5. Everything else is denied. An account's root can never assume a role, regardless of policies.

A resource without a policy is accessible only within its account: to the root, and to other principals as their
identity policies allow.

A request whose evaluation would exceed the step budget (`budget.py`) is denied, because a Deny may be among the
statements that were not reached. An older release may have stored a key policy that is so costly that nobody could
replace it. In that case the root of the key's account may.

Sources: IAM User Guide, "Policy evaluation logic", "Cross-account policy evaluation logic"; AWS STS API reference,
"AssumeRole"; AWS KMS developer guide, "Default key policy", "Allowing users in other accounts to use a KMS key",
"Grants in AWS KMS".
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

from keycluster.cluster.policies.access_request import AccessRequest
from keycluster.cluster.policies.budget import POLICY_STEPS_MAX, UNLIMITED, Meter, OverBudget
from keycluster.cluster.policies.compiling import Policy
from keycluster.cluster.policies.decision import Decision, Reason
from keycluster.cluster.policies.principals import SERVICE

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
    }
)
"""The actions that can be allowed across accounts. A cross-account permission for any other action has no effect."""

LOCKED_OUT: Final = "The new key policy will not allow you to update the key policy in the future."
"""AWS's message for the MalformedPolicyDocumentException that is raised if `keeps_access` is false."""

_REPAIRS: Final = frozenset({"kms:GetKeyPolicy", "kms:PutKeyPolicy"})

_OVER_BUDGET: Final = Decision(False, Reason.OVER_BUDGET)
_OWNER_REPAIRS: Final = Decision(True, Reason.OWNER_REPAIRS)
_ROOT: Final = Decision(True, Reason.ROOT)
_ROOT_TAKES_NO_ROLE: Final = Decision(False, Reason.ROOT_TAKES_NO_ROLE)
_NO_RESOURCE_POLICY: Final = Decision(False, Reason.NO_RESOURCE_POLICY)
_NO_IDENTITY_POLICY: Final = Decision(False, Reason.NO_IDENTITY_POLICY)


def decide(
    question: AccessRequest,
    *,
    resource_policy: Policy | None,
    identity_policies: Sequence[Policy] = (),
    grant: Callable[[], str] | None = None,
    meter: Meter | None = None,
) -> Decision:
    """Decides a request by AWS's rules.

    `resource_policy` is the key policy or the role's trust policy. It is None if the resource has no policy (an alias,
    a user), or if there is no resource. `identity_policies` are those of the user, or of the session's role. `grant`
    returns the id of a grant that allows the request, or "" if there is none, and is called only if it could matter.
    `meter` replaces the request's budget, for a caller that wants to count the steps.
    """
    if question.action in _REPAIRS and resource_policy is not None and _needs_repair(question, resource_policy):
        return _OWNER_REPAIRS
    meter = meter or Meter(question.steps_max)
    try:
        denied = _denial(question, resource_policy, identity_policies, meter)
        if denied is not None:
            return denied
        if question.principal.account != question.account and question.action not in BETWEEN_ACCOUNTS:
            return _NO_RESOURCE_POLICY
        verdict = _permission(question, resource_policy, identity_policies, meter)
    except OverBudget:
        return _OVER_BUDGET
    if not verdict.allowed and grant is not None:
        grant_id = grant()
        if grant_id:
            return Decision(True, Reason.GRANTED, grant=grant_id)
    return verdict


def _needs_repair(question: AccessRequest, policy: Policy) -> bool:
    """Whether the caller is the root of the key's account, and the policy's PutKeyPolicy rules are too costly."""
    principal = question.principal
    if not principal.is_root or principal.account != question.account or question.steps_max == UNLIMITED:
        return False
    return sum(rule.steps for rules in policy.rules["kms:PutKeyPolicy"] for rule in rules) > POLICY_STEPS_MAX


def _denial(
    question: AccessRequest, resource_policy: Policy | None, identity_policies: Sequence[Policy], meter: Meter
) -> Decision | None:
    """Returns the decision of the first matching Deny. One that names an account applies to all its principals."""
    if resource_policy is not None:
        chain = question.principal.chain
        for rule in resource_policy.rules[question.action][0]:
            # NotPrincipal: AWS checks the account, the role and the session in turn, so all must be named.
            is_meant = not rule.names.issuperset(chain[1:]) if rule.is_exception else not rule.names.isdisjoint(chain)
            if is_meant and rule.holds(question, meter):
                return rule.verdict
    for policy in identity_policies:
        for rule in policy.rules[question.action][0]:
            if rule.holds(question, meter):
                return rule.verdict
    return None


def _permission(
    question: AccessRequest, resource_policy: Policy | None, identity_policies: Sequence[Policy], meter: Meter
) -> Decision:
    principal = question.principal
    account = principal.account
    if principal.is_root and question.action == "sts:AssumeRole":
        return _ROOT_TAKES_NO_ROLE
    if resource_policy is None:
        if account != question.account:
            return _NO_RESOURCE_POLICY
        return _ROOT if principal.is_root else _identity_permission(question, identity_policies, meter)
    needs_nothing_more = account == question.account or not account or principal.is_root or principal.type == SERVICE
    passes_on = False
    for rule in resource_policy.rules[question.action][1]:
        if not rule.names.isdisjoint(principal.itself):
            if rule.holds(question, meter):
                if needs_nothing_more:
                    return rule.verdict
                passes_on = True
        elif not passes_on and account in rule.names:
            passes_on = rule.holds(question, meter)
    return _identity_permission(question, identity_policies, meter) if passes_on else _NO_RESOURCE_POLICY


def _identity_permission(question: AccessRequest, identity_policies: Sequence[Policy], meter: Meter) -> Decision:
    for policy in identity_policies:
        for rule in policy.rules[question.action][1]:
            if rule.holds(question, meter):
                return rule.verdict
    return _NO_IDENTITY_POLICY


def keeps_access(question: AccessRequest, policy: Policy, identity_policies: Sequence[Policy] = ()) -> bool:
    """Whether the principal could call `kms:PutKeyPolicy` again if the key had this policy.

    This is AWS's policy lockout safety check. `question` is any request on the key; its action is ignored.
    """
    again = replace(question, action="kms:PutKeyPolicy")
    return decide(again, resource_policy=policy, identity_policies=identity_policies).allowed
