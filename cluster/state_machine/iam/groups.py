"""Applies the commands for groups and their members."""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.iam.groups import (
    GROUP_ID_PATTERN,
    GROUP_NAME_CHARACTERS_MAX,
    GROUPS_MAX,
    USER_GROUPS_MAX,
    AddUserToGroup,
    CreateGroup,
    DeleteGroup,
    GroupRecord,
    RemoveUserFromGroup,
    UpdateGroup,
    group_arn,
    group_row,
    load_group,
    member_ids,
)
from keycluster.cluster.schema.iam.identities import load_identity_counts
from keycluster.cluster.schema.records import Table, store
from keycluster.cluster.state_machine.iam.descriptions import group_description
from keycluster.cluster.state_machine.iam.identities import check_name, check_path, check_without_policies, targets_of
from keycluster.cluster.state_machine.iam.policy_holders import check_total_cost, delete_holder, put_holder
from keycluster.cluster.state_machine.transition import PROPOSER_BEHIND, Handlers, Transition
from keycluster.cluster.wire import iam
from keycluster.cluster.wire.errors import (
    DeleteConflictException,
    EntityAlreadyExistsException,
    KMSInternalException,
    LimitExceededException,
    ValidationException,
)


def create_group(transition: Transition, body: CreateGroup) -> iam.CreateGroupResponse:
    new = GroupRecord(transition.caller.account, body.group, body.path, body.unique_id, transition.now)
    transition.authorise_on(group_arn(transition.region.partition, new), transition.action)
    if GROUP_ID_PATTERN.fullmatch(new.unique_id) is None:
        raise ValidationException("The command's unique id is malformed")
    if transition.state.get(Table.GROUPS, group_row(new.account, new.unique_id)) is not None:
        raise KMSInternalException("The new unique id is taken: try again")
    _check_name_and_path(transition, new)
    if _count(transition, 1) > GROUPS_MAX:
        raise LimitExceededException(f"Cannot exceed quota for GroupsPerAccount: {GROUPS_MAX}")
    put_holder(transition.state, new, replacing=None)
    return iam.CreateGroupResponse(group=group_description(transition.region.partition, new))


def update_group(transition: Transition, body: UpdateGroup) -> iam.UpdateGroupResponse:
    """Renames or moves a group. As in AWS, the caller needs permission on both the old and the new ARN."""
    group = targets_of(transition).group(body.group)
    if group.unique_id != body.unique_id:
        raise KMSInternalException(PROPOSER_BEHIND)
    moved = replace(group, name=body.new_group_name or group.name, path=body.new_path or group.path)
    transition.authorise_on(group_arn(transition.region.partition, moved), transition.action)
    _check_name_and_path(transition, moved)
    put_holder(transition.state, moved, replacing=group)
    return iam.UpdateGroupResponse()


def delete_group(transition: Transition, body: DeleteGroup) -> iam.DeleteGroupResponse:
    group = targets_of(transition).group(body.group)
    if member_ids(transition.state, group, limit=1):
        raise DeleteConflictException("Cannot delete entity, must remove users from group first.")
    check_without_policies(group)
    delete_holder(transition.state, group)
    _count(transition, -1)
    return iam.DeleteGroupResponse()


def add_user_to_group(transition: Transition, body: AddUserToGroup) -> iam.AddUserToGroupResponse:
    """Adds a user to a group. As in AWS, adding it again succeeds and changes nothing."""
    targets = targets_of(transition)
    group, user = targets.group(body.group), targets.group_member(body.user)
    if group.unique_id not in user.groups:
        if len(user.groups) >= USER_GROUPS_MAX:
            raise LimitExceededException(f"Cannot exceed quota for GroupsPerUser: {USER_GROUPS_MAX}")
        changed = replace(user, groups=tuple(sorted((*user.groups, group.unique_id))))
        check_total_cost(transition.state, changed, transition.budget)
        put_holder(transition.state, changed, replacing=user)
    return iam.AddUserToGroupResponse()


def remove_user_from_group(transition: Transition, body: RemoveUserFromGroup) -> iam.RemoveUserFromGroupResponse:
    """Removes a user from a group. As in AWS, this succeeds if the user isn't in it."""
    targets = targets_of(transition)
    group, user = targets.group(body.group), targets.group_member(body.user)
    left = tuple(other for other in user.groups if other != group.unique_id)
    put_holder(transition.state, replace(user, groups=left), replacing=user)
    return iam.RemoveUserFromGroupResponse()


def _check_name_and_path(transition: Transition, group: GroupRecord) -> None:
    check_name(group.name, "groupName", most=GROUP_NAME_CHARACTERS_MAX)
    check_path(group.path)
    namesake = load_group(transition.state, group.account, group.name)
    if namesake is not None and namesake.unique_id != group.unique_id:
        raise EntityAlreadyExistsException(f"Group with name {group.name} already exists.")


def _count(transition: Transition, change: int) -> int:
    """Updates and returns the number of groups in the caller's account."""
    account = transition.caller.account
    counts = load_identity_counts(transition.state, account)
    counts = replace(counts, groups=counts.groups + change)
    store(transition.state, Table.IDENTITY_COUNTS, account.encode(), counts)
    return counts.groups


HANDLERS: Final[Handlers] = {
    CreateGroup: create_group,
    UpdateGroup: update_group,
    DeleteGroup: delete_group,
    AddUserToGroup: add_user_to_group,
    RemoveUserFromGroup: remove_user_from_group,
}
