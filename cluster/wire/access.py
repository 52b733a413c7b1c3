"""Requests and responses about access: why a call is allowed or refused, and the sessions of roles.

They exist only at the native API. Members are named and encoded like those in operations.py.
"""

from typing import Annotated

from keycluster.cluster.wire.constraints import Length, Pattern, Range
from keycluster.cluster.wire.shape import Shape, UnixSeconds

ReferenceText = Annotated[str, Length(1, 2_048)]
RoleNameText = Annotated[str, Length(1, 64), Pattern(r"^[A-Za-z0-9_+=,.@-]+$")]


class ConditionKeyValues(Shape, frozen=True, kw_only=True):
    """What a condition key is in the request."""

    name: Annotated[str, Length(1, 256)]
    """For example `aws:SourceIp`."""
    values: Annotated[tuple[Annotated[str, Length(0, 2_048)], ...], Length(1, 100)]


class SimulateAccessRequest(Shape, frozen=True, kw_only=True):
    principal: ReferenceText | None = None
    """The ARN of a user, a role, a role's session or the account's root, or its end: `user/alice`."""
    web_identity_token: Annotated[str, Length(4, 20_000)] | None = None
    """Instead of a principal: whoever has this identity token."""
    action_name: Annotated[str, Length(5, 128), Pattern(r"^[a-z]+:[A-Za-z]+$")]
    """As policies have it: `kms:Encrypt`."""
    resource: ReferenceText | None = None
    """A key as requests name it, or a user, role or alias. Absent for an action on nothing in particular."""
    encryption_context: dict[str, str] | None = None
    """For CreateGrant that of the grant's constraint."""
    conditions: Annotated[tuple[ConditionKeyValues, ...], Length(0, 100)] | None = None
    """What else policies may ask of the request. Absent keys are as in a plain request that the caller makes now."""


class Statement(Shape, frozen=True, kw_only=True):
    """Where a statement is."""

    policy_type: str
    """`key policy`, `identity policy` or `trust policy`."""
    policy_name: str
    number: int
    """Its place in the policy, from 1."""
    sid: str | None = None


class SimulateAccessResponse(Shape, frozen=True, kw_only=True):
    allowed: bool
    principal: str
    """An ARN. For an identity token its issuer's."""
    subject: str | None = None
    """Whom an identity token is about."""
    resource: str
    reason: str
    """In a few words."""
    message: str | None = None
    """The refusal that the principal gets."""
    statement: Statement | None = None
    """The one that decides. Absent if none does, or if it is in a policy that the caller may not read."""
    grant_id: str | None = None
    """The grant that decides, if the caller may list the key's grants."""
    missing: str | None = None
    """The type of the policy that lacks a statement, as in `Statement`."""
    near_misses: tuple[Statement, ...] = ()
    """Statements that allow the action on another resource, or under conditions that aren't met."""


class ListRoleSessionsRequest(Shape, frozen=True, kw_only=True):
    role_name: RoleNameText | None = None
    """If absent, all roles of the caller's account."""
    limit: Annotated[int, Range(1, 1000)] | None = None
    """A page has at most 100 sessions. It may have fewer than `limit`, or none, and still not be the last."""
    marker: Annotated[str, Length(1, 64), Pattern(r"^[A-Z2-7]+$")] | None = None
    """The previous response's `next_marker`."""


class RoleSession(Shape, frozen=True, kw_only=True):
    """A session that is neither expired nor revoked."""

    access_key_id: str
    role_name: str
    session_name: str
    created: UnixSeconds
    expires: UnixSeconds
    started_by: str | None = None
    """The caller that started the session or its chain: a user's ARN, another account's number, or an identity token's
    issuer and subject. Absent for sessions from release 0.2.0."""
    source_access_key_id: str | None = None
    """The long-term access key that the caller used, if it is a user of this account."""


class ListRoleSessionsResponse(Shape, frozen=True, kw_only=True):
    sessions: tuple[RoleSession, ...]
    next_marker: str | None = None
    """Absent on the last page."""


class RevokeRoleSessionsRequest(Shape, frozen=True, kw_only=True):
    """Takes exactly one of its members."""

    role_name: RoleNameText | None = None
    """Revokes all current sessions of this role."""
    access_key_id: Annotated[str, Length(16, 128), Pattern(r"^[A-Za-z0-9_]+$")] | None = None
    """Revokes this session."""


class RevokeRoleSessionsResponse(Shape, frozen=True, kw_only=True):
    role_arn: str
