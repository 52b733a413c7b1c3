"""Resolves a caller to the principal and identity policies that policy evaluation needs.

Everything here is derived from applied rows, so all nodes get the same result.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from keycluster.cluster.authorisation.request_context import Sender, context_of, session_begin
from keycluster.cluster.authorisation.stored_policies import identity_policies
from keycluster.cluster.policies import (
    Context,
    Policy,
    Principal,
    fold,
    root,
    session,
    user,
)
from keycluster.cluster.policies.budget import DECISION_STEPS_MAX
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.identities import RoleRecord, UserRecord, issuer_name, owner_of, role_arn, user_arn
from keycluster.cluster.schema.records import AccessKeyRecord, RegionRecord, StateReader, WebIdentity
from keycluster.cluster.types import ClusterTime

PRINCIPALS_MAX: Final = 4_096

_user: Final = lru_cache(maxsize=PRINCIPALS_MAX)(user)
_session: Final = lru_cache(maxsize=PRINCIPALS_MAX)(session)


@dataclass(frozen=True, slots=True)
class Subject:
    """A caller's principal, together with its identity policies."""

    principal: Principal
    policies: tuple[Policy, ...] = ()
    """The inline policies of the user, or of the session's role."""
    steps_max: int = DECISION_STEPS_MAX
    """The limit on the work of each policy decision, in steps (`policies/budget.py`)."""


def subject_of(
    state: StateReader, partition: str, access_key: AccessKeyRecord, steps_max: int = DECISION_STEPS_MAX
) -> Subject | None:
    """Returns the subject that the access key acts for, or None if its user or role is deleted."""
    if not access_key.identity:
        return Subject(root(access_key.account, partition), (), steps_max)
    owner = owner_of(state, access_key)
    if owner is None:
        return None
    return Subject(principal_for(owner, partition, access_key.principal), policies_of(owner), steps_max)


def principal_for(owner: UserRecord | RoleRecord, partition: str, arn: str) -> Principal:
    """Returns the principal of a user or, for a role, of its session with the ARN `arn`."""
    if isinstance(owner, UserRecord):
        return _user(user_arn(partition, owner), owner.unique_id)
    return _session(role_arn(partition, owner), owner.unique_id, arn.rpartition("/")[2])


def principal_of(state: StateReader, partition: str, access_key: AccessKeyRecord) -> Principal | None:
    """Returns the principal that the access key acts for, or None if its user or role is deleted."""
    if not access_key.identity:
        return root(access_key.account, partition)
    owner = owner_of(state, access_key)
    return None if owner is None else principal_for(owner, partition, access_key.principal)


def policies_of(owner: UserRecord | RoleRecord | None) -> tuple[Policy, ...]:
    """Returns the compiled inline policies of a user or role."""
    return () if owner is None else identity_policies(owner.policies)


def request_context(
    state: StateReader,
    region: RegionRecord,
    now: ClusterTime,
    caller: Caller,
    access_key: AccessKeyRecord | None,
    *,
    also: Mapping[str, tuple[str, ...]],
) -> Context:
    """Returns the condition values of a request to assume a role. `also` has the operation's own condition keys."""
    of_request = {(name, ""): values for name, values in also.items()}
    sender = Sender(region.region, now, caller, session_begin(access_key), state)
    return context_of(lambda: sender, of_request=of_request)


def token_context(shown: WebIdentity, otherwise: Context) -> Context:
    """Returns a lookup of condition keys: `oidc:` keys come from the token's claims, and others from `otherwise`."""
    issuer = fold(issuer_name(shown.issuer))

    def context(key: str, part: str) -> tuple[str, ...]:
        if key.startswith("oidc:"):
            return shown.values(key.removeprefix("oidc:")) if part == issuer else ()
        return otherwise(key, part)

    return context
