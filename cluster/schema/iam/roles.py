"""The commands and operations for roles and their trust policies."""

from typing import Annotated, ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    Footprint,
    SentBy,
    no_details,
    read,
    recorded_tags,
    write,
)
from keycluster.cluster.schema.iam.identities import Tags
from keycluster.cluster.schema.operation import iam_operation
from keycluster.cluster.versions import Since


class CreateRole(Body, frozen=True, tag=117):
    since: ClassVar[int] = features.IDENTITIES.since

    role: str
    path: str
    unique_id: str
    trust_policy: str
    session_seconds_max: int
    description: str
    permissions_boundary: Annotated[str | None, Since(3)] = None
    tags: Annotated[Tags, Since(3)] = ()


class DeleteRole(Body, frozen=True, tag=118):
    since: ClassVar[int] = features.IDENTITIES.since

    role: str


class UpdateAssumeRolePolicy(Body, frozen=True, tag=119):
    since: ClassVar[int] = features.IDENTITIES.since

    role: str
    document: str


class UpdateRole(Body, frozen=True, tag=43):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    role: str
    description: str | None
    session_seconds_max: int | None


class UpdateRoleDescription(Body, frozen=True, tag=44):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    role: str
    description: str


DECLARATIONS: Final = (
    write(
        CreateRole,
        iam_operation(
            "iam:CreateRole",
            "Creates a role. Its trust policy decides who may assume it.",
            refused=("max_signin_session_duration",),
        ),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(role=body.role, new_policy=body.trust_policy),
        recorded={
            "path": lambda body: body.path,
            "role_name": lambda body: body.role,
            "assume_role_policy_document": lambda body: body.trust_policy,
            "description": lambda body: body.description,
            "max_session_duration": lambda body: body.session_seconds_max,
            "permissions_boundary": lambda body: body.permissions_boundary,
            "tags": lambda body: recorded_tags(body.tags),
        },
        resources=("role_name",),
        details=no_details,
        restore=AfterRestore(Effect.GRANTS, has_steps=True),
    ),
    read(
        iam_operation("iam:GetRole", "Describes a role, with its trust policy."),
        recorded=("role_name",),
        resources=("role_name",),
    ),
    read(
        iam_operation("iam:ListRoles", "Lists the account's roles (paginated)."),
        recorded=("path_prefix", "marker", "max_items"),
        resources=(),
    ),
    write(
        DeleteRole,
        iam_operation(
            "iam:DeleteRole", "Deletes a role without policies or instance profiles, and revokes its sessions."
        ),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(role=body.role),
        recorded={"role_name": lambda body: body.role},
        resources=("role_name",),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    write(
        UpdateRole,
        iam_operation(
            "iam:UpdateRole",
            "Changes a role's description or longest session duration.",
            refused=("max_signin_session_duration", "reset_max_signin_session_duration"),
        ),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(role=body.role),
        recorded={
            "role_name": lambda body: body.role,
            "description": lambda body: body.description,
            "max_session_duration": lambda body: body.session_seconds_max,
        },
        resources=("role_name",),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    write(
        UpdateRoleDescription,
        iam_operation("iam:UpdateRoleDescription", "Changes a role's description."),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(role=body.role),
        recorded={"role_name": lambda body: body.role, "description": lambda body: body.description},
        resources=("role_name",),
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False),
    ),
    write(
        UpdateAssumeRolePolicy,
        iam_operation("iam:UpdateAssumeRolePolicy", "Replaces a role's trust policy."),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(role=body.role, new_policy=body.document),
        recorded={"role_name": lambda body: body.role, "policy_document": lambda body: body.document},
        resources=("role_name",),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
)
