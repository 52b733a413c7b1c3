"""The commands and operations for permissions boundaries."""

from typing import ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import AfterRestore, Effect, Footprint, SentBy, no_details, write
from keycluster.cluster.schema.operation import iam_operation


class PutUserPermissionsBoundary(Body, frozen=True, tag=29):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    user: str
    permissions_boundary: str


class DeleteUserPermissionsBoundary(Body, frozen=True, tag=30):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    user: str


class PutRolePermissionsBoundary(Body, frozen=True, tag=38):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    role: str
    permissions_boundary: str


class DeleteRolePermissionsBoundary(Body, frozen=True, tag=39):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    role: str


DECLARATIONS: Final = (
    write(
        PutUserPermissionsBoundary,
        iam_operation("iam:PutUserPermissionsBoundary", "Sets a user's permissions boundary."),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(user=body.user),
        recorded={"user_name": lambda body: body.user, "permissions_boundary": lambda body: body.permissions_boundary},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    write(
        DeleteUserPermissionsBoundary,
        iam_operation("iam:DeleteUserPermissionsBoundary", "Removes a user's permissions boundary."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(user=body.user),
        recorded={"user_name": lambda body: body.user},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.GRANTS, has_steps=True),
    ),
    write(
        PutRolePermissionsBoundary,
        iam_operation("iam:PutRolePermissionsBoundary", "Sets a role's permissions boundary."),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(role=body.role),
        recorded={"role_name": lambda body: body.role, "permissions_boundary": lambda body: body.permissions_boundary},
        resources=("role_name",),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    write(
        DeleteRolePermissionsBoundary,
        iam_operation("iam:DeleteRolePermissionsBoundary", "Removes a role's permissions boundary."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(role=body.role),
        recorded={"role_name": lambda body: body.role},
        resources=("role_name",),
        details=no_details,
        restore=AfterRestore(Effect.GRANTS, has_steps=True),
    ),
)
