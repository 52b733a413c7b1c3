"""Decides whether a principal may assume a role, for `apply` and for simulations."""

from dataclasses import replace
from typing import Final

from keycluster.cluster import features
from keycluster.cluster.authorisation.principals import Subject
from keycluster.cluster.authorisation.request_context import Values, named_values, request_tags
from keycluster.cluster.authorisation.stored_policies import compiled
from keycluster.cluster.policies import AccessRequest, Context, Decision, Policy, PolicyKind, Reason
from keycluster.cluster.policies.budget import Budget
from keycluster.cluster.policies.condition_keys import fold, fold_host
from keycluster.cluster.policies.principal_element import issuer
from keycluster.cluster.schema.iam.identities import RoleRecord
from keycluster.cluster.schema.iam.sessions import SessionTermsRecord
from keycluster.cluster.wire.arn import Arn

TAG_SESSION: Final = "sts:TagSession"


def trust_policy_of(role: RoleRecord, budget: Budget) -> Policy:
    return compiled(role.account, role.trust_policy, PolicyKind.TRUST, budget, unique_ids=role.trusted)


def values_of_assuming(role: RoleRecord | None, session: str, external_id: str, terms: SessionTermsRecord) -> Values:
    """Returns the condition values of a request to assume a role. `terms` are those of the new session."""
    of_role = () if role is None else role.tags
    return {
        ("sts:RoleSessionName", ""): (session,),
        ("sts:ExternalId", ""): (external_id,) if external_id else (),
        ("sts:TransitiveTagKeys", ""): terms.transitive_tag_keys,
        **request_tags(terms.tags),
        **named_values("aws:ResourceTag", of_role),
        **named_values("iam:ResourceTag", of_role),
    }


def decide_on_role(
    subject: Subject, action: str, role: RoleRecord | None, *, arn: str, context: Context, has_tags: bool, version: int
) -> tuple[AccessRequest, Decision]:
    """Evaluates `action` against the role's trust policy and the caller's policies. A missing role is denied.

    If the session would have tags, `sts:TagSession` must be allowed as well, and its denial is returned if it isn't.
    `version` is the region's.
    """
    account = Arn.of(arn, any_prefix=True).account
    question = subject.request(action, arn, account, context)
    if role is None:
        return question, Decision(False, Reason.NO_RESOURCE_POLICY)
    policy = trust_policy_of(role, subject.budget)
    if subject.principal.account not in ("", account) and subject.budget.version >= features.HIDDEN_ROLES.since:
        # A stranger's own conditions must not see the role's tags: the time that they take would reveal them.
        trusted = Subject(subject.principal, subject.budget).decide(question, policy)
        if not trusted.allowed and trusted.reason is not Reason.NO_IDENTITY_POLICY:
            return question, trusted
    verdict = subject.decide(question, policy)
    if not verdict.allowed:
        return question, verdict
    further = [subject.request(TAG_SESSION, arn, account, context)] if has_tags else []
    if version >= features.ISSUER_CASE_CHECKS.since and (exact := _ambiguous_issuer(subject, policy)):
        # Both readings must allow it: the exact one alone would lift a Deny that has covered both issuers.
        further += [replace(request, exact_issuer=exact) for request in (question, *further)]
    for request in further:
        decision = subject.decide(request, policy)
        if not decision.allowed:
            return request, decision
    return question, verdict


def _ambiguous_issuer(subject: Subject, policy: Policy) -> str:
    """Returns the issuer of the subject's token if the policy names another that differs only in case, or else ""."""
    if not subject.principal.is_web_identity:
        return ""
    own = issuer(subject.principal.arn)
    named = (issuer(provider) for one in policy.document.statements for provider in one.named.providers)
    return own if any(fold(name) == fold(own) and fold_host(name) != own for name in named) else ""
