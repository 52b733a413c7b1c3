"""Requests and responses for simulating access decisions, and for listing and revoking role sessions.

They exist only in the native API. Fields are named and encoded like those in operations.py.
"""

from typing import Annotated

from keycluster.cluster.wire.constraints import Length, Pattern, Range
from keycluster.cluster.wire.shape import Shape, UnixSeconds

ReferenceText = Annotated[str, Length(1, 2_048)]
RoleNameText = Annotated[str, Length(1, 64), Pattern(r"^[A-Za-z0-9_+=,.@-]+$")]


class ConditionKeyValues(Shape, frozen=True, kw_only=True):
    """A condition key and its values in the simulated request."""

    name: Annotated[str, Length(1, 256)]
    """The condition key, for example `aws:SourceIp`."""
    values: Annotated[tuple[Annotated[str, Length(0, 2_048)], ...], Length(1, 100)]


class SimulateAccessRequest(Shape, frozen=True, kw_only=True):
    principal: ReferenceText | None = None
    """The ARN of a user, role, role session or account root, or just the ARN's resource part, such as `user/alice`.
    Or the access key id of an existing session, to use that session's policies and tags."""
    web_identity_token: Annotated[str, Length(4, 20_000)] | None = None
    """An identity token to simulate the request with, instead of `principal`."""
    action_name: Annotated[str, Length(5, 128), Pattern(r"^[a-z]+:[A-Za-z]+$")]
    """The action as written in policies, for example `kms:Encrypt`."""
    resource: ReferenceText | None = None
    """A key (in any form that requests accept), user, role or alias. Absent if the action has no resource."""
    encryption_context: dict[str, str] | None = None
    """The request's encryption context. For CreateGrant, this is the context in the grant's constraint."""
    conditions: Annotated[tuple[ConditionKeyValues, ...], Length(0, 100)] | None = None
    """Values for other condition keys. The rest have the values of a plain request that the caller sends now."""
    session_policy: Annotated[str, Length(1, 8_192)] | None = None
    """An inline session policy, if `principal` is a role. The next two fields also describe the role's session."""
    session_policy_arns: Annotated[tuple[ReferenceText, ...], Length(0, 10)] | None = None
    session_tags: dict[str, str] | None = None


class Statement(Shape, frozen=True, kw_only=True):
    """Identifies a statement in a policy."""

    policy_type: str
    """`key policy`, `identity policy`, `trust policy`, `permissions boundary` or `session policy`."""
    policy_name: str
    """The ARN of a managed policy, or the name of an inline one. A group's is followed by `of group` and its name."""
    number: int
    """The statement's position in the policy, starting at 1."""
    sid: str | None = None
    group: str | None = None
    """The group through which the user has the managed policy, if it isn't attached to the user itself."""


class SimulateAccessResponse(Shape, frozen=True, kw_only=True):
    allowed: bool
    principal: str
    """The principal's ARN or, for an identity token, its issuer's ARN."""
    subject: str | None = None
    """The subject of the identity token, if one was given."""
    resource: str
    reason: str
    """A short explanation of the decision."""
    message: str | None = None
    """The error message that the principal would get."""
    statement: Statement | None = None
    """The deciding statement. Absent if there is none, or if it is in a policy that the caller may not read."""
    grant_id: str | None = None
    """The deciding grant, if the caller may list the key's grants."""
    missing: str | None = None
    """The type of the policy that lacks an allowing statement, as in `Statement.policy_type`."""
    near_misses: tuple[Statement, ...] = ()
    """Statements that allow the action on another resource, or under conditions that aren't met."""
    denied_action: str | None = None
    """`sts:TagSession`, if the role could be assumed, but not with session tags."""


class ListRoleSessionsRequest(Shape, frozen=True, kw_only=True):
    role_name: RoleNameText | None = None
    """The role whose sessions to list. If absent, all roles of the caller's account."""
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
    """Revokes role sessions. Exactly one of the fields must be set."""

    role_name: RoleNameText | None = None
    """Revokes all current sessions of this role."""
    access_key_id: Annotated[str, Length(16, 128), Pattern(r"^[A-Za-z0-9_]+$")] | None = None
    """Revokes this session."""


class RevokeRoleSessionsResponse(Shape, frozen=True, kw_only=True):
    role_arn: str
