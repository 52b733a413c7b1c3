"""Loads the policies and tags that apply to a user, a role or a session.

The policies stay uncompiled here. Many principals share a managed policy, and `stored_policies.py` caches one compiled
copy for all of them.
"""

from typing import Final, NamedTuple

from keycluster.cluster.schema.iam.groups import groups_of_user
from keycluster.cluster.schema.iam.identities import PolicyRecord, RoleRecord, Tags, UserRecord
from keycluster.cluster.schema.iam.managed_policies import attached_policy, load_default_version, policy_ids
from keycluster.cluster.schema.iam.sessions import SessionTermsRecord
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.types import AccountId

INLINE_SESSION_POLICY: Final = "inline"
"""The name under which a session's inline policy appears in explanations."""


class IdentityPolicies(NamedTuple):
    """The policies and tags of a user or role."""

    inline: tuple[PolicyRecord, ...] = ()
    shared: tuple[PolicyRecord, ...] = ()
    """Attached managed policies, and the policies of a user's groups."""
    boundary: PolicyRecord | None = None
    tags: Tags = ()


class SessionPolicies(NamedTuple):
    """The session policies and session tags of a role session."""

    policies: tuple[PolicyRecord, ...] = ()
    is_incomplete: bool = False
    """Whether one of its managed policies has been deleted, even if another has its ARN now."""
    tags: Tags = ()


NO_SESSION_POLICIES: Final = SessionPolicies()


def load_identity_policies(state: StateReader, owner: UserRecord | RoleRecord) -> IdentityPolicies:
    groups = groups_of_user(state, owner) if isinstance(owner, UserRecord) else []
    arns = dict.fromkeys((*owner.attached, *(arn for group in groups for arn in group.attached)))
    shared = [attached_policy(state, owner.account, arn) for arn in arns]
    for group in groups:
        shared += [PolicyRecord(f"{one.name} of group {group.name}", one.document) for one in group.policies]
    boundary = attached_policy(state, owner.account, owner.boundary) if owner.boundary else None
    return IdentityPolicies(owner.policies, tuple(shared), boundary, owner.tags)


def load_session_policies(state: StateReader, account: AccountId, terms: SessionTermsRecord | None) -> SessionPolicies:
    if terms is None:
        return NO_SESSION_POLICIES
    inline = [PolicyRecord(INLINE_SESSION_POLICY, terms.policy)] if terms.policy else []
    managed = [load_default_version(state, account, arn) for arn in terms.policy_arns]
    has_namesake = bool(terms.policy_ids) and terms.policy_ids != policy_ids(state, account, terms.policy_arns)
    return SessionPolicies((*inline, *filter(None, managed)), None in managed or has_namesake, terms.tags)
