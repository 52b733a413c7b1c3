"""Handlers that build the commands of `cluster/schema/iam_commands.py`. `apply` authorises and checks them."""

from keycluster.cluster.schema import iam_commands as commands
from keycluster.cluster.schema.groups import GROUP_ID_PREFIX, load_group
from keycluster.cluster.schema.identities import load_user
from keycluster.cluster.schema.managed_policies import POLICY_ID_PREFIX, load_policy, load_version
from keycluster.cluster.state_machine.iam_tags import stored_tags
from keycluster.cluster.wire import iam
from keycluster.node.identity.access_keys import generate_id
from keycluster.node.operations.framework.invocation import Invocation
from keycluster.node.operations.handlers.aws_policy_names import check_known


def create_policy(call: Invocation, request: iam.CreatePolicyRequest) -> commands.CreatePolicy:
    return commands.CreatePolicy(
        policy_name=request.policy_name,
        path=request.path or "/",
        unique_id=generate_id(POLICY_ID_PREFIX, call.node.entropy),
        document=request.policy_document,
        description=request.description or "",
        tags=stored_tags(request.tags),
    )


def set_default_policy_version(
    call: Invocation, request: iam.SetDefaultPolicyVersionRequest
) -> commands.SetDefaultPolicyVersion:
    view, document = call.node.view, ""
    policy = load_policy(view, call.node.region_record.partition, call.caller.account, request.policy_arn)
    if policy is not None:
        numbers = (version.number for version in policy.versions if version.version_id == request.version_id)
        document = "".join(load_version(view, policy, number).document for number in numbers)
    return commands.SetDefaultPolicyVersion(request.policy_arn, request.version_id, document)


def update_user(call: Invocation, request: iam.UpdateUserRequest) -> commands.UpdateUser:
    user = load_user(call.node.view, call.caller.account, request.user_name)
    return commands.UpdateUser(
        request.user_name, request.new_user_name, request.new_path, user.unique_id if user else ""
    )


def update_group(call: Invocation, request: iam.UpdateGroupRequest) -> commands.UpdateGroup:
    group = load_group(call.node.view, call.caller.account, request.group_name)
    unique_id = group.unique_id if group else ""
    return commands.UpdateGroup(request.group_name, request.new_group_name, request.new_path, unique_id)


def delete_policy(call: Invocation, request: iam.DeletePolicyRequest) -> commands.DeletePolicy:
    return commands.DeletePolicy(request.policy_arn)


def create_policy_version(call: Invocation, request: iam.CreatePolicyVersionRequest) -> commands.CreatePolicyVersion:
    return commands.CreatePolicyVersion(request.policy_arn, request.policy_document, bool(request.set_as_default))


def delete_policy_version(call: Invocation, request: iam.DeletePolicyVersionRequest) -> commands.DeletePolicyVersion:
    return commands.DeletePolicyVersion(request.policy_arn, request.version_id)


def tag_policy(call: Invocation, request: iam.TagPolicyRequest) -> commands.TagPolicy:
    return commands.TagPolicy(request.policy_arn, stored_tags(request.tags))


def untag_policy(call: Invocation, request: iam.UntagPolicyRequest) -> commands.UntagPolicy:
    return commands.UntagPolicy(request.policy_arn, request.tag_keys)


def attach_user_policy(call: Invocation, request: iam.AttachUserPolicyRequest) -> commands.AttachUserPolicy:
    check_known(request.policy_arn)
    return commands.AttachUserPolicy(request.user_name, request.policy_arn)


def detach_user_policy(call: Invocation, request: iam.DetachUserPolicyRequest) -> commands.DetachUserPolicy:
    return commands.DetachUserPolicy(request.user_name, request.policy_arn)


def attach_role_policy(call: Invocation, request: iam.AttachRolePolicyRequest) -> commands.AttachRolePolicy:
    check_known(request.policy_arn)
    return commands.AttachRolePolicy(request.role_name, request.policy_arn)


def detach_role_policy(call: Invocation, request: iam.DetachRolePolicyRequest) -> commands.DetachRolePolicy:
    return commands.DetachRolePolicy(request.role_name, request.policy_arn)


def attach_group_policy(call: Invocation, request: iam.AttachGroupPolicyRequest) -> commands.AttachGroupPolicy:
    check_known(request.policy_arn)
    return commands.AttachGroupPolicy(request.group_name, request.policy_arn)


def detach_group_policy(call: Invocation, request: iam.DetachGroupPolicyRequest) -> commands.DetachGroupPolicy:
    return commands.DetachGroupPolicy(request.group_name, request.policy_arn)


def put_user_permissions_boundary(
    call: Invocation, request: iam.PutUserPermissionsBoundaryRequest
) -> commands.PutUserPermissionsBoundary:
    check_known(request.permissions_boundary)
    return commands.PutUserPermissionsBoundary(request.user_name, request.permissions_boundary)


def delete_user_permissions_boundary(
    call: Invocation, request: iam.DeleteUserPermissionsBoundaryRequest
) -> commands.DeleteUserPermissionsBoundary:
    return commands.DeleteUserPermissionsBoundary(request.user_name)


def tag_user(call: Invocation, request: iam.TagUserRequest) -> commands.TagUser:
    return commands.TagUser(request.user_name, stored_tags(request.tags))


def untag_user(call: Invocation, request: iam.UntagUserRequest) -> commands.UntagUser:
    return commands.UntagUser(request.user_name, request.tag_keys)


def put_role_permissions_boundary(
    call: Invocation, request: iam.PutRolePermissionsBoundaryRequest
) -> commands.PutRolePermissionsBoundary:
    check_known(request.permissions_boundary)
    return commands.PutRolePermissionsBoundary(request.role_name, request.permissions_boundary)


def delete_role_permissions_boundary(
    call: Invocation, request: iam.DeleteRolePermissionsBoundaryRequest
) -> commands.DeleteRolePermissionsBoundary:
    return commands.DeleteRolePermissionsBoundary(request.role_name)


def tag_role(call: Invocation, request: iam.TagRoleRequest) -> commands.TagRole:
    return commands.TagRole(request.role_name, stored_tags(request.tags))


def untag_role(call: Invocation, request: iam.UntagRoleRequest) -> commands.UntagRole:
    return commands.UntagRole(request.role_name, request.tag_keys)


def update_role(call: Invocation, request: iam.UpdateRoleRequest) -> commands.UpdateRole:
    return commands.UpdateRole(request.role_name, request.description, request.max_session_duration)


def update_role_description(
    call: Invocation, request: iam.UpdateRoleDescriptionRequest
) -> commands.UpdateRoleDescription:
    return commands.UpdateRoleDescription(request.role_name, request.description)


def create_group(call: Invocation, request: iam.CreateGroupRequest) -> commands.CreateGroup:
    return commands.CreateGroup(
        request.group_name, request.path or "/", generate_id(GROUP_ID_PREFIX, call.node.entropy)
    )


def delete_group(call: Invocation, request: iam.DeleteGroupRequest) -> commands.DeleteGroup:
    return commands.DeleteGroup(request.group_name)


def add_user_to_group(call: Invocation, request: iam.AddUserToGroupRequest) -> commands.AddUserToGroup:
    return commands.AddUserToGroup(request.group_name, request.user_name)


def remove_user_from_group(call: Invocation, request: iam.RemoveUserFromGroupRequest) -> commands.RemoveUserFromGroup:
    return commands.RemoveUserFromGroup(request.group_name, request.user_name)


def put_group_policy(call: Invocation, request: iam.PutGroupPolicyRequest) -> commands.PutGroupPolicy:
    return commands.PutGroupPolicy(request.group_name, request.policy_name, request.policy_document)


def delete_group_policy(call: Invocation, request: iam.DeleteGroupPolicyRequest) -> commands.DeleteGroupPolicy:
    return commands.DeleteGroupPolicy(request.group_name, request.policy_name)
