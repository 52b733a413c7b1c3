"""Request handlers for roles and their trust policies."""

from functools import partial
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.authorisation.principal_names import shown_policy
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.schema.iam.identities import HOUR_S, IdentityKind, roles_of
from keycluster.cluster.schema.iam.roles import (
    CreateRole,
    DeleteRole,
    UpdateAssumeRolePolicy,
    UpdateRole,
    UpdateRoleDescription,
)
from keycluster.cluster.state_machine.iam.descriptions import role_description
from keycluster.cluster.state_machine.iam.tag_rules import stored_tags
from keycluster.cluster.state_machine.keys.descriptions import unix_seconds
from keycluster.cluster.wire import iam
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.handlers.iam.access_keys import last_use_of
from keycluster.node.kms.serving.handlers.iam.aws_policy_names import check_known
from keycluster.node.kms.serving.handlers.iam.pages import named_page
from keycluster.node.kms.serving.handlers.iam.targets import find_role, partition_of
from keycluster.node.kms.serving.handlers.restrictions import refuse_void_restrictions
from keycluster.node.kms.upkeep.identity.access_keys import generate_unique_id


def create_role(call: Invocation, request: iam.CreateRoleRequest) -> CreateRole:
    check_known(request.permissions_boundary)
    refuse_void_restrictions(call, request.assume_role_policy_document, PolicyKind.TRUST)
    return CreateRole(
        role=request.role_name,
        path=request.path or "/",
        unique_id=generate_unique_id(IdentityKind.ROLE, call.node.entropy),
        trust_policy=request.assume_role_policy_document,
        session_seconds_max=request.max_session_duration or HOUR_S,
        description=request.description or "",
        permissions_boundary=request.permissions_boundary,
        tags=stored_tags(request.tags),
    )


def delete_role(call: Invocation, request: iam.DeleteRoleRequest) -> DeleteRole:
    return DeleteRole(request.role_name)


def update_assume_role_policy(call: Invocation, request: iam.UpdateAssumeRolePolicyRequest) -> UpdateAssumeRolePolicy:
    def stored() -> str:
        role = find_role(call, request.role_name)
        return shown_policy(call.node.view, role.trust_policy, role.trusted)

    refuse_void_restrictions(call, request.policy_document, PolicyKind.TRUST, stored)
    return UpdateAssumeRolePolicy(request.role_name, request.policy_document)


def update_role(call: Invocation, request: iam.UpdateRoleRequest) -> UpdateRole:
    return UpdateRole(request.role_name, request.description, request.max_session_duration)


def update_role_description(call: Invocation, request: iam.UpdateRoleDescriptionRequest) -> UpdateRoleDescription:
    return UpdateRoleDescription(request.role_name, request.description)


def get_role(call: Invocation, request: iam.GetRoleRequest) -> iam.GetRoleResponse:
    role = find_role(call, request.role_name)
    described, last = role_description(call.node.view, partition_of(call), role), iam.RoleLastUsed()
    if (use := last_use_of(call.node, role.unique_id)) is not None:
        last = iam.RoleLastUsed(last_used_date=unix_seconds(use.time), region=call.node.region)
    return iam.GetRoleResponse(role=replace(described, role_last_used=last))


def list_roles(call: Invocation, request: iam.ListRolesRequest) -> iam.ListRolesResponse:
    call.authorise_on(f"arn:{partition_of(call)}:iam::{call.caller.account}:role/")
    found, marker = named_page(partial(roles_of, call.node.view, call.caller.account), request)
    shown = [role for role in found if role.path.startswith(request.path_prefix or "/")]
    return iam.ListRolesResponse(
        roles=tuple(role_description(call.node.view, partition_of(call), replace(role, tags=())) for role in shown),
        is_truncated=marker is not None,
        marker=marker,
    )


HANDLERS: Final[dict[str, Handler]] = {
    "iam:CreateRole": create_role,
    "iam:GetRole": get_role,
    "iam:ListRoles": list_roles,
    "iam:DeleteRole": delete_role,
    "iam:UpdateRole": update_role,
    "iam:UpdateRoleDescription": update_role_description,
    "iam:UpdateAssumeRolePolicy": update_assume_role_policy,
}
