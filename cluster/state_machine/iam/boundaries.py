"""Applies the commands for permissions boundaries."""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.iam.boundaries import (
    DeleteRolePermissionsBoundary,
    DeleteUserPermissionsBoundary,
    PutRolePermissionsBoundary,
    PutUserPermissionsBoundary,
)
from keycluster.cluster.schema.iam.identities import RoleRecord, UserRecord
from keycluster.cluster.state_machine.iam.identities import check_attachable, modifiable_role, targets_of
from keycluster.cluster.state_machine.iam.policy_holders import put_holder
from keycluster.cluster.state_machine.iam.targets import boundary_values, noun_of
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.wire import iam
from keycluster.cluster.wire.errors import NoSuchEntityException


def put_user_permissions_boundary(
    transition: Transition, body: PutUserPermissionsBoundary
) -> iam.PutUserPermissionsBoundaryResponse:
    user = targets_of(transition).user(body.user, boundary_values(body.permissions_boundary))
    _put_boundary(transition, user, body.permissions_boundary)
    return iam.PutUserPermissionsBoundaryResponse()


def put_role_permissions_boundary(
    transition: Transition, body: PutRolePermissionsBoundary
) -> iam.PutRolePermissionsBoundaryResponse:
    role = modifiable_role(transition, body.role, boundary_values(body.permissions_boundary))
    _put_boundary(transition, role, body.permissions_boundary)
    return iam.PutRolePermissionsBoundaryResponse()


def delete_user_permissions_boundary(
    transition: Transition, body: DeleteUserPermissionsBoundary
) -> iam.DeleteUserPermissionsBoundaryResponse:
    _delete_boundary(transition, targets_of(transition).user(body.user))
    return iam.DeleteUserPermissionsBoundaryResponse()


def delete_role_permissions_boundary(
    transition: Transition, body: DeleteRolePermissionsBoundary
) -> iam.DeleteRolePermissionsBoundaryResponse:
    _delete_boundary(transition, modifiable_role(transition, body.role))
    return iam.DeleteRolePermissionsBoundaryResponse()


def _put_boundary(transition: Transition, identity: UserRecord | RoleRecord, arn: str) -> None:
    check_attachable(transition, arn)
    put_holder(transition.state, replace(identity, boundary=arn), replacing=identity)


def _delete_boundary(transition: Transition, identity: UserRecord | RoleRecord) -> None:
    if not identity.boundary:
        raise NoSuchEntityException(f"The {noun_of(identity)} {identity.name} has no permissions boundary.")
    put_holder(transition.state, replace(identity, boundary=""), replacing=identity)


HANDLERS: Final[Handlers] = {
    PutUserPermissionsBoundary: put_user_permissions_boundary,
    DeleteUserPermissionsBoundary: delete_user_permissions_boundary,
    PutRolePermissionsBoundary: put_role_permissions_boundary,
    DeleteRolePermissionsBoundary: delete_role_permissions_boundary,
}
