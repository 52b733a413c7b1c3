"""Resolves a caller to the principal, policies and tags that policy evaluation needs.

Everything here is derived from applied rows, so all nodes get the same result.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from typing import Final

from keycluster.cluster import features
from keycluster.cluster.authorisation.principal_policies import (
    NO_SESSION_POLICIES,
    IdentityPolicies,
    SessionPolicies,
    load_identity_policies,
    load_session_policies,
)
from keycluster.cluster.authorisation.request_context import Values, values_of_login
from keycluster.cluster.authorisation.scopes import AUDITED_ACTIONS
from keycluster.cluster.authorisation.stored_policies import (
    NotCompiledYet,
    PrincipalCompiler,
)
from keycluster.cluster.policies import (
    AccessRequest,
    Context,
    Decision,
    Policy,
    Principal,
    Reason,
    decide,
    fold,
    root,
    session,
    user,
    web_identity,
)
from keycluster.cluster.policies.budget import Budget, OverBudget
from keycluster.cluster.policies.condition_keys import SUSPENSION
from keycluster.cluster.policies.deciding import Limit, guardrail_denial
from keycluster.cluster.policies.decision import LimitKind
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, WebIdentity
from keycluster.cluster.schema.iam.identities import RoleRecord, Tags, UserRecord, owner_of, role_arn, user_arn
from keycluster.cluster.schema.iam.issuers import issuer_arn, issuer_name
from keycluster.cluster.schema.iam.sessions import is_session_token, load_session_terms
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.types import AccountId

PRINCIPALS_MAX: Final = 4_096

_WITH_EXISTING_CONTEXT: Final = frozenset({"kms:Decrypt", "kms:ReEncryptFrom", "kms:RetireGrant"})
"""Their caller can't choose the encryption context. Denying an ambiguous one would make a ciphertext unreadable."""

_user: Final = lru_cache(maxsize=PRINCIPALS_MAX)(user)
_session: Final = lru_cache(maxsize=PRINCIPALS_MAX)(session)


@dataclass(frozen=True, slots=True)
class Subject:
    """A caller's principal, together with the policies and tags that apply to it."""

    principal: Principal
    budget: Budget
    policies: tuple[Policy, ...] = ()
    """The identity policies of the user and its groups, or of the session's role."""
    limits: tuple[Limit, ...] = ()
    tags: Tags = ()
    """The tags of the user or role, followed by the session's tags, which override them."""
    barred: Reason | None = None
    """The reason why every request is denied, if some of the policies can't be evaluated. They may contain a Deny."""
    has_session_token: bool = False
    """Whether the credentials came from GetSessionToken."""
    guardrail: Policy | None = None
    is_auditor: bool = False
    """Whether it is an operator who reads the principal's account. No policy or suspension then applies."""
    guardrail_values: Values | None = None
    """Condition values that only the guardrail sees. They would change the meaning of accounts' stored policies."""

    def under(self, guardrail: Policy | None) -> Subject:
        """Returns the subject of a tenant's call in a region with this guardrail."""
        return self if guardrail is self.guardrail else replace(self, guardrail=guardrail)

    def request(self, action: str, resource: str, account: str, context: Context) -> AccessRequest:
        """Returns a request by this principal. Its tags are added to the condition values of `context`."""
        if self.tags:
            context = _with_tags(self.tags, context)
        return AccessRequest(self.principal, action, resource, account, context, self.budget.decision_steps_max)

    def decide(
        self, question: AccessRequest, resource_policy: Policy | None, grant: Callable[[], str] | None = None
    ) -> Decision:
        """Decides a request that `request` returned. The arguments are those of `policies.decide`."""
        if self.is_auditor:
            is_own = question.account == self.principal.account
            return Decision(is_own and question.action in AUDITED_ACTIONS, Reason.AUDITOR)
        if (suspended := self.suspension_denial(question)) is not None:
            return suspended
        if self.barred is not None:
            return Decision(False, self.barred)
        if self.has_session_token and question.action.startswith("iam:"):
            return Decision(False, Reason.NOT_FOR_IAM)
        if not self.budget.is_legacy:
            binds_context = (
                question.action not in _WITH_EXISTING_CONTEXT
                and self.budget.version >= features.UNAMBIGUOUS_CONTEXTS.since
            )
            question = replace(question, context=partial(_unambiguous, question.context, binds_context))
        try:
            return self.guardrail_denial(question) or decide(
                question,
                self.budget.for_decision(),
                resource_policy=resource_policy,
                identity_policies=self.policies,
                limits=self.limits,
                grant=grant,
            )
        except _Ambiguous as ambiguous:
            return Decision(False, ambiguous.reason)

    def suspension_denial(self, question: AccessRequest) -> Decision | None:
        if any(question.context(SUSPENSION, account) for account in sorted({question.account, self.principal.account})):
            return Decision(False, Reason.SUSPENDED)
        return None

    def guardrail_denial(self, question: AccessRequest) -> Decision | None:
        """The guardrail has its own meter, so that it and an account's policies can't use up each other's steps."""
        if self.guardrail is None:
            return None
        if values := self.guardrail_values:
            question = replace(question, context=partial(_overridden, question.context, values))
        return guardrail_denial(question, self.guardrail, self.budget.for_decision())


class _Ambiguous(Exception):
    """A request sets `team` and `TEAM` to different values. A test that one of them passes would let in both."""

    def __init__(self, reason: Reason) -> None:
        self.reason = reason


def _unambiguous(context: Context, binds_context: bool, name: str, part: str) -> tuple[str, ...]:
    values = context(name, part)
    if name == "aws:RequestTag" and len(set(values)) > 1:
        raise _Ambiguous(Reason.AMBIGUOUS_TAG)
    if binds_context and name == "kms:EncryptionContext" and len(set(values)) > 1:
        raise _Ambiguous(Reason.AMBIGUOUS_CONTEXT)
    return values


def _overridden(context: Context, values: Values, name: str, part: str) -> tuple[str, ...]:
    return values[name, part] if (name, part) in values else context(name, part)


def _with_tags(tags: Tags, otherwise: Context) -> Context:
    by_key = {fold(key): (value,) for key, value in tags}
    return lambda name, part: by_key.get(part, ()) if name == "aws:PrincipalTag" else otherwise(name, part)


def subject_of(state: StateReader, partition: str, access_key: AccessKeyRecord, budget: Budget) -> Subject | None:
    """Returns the subject that the access key acts for, or None if its user or role is deleted."""
    has_session_token = is_session_token(access_key)
    if not access_key.identity:
        return Subject(root(access_key.account, partition), budget, has_session_token=has_session_token)
    owner = owner_of(state, access_key)
    if owner is None:
        return None
    return compile_subject(
        principal_for(owner, partition, access_key.principal),
        load_identity_policies(state, owner),
        load_session_policies(state, owner.account, load_session_terms(state, access_key)),
        budget=budget,
        has_session_token=has_session_token,
    )


def compile_subject(
    principal: Principal,
    of_identity: IdentityPolicies,
    of_session: SessionPolicies = NO_SESSION_POLICIES,
    *,
    budget: Budget,
    has_session_token: bool = False,
) -> Subject:
    """Compiles a principal's policies, or takes them from the cache of compiled policies.

    On the event loop, raises NotCompiledYet if too many of them aren't cached.
    """
    if of_session.is_incomplete:
        return Subject(principal, budget, barred=Reason.SESSION_POLICY_DELETED)
    compiler = PrincipalCompiler(budget)
    try:
        policies, limits = _compile(compiler, principal.account, of_identity, of_session)
    except OverBudget:
        if compiler.needs_thread:
            in_thread = PrincipalCompiler(Budget(budget.version))
            raise NotCompiledYet(partial(_precompile, in_thread, principal.account, of_identity, of_session)) from None
        return Subject(principal, budget, barred=Reason.TOO_MANY_POLICIES)
    tags = of_identity.tags + of_session.tags
    return Subject(principal, budget, policies, limits, tags, has_session_token=has_session_token)


def _compile(
    compiler: PrincipalCompiler, account: str, of_identity: IdentityPolicies, of_session: SessionPolicies
) -> tuple[tuple[Policy, ...], tuple[Limit, ...]]:
    shared, limits = compiler.compile(account, of_identity.shared), []
    if of_identity.boundary is not None:
        limits.append(Limit(LimitKind.BOUNDARY, compiler.compile(account, [of_identity.boundary])))
    if of_session.policies:  # Another account may have written them, so they have their own share of the cache.
        limits.append(Limit(LimitKind.SESSION, compiler.compile(f"sessions of {account}", of_session.policies)))
    return compiler.compile(account, of_identity.inline, are_inline=True) + shared, tuple(limits)


def _precompile(
    compiler: PrincipalCompiler, account: str, of_identity: IdentityPolicies, of_session: SessionPolicies
) -> list[Policy]:
    with suppress(OverBudget):
        _compile(compiler, account, of_identity, of_session)
    return compiler.policies


def principal_for(owner: UserRecord | RoleRecord, partition: str, arn: str) -> Principal:
    """Returns the principal of a user or, for a role, of its session with the ARN `arn`."""
    if isinstance(owner, UserRecord):
        return _user(user_arn(partition, owner), owner.unique_id)
    return _session(role_arn(partition, owner), owner.unique_id, arn.rpartition("/")[2])


def token_subject(region: RegionRecord, account: AccountId, shown: WebIdentity, budget: Budget) -> Subject:
    """Returns the subject that presents an identity token to `account`.

    The guardrail sees the claims that the session would have, so that one condition covers a login and its session.
    """
    provider = issuer_arn(region.partition, account, shown.issuer)
    values = values_of_login(provider, shown) if region.version >= features.GUARDED_LOGINS.since else None
    return Subject(web_identity(provider), budget, guardrail_values=values)


def token_context(shown: WebIdentity, otherwise: Context) -> Context:
    """Returns a lookup of condition keys: `oidc:` keys come from the token's claims, and others from `otherwise`."""
    issuer = fold(issuer_name(shown.issuer))

    def context(key: str, part: str) -> tuple[str, ...]:
        if key.startswith("oidc:"):
            return shown.values(key.removeprefix("oidc:")) if part == issuer else ()
        return otherwise(key, part)

    return context
