"""Decides whether a principal may assume a role, for `apply` and for simulations."""

from typing import Final

from keycluster.cluster.authorisation.denials import HIDDEN_SINCE
from keycluster.cluster.authorisation.principals import Subject
from keycluster.cluster.authorisation.request_context import Values, named_values, request_tags
from keycluster.cluster.authorisation.stored_policies import compiled
from keycluster.cluster.policies import AccessRequest, Context, Decision, Policy, PolicyKind, Reason
from keycluster.cluster.policies.budget import Budget
from keycluster.cluster.schema.iam.identities import RoleRecord
from keycluster.cluster.schema.iam.sessions import SessionTermsRecord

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
    subject: Subject, action: str, role: RoleRecord | None, *, arn: str, context: Context, has_tags: bool
) -> tuple[AccessRequest, Decision]:
    """Evaluates `action` against the role's trust policy and the caller's policies. A missing role is denied.

    If the session would have tags, `sts:TagSession` must be allowed as well, and its denial is returned if it isn't.
    """
    account = arn.split(":", 5)[4]
    question = subject.request(action, arn, account, context)
    if role is None:
        return question, Decision(False, Reason.NO_RESOURCE_POLICY)
    policy = trust_policy_of(role, subject.budget)
    if subject.principal.account not in ("", account) and subject.budget.version >= HIDDEN_SINCE:
        # A stranger's own conditions must not see the role's tags: the time that they take would reveal them.
        trusted = Subject(subject.principal, subject.budget).decide(question, policy)
        if not trusted.allowed and trusted.reason is not Reason.NO_IDENTITY_POLICY:
            return question, trusted
    verdict = subject.decide(question, policy)
    if verdict.allowed and has_tags:
        tagging = subject.request(TAG_SESSION, arn, account, context)
        of_tagging = subject.decide(tagging, policy)
        if not of_tagging.allowed:
            return tagging, of_tagging
    return question, verdict
