"""Request handlers for permissions boundaries."""

from typing import Final

from keycluster.cluster.schema.iam.boundaries import (
    DeleteRolePermissionsBoundary,
    DeleteUserPermissionsBoundary,
    PutRolePermissionsBoundary,
    PutUserPermissionsBoundary,
)
from keycluster.cluster.wire import iam
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.handlers.iam.aws_policy_names import check_known


def put_user_permissions_boundary(
    call: Invocation, request: iam.PutUserPermissionsBoundaryRequest
) -> PutUserPermissionsBoundary:
    check_known(request.permissions_boundary)
    return PutUserPermissionsBoundary(request.user_name, request.permissions_boundary)


def delete_user_permissions_boundary(
    call: Invocation, request: iam.DeleteUserPermissionsBoundaryRequest
) -> DeleteUserPermissionsBoundary:
    return DeleteUserPermissionsBoundary(request.user_name)


def put_role_permissions_boundary(
    call: Invocation, request: iam.PutRolePermissionsBoundaryRequest
) -> PutRolePermissionsBoundary:
    check_known(request.permissions_boundary)
    return PutRolePermissionsBoundary(request.role_name, request.permissions_boundary)


def delete_role_permissions_boundary(
    call: Invocation, request: iam.DeleteRolePermissionsBoundaryRequest
) -> DeleteRolePermissionsBoundary:
    return DeleteRolePermissionsBoundary(request.role_name)


HANDLERS: Final[dict[str, Handler]] = {
    "iam:PutUserPermissionsBoundary": put_user_permissions_boundary,
    "iam:DeleteUserPermissionsBoundary": delete_user_permissions_boundary,
    "iam:PutRolePermissionsBoundary": put_role_permissions_boundary,
    "iam:DeleteRolePermissionsBoundary": delete_role_permissions_boundary,
}
