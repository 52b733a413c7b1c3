"""Handlers of the IAM reads on groups."""

from functools import partial

from keycluster.cluster.schema.groups import groups_of, groups_of_user, member_ids
from keycluster.cluster.schema.identities import UserRecord
from keycluster.cluster.state_machine.describe_identities import group_description
from keycluster.cluster.state_machine.policy_holders import holder_by_id
from keycluster.cluster.wire import iam
from keycluster.node.operations.framework.invocation import Invocation
from keycluster.node.operations.handlers.iam_pages import named_page, rows_page, sorted_page
from keycluster.node.operations.handlers.identity_reads import inline_policy, listed_user, targets_of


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


def get_group_policy(call: Invocation, request: iam.GetGroupPolicyRequest) -> iam.GetGroupPolicyResponse:
    group = targets_of(call).group(request.group_name)
    policy = inline_policy(group.policies, request.policy_name, "group")
    return iam.GetGroupPolicyResponse(group_name=group.name, policy_name=policy.name, policy_document=policy.document)


def list_group_policies(call: Invocation, request: iam.ListGroupPoliciesRequest) -> iam.ListGroupPoliciesResponse:
    names = [policy.name for policy in targets_of(call).group(request.group_name).policies]
    shown, marker = sorted_page(names, request)
    return iam.ListGroupPoliciesResponse(policy_names=tuple(shown), is_truncated=marker is not None, marker=marker)
