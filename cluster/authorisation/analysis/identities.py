"""Analyses the indirect ways to a key: assuming a role, and changing the account's identities."""

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Final, override

from keycluster.cluster.authorisation.analysis.bounds import (
    ACTION_STEPS,
    LoadedPrincipal,
    PrincipalAnalysis,
    ResourceAnalysis,
    Work,
)
from keycluster.cluster.authorisation.principals import Subject
from keycluster.cluster.authorisation.request_context import named_values
from keycluster.cluster.policies import Policy, Principal, as_service
from keycluster.cluster.policies.budget import DECISION_STEPS_MAX, Meter, OverBudget
from keycluster.cluster.policies.conditions import Resources
from keycluster.cluster.schema.iam.identities import Tags
from keycluster.cluster.wire.access import ASSUME_ROLE, DENIED, AccessDecision
from keycluster.cluster.wire.arn import account_of

ANALYSIS_STEPS: Final = 30_000
"""The cost of setting up the analysis of one principal and one role."""
_FEDERATED: Final = "sts:AssumeRoleWithWebIdentity"
_WILDCARD_OR_VARIABLE: Final = re.compile(r"[*?$]")


def _policy_changes(noun: str) -> tuple[str, ...]:
    return tuple(f"{verb}{noun}Policy" for verb in ("Put", "Delete", "Attach", "Detach"))


def _identity_changes(noun: str) -> tuple[str, ...]:
    limits = (f"Put{noun}PermissionsBoundary", f"Delete{noun}PermissionsBoundary")
    return (*_policy_changes(noun), *limits, f"Tag{noun}", f"Untag{noun}")


_CHANGES: Final = {
    "user": ("CreateAccessKey", "UpdateUser", *_identity_changes("User")),
    "role": ("UpdateAssumeRolePolicy", "CreateRole", *_identity_changes("Role")),
    "group": ("AddUserToGroup", "RemoveUserFromGroup", *_policy_changes("Group")),
    "policy": ("CreatePolicyVersion", "SetDefaultPolicyVersion"),
    "oidc-provider": ("CreateOpenIDConnectProvider", "AddClientIDToOpenIDConnectProvider"),
}
RESOURCE_TYPES: Final = {f"iam:{name}": kind for kind, names in _CHANGES.items() for name in names}
"""The IAM actions that can give somebody more access, each with the type of its resource."""
UPDATE_ANCHOR: Final = "rolesanywhere:UpdateTrustAnchor"
"""With a CA of their own in a trust anchor, anybody can assume the roles that trust it."""
IDENTITY_ACTIONS: Final = (*RESOURCE_TYPES, UPDATE_ANCHOR, ASSUME_ROLE)


class AnyIdentityAnalysis(ResourceAnalysis):
    """Stands for all of an account's IAM resources or, for `sts:AssumeRole`, for all roles of other accounts."""

    is_any = True

    def __init__(self, partition: str, account: str, work: Work) -> None:
        super().__init__("*", account, None, "", work)
        self._of_iam = f"arn:{partition}:iam::"
        self._of_anchors = f"arn:{partition}:rolesanywhere:"

    @override
    def may_match(self, patterns: Sequence[str], action: str, principal: Principal) -> bool:
        return any(self._may_match(pattern, action, principal) for pattern in patterns)

    def _may_match(self, pattern: str, action: str, principal: Principal) -> bool:
        own, start = f"{self._of_iam}{self.account}:", _WILDCARD_OR_VARIABLE.split(pattern, maxsplit=1)[0]
        if action == ASSUME_ROLE:
            return _overlap(start, self._of_iam) and not start.startswith(own)
        if action == UPDATE_ANCHOR:
            return _overlap(start, self._of_anchors)
        is_itself = pattern == start == principal.arn or pattern.endswith("/${aws:username}")
        if action == "iam:CreateAccessKey" and is_itself:  # Another key of its own gives nothing new.
            return False
        return _overlap(start, f"{own}{RESOURCE_TYPES[action]}/")


def _overlap(one: str, other: str) -> bool:
    """Whether a string can begin with both."""
    return one.startswith(other) or other.startswith(one)


class RoleAnalysis(ResourceAnalysis):
    """Analyses who can assume one role."""

    noun, policy_name = "role", "the trust policy"
    policy: Policy

    def __init__(self, arn: str, tags: Tags, policy: Policy, text: str, work: Work, *, service: str) -> None:
        """`service` is the principal of the service that owns the role's account, or ""."""
        super().__init__(arn, account_of(arn), policy, text, work)
        self._service = service
        self._tags = {**named_values("aws:ResourceTag", tags), **named_values("iam:ResourceTag", tags)}

    def decision(self, loaded: LoadedPrincipal, subject: Subject) -> AccessDecision | None:
        """Returns None if the principal can't assume the role."""
        is_identity = loaded.candidate.type in ("user", "role", "session", "service")  # The root is the service itself.
        if self._service and is_identity:
            subject = replace(subject, principal=as_service(subject.principal, self._service))
        principal, context = subject.principal, loaded.context
        action = _FEDERATED if principal.is_web_identity else ASSUME_ROLE
        if (principal.is_web_identity or principal.anchor) and account_of(principal.arn) != self.account:
            return None  # A token or certificate counts only in the account whose provider or anchor accepted it.
        if principal.account == self.account and not self._may_allow(loaded, subject, action):
            return None
        self.work.spend(ANALYSIS_STEPS)
        with_tags = loaded._replace(context=lambda name, part: self._tags.get((name, part)) or context(name, part))
        decision = PrincipalAnalysis(self, with_tags, subject).decision(action)
        return None if decision.access == DENIED else decision

    def _may_allow(self, loaded: LoadedPrincipal, subject: Subject, action: str) -> bool:
        """Tests necessary conditions quickly, because most of an account's principals can assume few of its roles."""
        principal, meter = subject.principal, Meter(DECISION_STEPS_MAX)
        try:
            allows = self.policy.rules(action, meter)[1]
            if any(not rule.names.isdisjoint(principal.itself) for rule in allows):
                return True
            if not any(self.account in rule.names for rule in allows):
                return False
            question = subject.request(action, self.arn, self.account, loaded.context)
            for rule in (rule for policy in subject.policies for rule in policy.rules(action, meter)[1]):
                test = rule.tests[0] if rule.tests else None
                if not isinstance(test, Resources) or test.operands.variable or test.holds(question, meter):
                    return True
        except OverBudget:
            return True
        finally:
            self.work.spend(ACTION_STEPS + meter.used)
        return False


def trusts_unnamed(policy: Policy, account: str) -> bool:
    """Whether a trust policy may admit users and roles of its own account that it doesn't name."""
    allows = (one.named for one in policy.document.statements if not one.is_deny)
    return any(named.everybody or named.services or account in named.accounts for named in allows)
