"""Request handlers for groups and their members."""

from functools import partial
from typing import Final

from keycluster.cluster.schema.iam.groups import (
    GROUP_ID_PREFIX,
    AddUserToGroup,
    CreateGroup,
    DeleteGroup,
    RemoveUserFromGroup,
    UpdateGroup,
    groups_of,
    groups_of_user,
    load_group,
    member_ids,
)
from keycluster.cluster.schema.iam.identities import UserRecord
from keycluster.cluster.state_machine.iam.descriptions import group_description
from keycluster.cluster.state_machine.iam.policy_holders import holder_by_id
from keycluster.cluster.wire import iam
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.handlers.iam.pages import named_page, rows_page, sorted_page
from keycluster.node.kms.serving.handlers.iam.targets import targets_of
from keycluster.node.kms.serving.handlers.iam.users import listed_user
from keycluster.node.kms.upkeep.identity.access_keys import generate_id


def update_group(call: Invocation, request: iam.UpdateGroupRequest) -> UpdateGroup:
    group = load_group(call.node.view, call.caller.account, request.group_name)
    unique_id = group.unique_id if group else ""
    return UpdateGroup(request.group_name, request.new_group_name, request.new_path, unique_id)


def create_group(call: Invocation, request: iam.CreateGroupRequest) -> CreateGroup:
    return CreateGroup(request.group_name, request.path or "/", generate_id(GROUP_ID_PREFIX, call.node.entropy))


def delete_group(call: Invocation, request: iam.DeleteGroupRequest) -> DeleteGroup:
    return DeleteGroup(request.group_name)


def add_user_to_group(call: Invocation, request: iam.AddUserToGroupRequest) -> AddUserToGroup:
    return AddUserToGroup(request.group_name, request.user_name)


def remove_user_from_group(call: Invocation, request: iam.RemoveUserFromGroupRequest) -> RemoveUserFromGroup:
    return RemoveUserFromGroup(request.group_name, request.user_name)


def get_group(call: Invocation, request: iam.GetGroupRequest) -> iam.GetGroupResponse:
    """Describes a group and a page of its users, which are in order of unique id."""
    targets = targets_of(call)
    group = targets.group(request.group_name)

    def members(*, after: str, limit: int) -> list[tuple[str, UserRecord]]:
        ids = member_ids(targets.state, group, after=after, limit=limit)
        found = (holder_by_id(targets.state, group.account, unique_id) for unique_id in ids)
        return [(user.unique_id, user) for user in found if isinstance(user, UserRecord)]

    page, marker = rows_page(members, request)
    return iam.GetGroupResponse(
        group=group_description(targets.partition, group),
        users=tuple(listed_user(targets.partition, user) for _, user in page),
        is_truncated=marker is not None,
        marker=marker,
    )


def list_groups(call: Invocation, request: iam.ListGroupsRequest) -> iam.ListGroupsResponse:
    targets = targets_of(call)
    call.authorise_on(targets.arn("group/"))
    found, marker = named_page(partial(groups_of, targets.state, targets.account), request)
    shown = (group for group in found if group.path.startswith(request.path_prefix or "/"))
    groups = tuple(group_description(targets.partition, group) for group in shown)
    return iam.ListGroupsResponse(groups=groups, is_truncated=marker is not None, marker=marker)


def list_groups_for_user(call: Invocation, request: iam.ListGroupsForUserRequest) -> iam.ListGroupsForUserResponse:
    targets = targets_of(call)
    by_name = {group.name: group for group in groups_of_user(targets.state, targets.user(request.user_name))}
    names, marker = sorted_page(sorted(by_name), request)
    groups = tuple(group_description(targets.partition, by_name[name]) for name in names)
    return iam.ListGroupsForUserResponse(groups=groups, is_truncated=marker is not None, marker=marker)


HANDLERS: Final[dict[str, Handler]] = {
    "iam:CreateGroup": create_group,
    "iam:GetGroup": get_group,
    "iam:ListGroups": list_groups,
    "iam:UpdateGroup": update_group,
    "iam:DeleteGroup": delete_group,
    "iam:AddUserToGroup": add_user_to_group,
    "iam:RemoveUserFromGroup": remove_user_from_group,
    "iam:ListGroupsForUser": list_groups_for_user,
}
