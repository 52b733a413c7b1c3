"""Decides whether the holder of a verified certificate may assume a role, for `apply` and for simulations."""

from collections.abc import Callable
from typing import Final

from keycluster.cluster.authorisation.assuming import decide_on_role, trust_policy_of, values_of_assuming
from keycluster.cluster.authorisation.principals import Subject
from keycluster.cluster.authorisation.request_context import SOURCE_IDENTITY, Values
from keycluster.cluster.policies import AccessRequest, Context, Decision, Reason
from keycluster.cluster.policies.trust import anchor_problem
from keycluster.cluster.schema.iam.identities import RoleRecord
from keycluster.cluster.schema.iam.sessions import SessionTermsRecord
from keycluster.cluster.schema.roles_anywhere.logins import CREATE_SESSION

SET_SOURCE_IDENTITY: Final = "sts:SetSourceIdentity"


def decide_certificate_login(
    subject: Subject,
    role: RoleRecord | None,
    *,
    arn: str,
    session: str,
    source_identity: str,
    context_with: Callable[[Values], Context],
) -> tuple[AccessRequest, Decision]:
    """`subject` has the principal from `certificate_holder`, and the certificate's tags.

    As at AWS, the trust policy must allow `sts:AssumeRole`, `sts:TagSession` and `sts:SetSourceIdentity`.
    """
    of_identity = dict.fromkeys((("sts:SourceIdentity", ""), (SOURCE_IDENTITY, "")), (source_identity,))
    context = context_with(
        {**values_of_assuming(role, session, "", SessionTermsRecord(tags=subject.tags)), **of_identity}
    )
    account, version = subject.principal.account, subject.budget.version
    # Rule M3. Another account's role could otherwise admit this account's machines without its administrator.
    own = role if role is not None and role.account == account else None
    request, decision = decide_on_role(
        subject, "sts:AssumeRole", own, arn=arn, context=context, has_tags=True, version=version
    )
    if own is None or not decision.allowed:
        return request, decision
    policy = trust_policy_of(own, subject.budget)
    if anchor_problem(policy.document):  # Rule M3. Releases before version 8 stored such policies, which were inert.
        return request, Decision(False, Reason.NO_RESOURCE_POLICY)
    further = subject.request(SET_SOURCE_IDENTITY, arn, account, context)
    if not (verdict := subject.decide(further, policy)).allowed:
        return further, verdict
    further = subject.request(CREATE_SESSION, arn, account, context)
    if (barred := subject.guardrail_denial(further)) is not None:
        return further, barred
    return request, decision
