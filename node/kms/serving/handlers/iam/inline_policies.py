"""Request handlers for the inline policies of users, roles and groups."""

from collections.abc import Callable, Sequence
from typing import Final

from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.schema.iam.identities import PolicyRecord
from keycluster.cluster.schema.iam.inline_policies import (
    DeleteGroupPolicy,
    DeleteRolePolicy,
    DeleteUserPolicy,
    PutGroupPolicy,
    PutRolePolicy,
    PutUserPolicy,
)
from keycluster.cluster.state_machine.iam.targets import Holder
from keycluster.cluster.wire import iam
from keycluster.cluster.wire.errors import NoSuchEntityException
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.handlers.iam.pages import sorted_page
from keycluster.node.kms.serving.handlers.iam.targets import find_role, find_user, targets_of
from keycluster.node.kms.serving.handlers.restrictions import refuse_void_restrictions


def _check(call: Invocation, name: str, text: str, find_holder: Callable[[], Holder]) -> None:
    def stored() -> str:
        return next((policy.document for policy in find_holder().policies if policy.name == name), "")

    refuse_void_restrictions(call, text, PolicyKind.IDENTITY, stored)


def put_user_policy(call: Invocation, request: iam.PutUserPolicyRequest) -> PutUserPolicy:
    _check(call, request.policy_name, request.policy_document, lambda: find_user(call, request.user_name))
    return PutUserPolicy(request.user_name, request.policy_name, request.policy_document)


def delete_user_policy(call: Invocation, request: iam.DeleteUserPolicyRequest) -> DeleteUserPolicy:
    return DeleteUserPolicy(request.user_name, request.policy_name)


def put_role_policy(call: Invocation, request: iam.PutRolePolicyRequest) -> PutRolePolicy:
    _check(call, request.policy_name, request.policy_document, lambda: find_role(call, request.role_name))
    return PutRolePolicy(request.role_name, request.policy_name, request.policy_document)


def delete_role_policy(call: Invocation, request: iam.DeleteRolePolicyRequest) -> DeleteRolePolicy:
    return DeleteRolePolicy(request.role_name, request.policy_name)


def put_group_policy(call: Invocation, request: iam.PutGroupPolicyRequest) -> PutGroupPolicy:
    _check(call, request.policy_name, request.policy_document, lambda: targets_of(call).group(request.group_name))
    return PutGroupPolicy(request.group_name, request.policy_name, request.policy_document)


def delete_group_policy(call: Invocation, request: iam.DeleteGroupPolicyRequest) -> DeleteGroupPolicy:
    return DeleteGroupPolicy(request.group_name, request.policy_name)


def get_user_policy(call: Invocation, request: iam.GetUserPolicyRequest) -> iam.GetUserPolicyResponse:
    user = find_user(call, request.user_name)
    policy = inline_policy(user.policies, request.policy_name, "user")
    return iam.GetUserPolicyResponse(user_name=user.name, policy_name=policy.name, policy_document=policy.document)


def get_role_policy(call: Invocation, request: iam.GetRolePolicyRequest) -> iam.GetRolePolicyResponse:
    role = find_role(call, request.role_name)
    policy = inline_policy(role.policies, request.policy_name, "role")
    return iam.GetRolePolicyResponse(role_name=role.name, policy_name=policy.name, policy_document=policy.document)


def list_user_policies(call: Invocation, request: iam.ListUserPoliciesRequest) -> iam.ListUserPoliciesResponse:
    names = [policy.name for policy in find_user(call, request.user_name).policies]
    shown, marker = sorted_page(names, request)
    return iam.ListUserPoliciesResponse(policy_names=tuple(shown), is_truncated=marker is not None, marker=marker)


def list_role_policies(call: Invocation, request: iam.ListRolePoliciesRequest) -> iam.ListRolePoliciesResponse:
    names = [policy.name for policy in find_role(call, request.role_name).policies]
    shown, marker = sorted_page(names, request)
    return iam.ListRolePoliciesResponse(policy_names=tuple(shown), is_truncated=marker is not None, marker=marker)


def inline_policy(policies: Sequence[PolicyRecord], name: str, kind: str) -> PolicyRecord:
    found = next((policy for policy in policies if policy.name == name), None)
    if found is None:
        raise NoSuchEntityException(f"The {kind} policy with name {name} cannot be found.")
    return found


def get_group_policy(call: Invocation, request: iam.GetGroupPolicyRequest) -> iam.GetGroupPolicyResponse:
    group = targets_of(call).group(request.group_name)
    policy = inline_policy(group.policies, request.policy_name, "group")
    return iam.GetGroupPolicyResponse(group_name=group.name, policy_name=policy.name, policy_document=policy.document)


def list_group_policies(call: Invocation, request: iam.ListGroupPoliciesRequest) -> iam.ListGroupPoliciesResponse:
    names = [policy.name for policy in targets_of(call).group(request.group_name).policies]
    shown, marker = sorted_page(names, request)
    return iam.ListGroupPoliciesResponse(policy_names=tuple(shown), is_truncated=marker is not None, marker=marker)


HANDLERS: Final[dict[str, Handler]] = {
    "iam:PutUserPolicy": put_user_policy,
    "iam:GetUserPolicy": get_user_policy,
    "iam:ListUserPolicies": list_user_policies,
    "iam:DeleteUserPolicy": delete_user_policy,
    "iam:PutRolePolicy": put_role_policy,
    "iam:GetRolePolicy": get_role_policy,
    "iam:ListRolePolicies": list_role_policies,
    "iam:DeleteRolePolicy": delete_role_policy,
    "iam:PutGroupPolicy": put_group_policy,
    "iam:GetGroupPolicy": get_group_policy,
    "iam:ListGroupPolicies": list_group_policies,
    "iam:DeleteGroupPolicy": delete_group_policy,
}
