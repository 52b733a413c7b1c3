"""Request handlers for the attachments of managed policies."""

from collections.abc import Iterator
from functools import partial
from typing import Final

from keycluster.cluster.schema.iam.attachments import (
    AttachGroupPolicy,
    AttachRolePolicy,
    AttachUserPolicy,
    DetachGroupPolicy,
    DetachRolePolicy,
    DetachUserPolicy,
)
from keycluster.cluster.schema.iam.groups import GroupRecord
from keycluster.cluster.schema.iam.identities import RoleRecord, UserRecord
from keycluster.cluster.schema.iam.managed_policies import PolicyUse, attachments_row
from keycluster.cluster.schema.records import Table
from keycluster.cluster.state_machine.iam.policy_holders import holder_by_id
from keycluster.cluster.state_machine.iam.targets import Holder, IamTargets, noun_of
from keycluster.cluster.wire import iam
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.handlers.iam.aws_policy_names import check_known
from keycluster.node.kms.serving.handlers.iam.managed_policies import find_policy
from keycluster.node.kms.serving.handlers.iam.pages import numbered_page, rows_page
from keycluster.node.kms.serving.handlers.iam.targets import targets_of

_USES: Final = {"PermissionsPolicy": PolicyUse.PERMISSIONS, "PermissionsBoundary": PolicyUse.BOUNDARY}


def attach_user_policy(call: Invocation, request: iam.AttachUserPolicyRequest) -> AttachUserPolicy:
    check_known(request.policy_arn)
    return AttachUserPolicy(request.user_name, request.policy_arn)


def detach_user_policy(call: Invocation, request: iam.DetachUserPolicyRequest) -> DetachUserPolicy:
    return DetachUserPolicy(request.user_name, request.policy_arn)


def attach_role_policy(call: Invocation, request: iam.AttachRolePolicyRequest) -> AttachRolePolicy:
    check_known(request.policy_arn)
    return AttachRolePolicy(request.role_name, request.policy_arn)


def detach_role_policy(call: Invocation, request: iam.DetachRolePolicyRequest) -> DetachRolePolicy:
    return DetachRolePolicy(request.role_name, request.policy_arn)


def attach_group_policy(call: Invocation, request: iam.AttachGroupPolicyRequest) -> AttachGroupPolicy:
    check_known(request.policy_arn)
    return AttachGroupPolicy(request.group_name, request.policy_arn)


def detach_group_policy(call: Invocation, request: iam.DetachGroupPolicyRequest) -> DetachGroupPolicy:
    return DetachGroupPolicy(request.group_name, request.policy_arn)


def list_entities_for_policy(
    call: Invocation, request: iam.ListEntitiesForPolicyRequest
) -> iam.ListEntitiesForPolicyResponse:
    targets, arn = targets_of(call), request.policy_arn
    find_policy(call, arn)
    use = _USES.get(request.policy_usage_filter or "")
    page, marker = rows_page(partial(_holders, targets, arn, use), request)
    found = [
        holder
        for _, holder in page
        if holder.path.startswith(request.path_prefix or "/")
        and request.entity_filter in (None, noun_of(holder).title())
    ]
    return iam.ListEntitiesForPolicyResponse(
        policy_groups=tuple(
            iam.PolicyGroup(group_name=one.name, group_id=one.unique_id)
            for one in found
            if isinstance(one, GroupRecord)
        ),
        policy_users=tuple(
            iam.PolicyUser(user_name=one.name, user_id=one.unique_id) for one in found if isinstance(one, UserRecord)
        ),
        policy_roles=tuple(
            iam.PolicyRole(role_name=one.name, role_id=one.unique_id) for one in found if isinstance(one, RoleRecord)
        ),
        is_truncated=marker is not None,
        marker=marker,
    )


def _holders(
    targets: IamTargets, arn: str, use: PolicyUse | None, *, after: str, limit: int
) -> Iterator[tuple[str, Holder]]:
    """Yields the users, roles and groups that use the policy, in order of unique id. One may use it in both ways."""
    ids: set[str] = set()
    for each in PolicyUse if use is None else (use,):
        prefix = attachments_row(targets.account, arn) + bytes((each,))
        rows = targets.state.scan(Table.ATTACHMENTS, prefix=prefix, after=prefix + after.encode(), limit=limit)
        ids.update(row[len(prefix) :].decode() for row, _ in rows)
    for unique_id in sorted(ids)[:limit]:
        yield unique_id, holder_by_id(targets.state, targets.account, unique_id)


def list_attached_user_policies(
    call: Invocation, request: iam.ListAttachedUserPoliciesRequest
) -> iam.ListAttachedUserPoliciesResponse:
    page, marker = numbered_page(_attached(targets_of(call).user(request.user_name), request.path_prefix), request)
    return iam.ListAttachedUserPoliciesResponse(attached_policies=page, is_truncated=marker is not None, marker=marker)


def list_attached_role_policies(
    call: Invocation, request: iam.ListAttachedRolePoliciesRequest
) -> iam.ListAttachedRolePoliciesResponse:
    page, marker = numbered_page(_attached(targets_of(call).role(request.role_name), request.path_prefix), request)
    return iam.ListAttachedRolePoliciesResponse(attached_policies=page, is_truncated=marker is not None, marker=marker)


def list_attached_group_policies(
    call: Invocation, request: iam.ListAttachedGroupPoliciesRequest
) -> iam.ListAttachedGroupPoliciesResponse:
    page, marker = numbered_page(_attached(targets_of(call).group(request.group_name), request.path_prefix), request)
    return iam.ListAttachedGroupPoliciesResponse(attached_policies=page, is_truncated=marker is not None, marker=marker)


def _attached(holder: Holder, path_prefix: str | None) -> list[iam.AttachedPolicy]:
    arns = (arn for arn in holder.attached if arn.partition(":policy")[2].startswith(path_prefix or "/"))
    return [iam.AttachedPolicy(policy_name=arn.rpartition("/")[2], policy_arn=arn) for arn in arns]


HANDLERS: Final[dict[str, Handler]] = {
    "iam:AttachUserPolicy": attach_user_policy,
    "iam:DetachUserPolicy": detach_user_policy,
    "iam:ListAttachedUserPolicies": list_attached_user_policies,
    "iam:AttachRolePolicy": attach_role_policy,
    "iam:DetachRolePolicy": detach_role_policy,
    "iam:ListAttachedRolePolicies": list_attached_role_policies,
    "iam:AttachGroupPolicy": attach_group_policy,
    "iam:DetachGroupPolicy": detach_group_policy,
    "iam:ListAttachedGroupPolicies": list_attached_group_policies,
    "iam:ListEntitiesForPolicy": list_entities_for_policy,
}
