"""Handlers of IAM and STS reads: the caller's identity, and the account's users, roles, policies and access keys."""

from collections.abc import Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.identities import (
    PolicyRecord,
    RoleRecord,
    UserRecord,
    owner_of,
    roles_of,
    users_of,
)
from keycluster.cluster.schema.operations import Service
from keycluster.cluster.schema.records import load_access_key, load_key_use
from keycluster.cluster.state_machine.describe import unix_seconds
from keycluster.cluster.state_machine.describe_identities import (
    access_key_description,
    role_description,
    user_description,
)
from keycluster.cluster.state_machine.iam_targets import IamTargets
from keycluster.cluster.types import KeyId
from keycluster.cluster.wire import iam, sts
from keycluster.cluster.wire.errors import NoSuchEntityException
from keycluster.node.operations.framework.invocation import Handler, Invocation
from keycluster.node.operations.handlers.iam_pages import named_page, sorted_page, tags_page
from keycluster.node.operations.handlers.identity_writes import user_asked_for

NEVER_USED: Final = "N/A"


def get_caller_identity(call: Invocation, request: sts.GetCallerIdentityRequest) -> sts.GetCallerIdentityResponse:
    """Returns the caller's identity. A root's user id is the account id, and a session's is `ROLE_ID:SESSION_NAME`."""
    caller = call.caller
    user_id = caller.identity or caller.account
    if ":assumed-role/" in caller.principal:
        user_id = f"{user_id}:{caller.principal.rpartition('/')[2]}"
    return sts.GetCallerIdentityResponse(user_id=user_id, account=caller.account, arn=caller.principal)


def get_user(call: Invocation, request: iam.GetUserRequest) -> iam.GetUserResponse:
    user = _user(call, user_asked_for(call, request.user_name))
    return iam.GetUserResponse(user=user_description(_partition(call), user))


def list_users(call: Invocation, request: iam.ListUsersRequest) -> iam.ListUsersResponse:
    call.authorise_on(f"arn:{_partition(call)}:iam::{call.caller.account}:user/")
    found, marker = named_page(partial(users_of, call.node.view, call.caller.account), request)
    shown = [user for user in found if user.path.startswith(request.path_prefix or "/")]
    return iam.ListUsersResponse(
        users=tuple(listed_user(_partition(call), user) for user in shown),
        is_truncated=marker is not None,
        marker=marker,
    )


def listed_user(partition: str, user: UserRecord) -> iam.User:
    """Describes a user for a list. As in AWS, lists leave out tags."""
    return user_description(partition, replace(user, tags=()))


def get_role(call: Invocation, request: iam.GetRoleRequest) -> iam.GetRoleResponse:
    role = find_role(call, request.role_name)
    return iam.GetRoleResponse(role=role_description(call.node.view, _partition(call), role))


def list_roles(call: Invocation, request: iam.ListRolesRequest) -> iam.ListRolesResponse:
    call.authorise_on(f"arn:{_partition(call)}:iam::{call.caller.account}:role/")
    found, marker = named_page(partial(roles_of, call.node.view, call.caller.account), request)
    shown = [role for role in found if role.path.startswith(request.path_prefix or "/")]
    return iam.ListRolesResponse(
        roles=tuple(role_description(call.node.view, _partition(call), replace(role, tags=())) for role in shown),
        is_truncated=marker is not None,
        marker=marker,
    )


def get_user_policy(call: Invocation, request: iam.GetUserPolicyRequest) -> iam.GetUserPolicyResponse:
    user = _user(call, request.user_name)
    policy = inline_policy(user.policies, request.policy_name, "user")
    return iam.GetUserPolicyResponse(user_name=user.name, policy_name=policy.name, policy_document=policy.document)


def get_role_policy(call: Invocation, request: iam.GetRolePolicyRequest) -> iam.GetRolePolicyResponse:
    role = find_role(call, request.role_name)
    policy = inline_policy(role.policies, request.policy_name, "role")
    return iam.GetRolePolicyResponse(role_name=role.name, policy_name=policy.name, policy_document=policy.document)


def list_user_policies(call: Invocation, request: iam.ListUserPoliciesRequest) -> iam.ListUserPoliciesResponse:
    names = [policy.name for policy in _user(call, request.user_name).policies]
    shown, marker = sorted_page(names, request)
    return iam.ListUserPoliciesResponse(policy_names=tuple(shown), is_truncated=marker is not None, marker=marker)


def list_role_policies(call: Invocation, request: iam.ListRolePoliciesRequest) -> iam.ListRolePoliciesResponse:
    names = [policy.name for policy in find_role(call, request.role_name).policies]
    shown, marker = sorted_page(names, request)
    return iam.ListRolePoliciesResponse(policy_names=tuple(shown), is_truncated=marker is not None, marker=marker)


def list_access_keys(call: Invocation, request: iam.ListAccessKeysRequest) -> iam.ListAccessKeysResponse:
    user = _user(call, user_asked_for(call, request.user_name))
    ids, marker = sorted_page(sorted(user.access_keys), request)
    found = [load_access_key(call.node.view, access_key_id) for access_key_id in ids]
    listed = tuple(access_key_description(user, access_key) for access_key in found if access_key is not None)
    return iam.ListAccessKeysResponse(access_key_metadata=listed, is_truncated=marker is not None, marker=marker)


def list_user_tags(call: Invocation, request: iam.ListUserTagsRequest) -> iam.ListUserTagsResponse:
    tags, marker = tags_page(_user(call, request.user_name).tags, request)
    return iam.ListUserTagsResponse(tags=tags, is_truncated=marker is not None, marker=marker)


def list_role_tags(call: Invocation, request: iam.ListRoleTagsRequest) -> iam.ListRoleTagsResponse:
    tags, marker = tags_page(find_role(call, request.role_name).tags, request)
    return iam.ListRoleTagsResponse(tags=tags, is_truncated=marker is not None, marker=marker)


def get_access_key_last_used(
    call: Invocation, request: iam.GetAccessKeyLastUsedRequest
) -> iam.GetAccessKeyLastUsedResponse:
    """Returns the later of the use that the region has stored, and this process's own unreported one."""
    view, access_key_id, targets = call.node.view, request.access_key_id, targets_of(call)
    access_key = load_access_key(view, access_key_id)
    owner = None if access_key is None or access_key.account != targets.account else owner_of(view, access_key)
    if not isinstance(owner, UserRecord) or access_key_id not in owner.access_keys:
        call.authorise_on(targets.arn("user/"))
        raise NoSuchEntityException(f"The Access Key with id {access_key_id} cannot be found.")
    targets.user(owner.name)
    uses = filter(None, (load_key_use(view, KeyId(access_key_id)), call.node.uses.last(access_key_id)))
    use = max(uses, key=lambda use: use.time, default=None)
    last = iam.AccessKeyLastUsed(service_name=NEVER_USED, region=NEVER_USED)
    if use is not None:
        service = use.operation.rpartition(":")[0] or Service.KMS.value
        last = iam.AccessKeyLastUsed(
            last_used_date=unix_seconds(use.time), service_name=service, region=call.node.region
        )
    return iam.GetAccessKeyLastUsedResponse(user_name=owner.name, access_key_last_used=last)


def targets_of(call: Invocation) -> IamTargets:
    """Returns the lookups that authorise the operation on what they find."""
    return IamTargets(call.node.view, _partition(call), call.caller.account, call.authorise_on)


def _user(call: Invocation, name: str) -> UserRecord:
    return targets_of(call).user(name)


def find_role(call: Invocation, name: str) -> RoleRecord:
    return targets_of(call).role(name)


def inline_policy(policies: Sequence[PolicyRecord], name: str, kind: str) -> PolicyRecord:
    found = next((policy for policy in policies if policy.name == name), None)
    if found is None:
        raise NoSuchEntityException(f"The {kind} policy with name {name} cannot be found.")
    return found


def _partition(call: Invocation) -> str:
    return call.node.region_record.partition


HANDLERS: Final[dict[str, Handler]] = {
    "sts:GetCallerIdentity": get_caller_identity,
    "iam:GetUser": get_user,
    "iam:ListUsers": list_users,
    "iam:GetRole": get_role,
    "iam:ListRoles": list_roles,
    "iam:GetUserPolicy": get_user_policy,
    "iam:ListUserPolicies": list_user_policies,
    "iam:GetRolePolicy": get_role_policy,
    "iam:ListRolePolicies": list_role_policies,
    "iam:ListAccessKeys": list_access_keys,
    "iam:GetAccessKeyLastUsed": get_access_key_last_used,
    "iam:ListUserTags": list_user_tags,
    "iam:ListRoleTags": list_role_tags,
}
"""This module's handlers, keyed by operation name."""
