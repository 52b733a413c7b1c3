"""Handlers of the IAM reads on managed policies, their versions and their attachments."""

from collections.abc import Iterator
from functools import partial
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.groups import GroupRecord
from keycluster.cluster.schema.identities import RoleRecord, UserRecord
from keycluster.cluster.schema.managed_policies import (
    ManagedPolicyRecord,
    PolicyUse,
    attachments_row,
    aws_managed_policy,
    find_version,
    load_attachment_counts,
    load_version,
    managed_policies_of,
    policy_arn,
)
from keycluster.cluster.schema.records import Table
from keycluster.cluster.state_machine.describe_identities import policy_description, version_description
from keycluster.cluster.state_machine.iam_targets import Holder, IamTargets, noun_of
from keycluster.cluster.state_machine.policy_holders import holder_by_id
from keycluster.cluster.wire import iam
from keycluster.node.operations.framework.invocation import Invocation
from keycluster.node.operations.handlers.aws_policy_names import aws_policy_paths, check_known
from keycluster.node.operations.handlers.iam_pages import numbered_page, rows_page, tags_page
from keycluster.node.operations.handlers.identity_reads import targets_of

_USES: Final = {"PermissionsPolicy": PolicyUse.PERMISSIONS, "PermissionsBoundary": PolicyUse.BOUNDARY}
_AWS_MARKER: Final = "aws:"
"""The prefix of the markers of AWS managed policies, which are listed after the account's own. No name has a colon."""


def get_policy(call: Invocation, request: iam.GetPolicyRequest) -> iam.GetPolicyResponse:
    return iam.GetPolicyResponse(policy=_description(targets_of(call), _policy(call, request.policy_arn)))


def list_policies(call: Invocation, request: iam.ListPoliciesRequest) -> iam.ListPoliciesResponse:
    """Lists the account's policies, then the AWS managed ones. As in AWS, the list leaves out tags."""
    targets = targets_of(call)
    call.authorise_on(targets.arn("policy/"))
    page, marker = rows_page(partial(_policies, targets, request.scope or "All"), request)
    found = (policy for _, policy in page if policy.path.startswith(request.path_prefix or "/"))
    described = (_description(targets, replace(policy, tags=())) for policy in found)
    policies = tuple(policy for policy in described if _is_used_as_asked(policy, request))
    return iam.ListPoliciesResponse(policies=policies, is_truncated=marker is not None, marker=marker)


def _policies(targets: IamTargets, scope: str, *, after: str, limit: int) -> list[tuple[str, ManagedPolicyRecord]]:
    if scope != "AWS" and not after.startswith(_AWS_MARKER):
        if own := list(managed_policies_of(targets.state, targets.account, after=after, limit=limit)):
            return [(policy.name, policy) for policy in own]
        after = ""
    paths = () if scope == "Local" else aws_policy_paths(after=after.removeprefix(_AWS_MARKER), limit=limit)
    return [(_AWS_MARKER + path, aws_managed_policy(path)) for path in paths]


def _is_used_as_asked(policy: iam.Policy, request: iam.ListPoliciesRequest) -> bool:
    counts = {
        "PermissionsPolicy": policy.attachment_count,
        "PermissionsBoundary": policy.permissions_boundary_usage_count,
    }
    if request.policy_usage_filter is not None:
        return counts[request.policy_usage_filter] > 0
    return not request.only_attached or any(counts.values())


def get_policy_version(call: Invocation, request: iam.GetPolicyVersionRequest) -> iam.GetPolicyVersionResponse:
    policy = _policy(call, request.policy_arn)
    version = find_version(policy, request.policy_arn, request.version_id)
    document = load_version(call.node.view, policy, version.number).document
    return iam.GetPolicyVersionResponse(policy_version=version_description(policy, version, document))


def list_policy_versions(call: Invocation, request: iam.ListPolicyVersionsRequest) -> iam.ListPolicyVersionsResponse:
    policy = _policy(call, request.policy_arn)
    versions, marker = numbered_page([version_description(policy, one) for one in reversed(policy.versions)], request)
    return iam.ListPolicyVersionsResponse(versions=versions, is_truncated=marker is not None, marker=marker)


def list_policy_tags(call: Invocation, request: iam.ListPolicyTagsRequest) -> iam.ListPolicyTagsResponse:
    tags, marker = tags_page(_policy(call, request.policy_arn).tags, request)
    return iam.ListPolicyTagsResponse(tags=tags, is_truncated=marker is not None, marker=marker)


def list_entities_for_policy(
    call: Invocation, request: iam.ListEntitiesForPolicyRequest
) -> iam.ListEntitiesForPolicyResponse:
    targets, arn = targets_of(call), request.policy_arn
    _policy(call, arn)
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


def _policy(call: Invocation, arn: str) -> ManagedPolicyRecord:
    policy = targets_of(call).policy(arn)
    check_known(arn)
    return policy


def _description(targets: IamTargets, policy: ManagedPolicyRecord) -> iam.Policy:
    counts = load_attachment_counts(targets.state, targets.account, policy_arn(targets.partition, policy))
    return policy_description(targets.partition, policy, counts)
