"""Who a caller is to policies: its principal and its own policies.

Everything here follows from applied rows, so all members come to the same.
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
    """Who asks, as policies see it."""

    principal: Principal
    policies: tuple[Policy, ...] = ()
    """Those that are written into the user, or into the session's role."""
    steps_max: int = DECISION_STEPS_MAX
    """The budget of each decision."""


def subject_of(
    state: StateReader, partition: str, access_key: AccessKeyRecord, steps_max: int = DECISION_STEPS_MAX
) -> Subject | None:
    """Whoever the access key acts for. None if its user or role is gone."""
    if not access_key.identity:
        return Subject(root(access_key.account, partition), (), steps_max)
    owner = owner_of(state, access_key)
    if owner is None:
        return None
    return Subject(principal_for(owner, partition, access_key.principal), policies_of(owner), steps_max)


def principal_for(owner: UserRecord | RoleRecord, partition: str, arn: str) -> Principal:
    """The user, or the session of the role that has this ARN."""
    if isinstance(owner, UserRecord):
        return _user(user_arn(partition, owner), owner.unique_id)
    return _session(role_arn(partition, owner), owner.unique_id, arn.rpartition("/")[2])


def principal_of(state: StateReader, partition: str, access_key: AccessKeyRecord) -> Principal | None:
    """The principal that the access key acts for. None if its user or role is gone."""
    if not access_key.identity:
        return root(access_key.account, partition)
    owner = owner_of(state, access_key)
    return None if owner is None else principal_for(owner, partition, access_key.principal)


def policies_of(owner: UserRecord | RoleRecord | None) -> tuple[Policy, ...]:
    """The policies that are written into a user or role, compiled."""
    return () if owner is None else identity_policies(owner.policies)


def request_context(
    region: RegionRecord,
    now: ClusterTime,
    caller: Caller,
    access_key: AccessKeyRecord | None,
    also: Mapping[str, tuple[str, ...]],
) -> Context:
    """What conditions may ask of a request for a role. `also` has the condition keys of the operation itself."""
    of_request = {(name, ""): values for name, values in also.items()}
    sender = Sender(region.region, now, caller, session_begin(access_key))
    return context_of(lambda: sender, of_request=of_request)


def token_context(shown: WebIdentity, otherwise: Context) -> Context:
    """The same with what an identity token claims."""
    issuer = fold(issuer_name(shown.issuer))

    def context(key: str, part: str) -> tuple[str, ...]:
        if key.startswith("oidc:"):
            return shown.values(key.removeprefix("oidc:")) if part == issuer else ()
        return otherwise(key, part)

    return context
