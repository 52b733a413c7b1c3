"""Handlers of IAM and STS reads: the caller's identity, and the account's users, roles, policies and access keys.

As IAM documents, a list may return fewer items than requested. A page reads at most `PAGE_MAX` rows, and fewer if their
policies are long. Its marker is the last name in it.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final, TypeVar

from keycluster.cluster.schema.identities import (
    PolicyRecord,
    RoleRecord,
    UserRecord,
    load_role,
    load_user,
    role_arn,
    roles_of,
    user_arn,
    users_of,
)
from keycluster.cluster.schema.records import load_access_key
from keycluster.cluster.state_machine.describe_identities import (
    access_key_description,
    role_description,
    user_description,
)
from keycluster.cluster.wire import iam, sts
from keycluster.cluster.wire.errors import NoSuchEntityException
from keycluster.node.operations.framework.invocation import Handler, Invocation
from keycluster.node.operations.handlers.identity_writes import user_asked_for

PAGE_MAX: Final = 100
PAGE_CHARACTERS_MAX: Final = 65_536
"""A page of users or roles ends once their trust policies and descriptions total this many characters. Identity
policies are read but not returned, so they count at an eighth of their length."""
_READ_AT_ONCE: Final = 10

_Identity = TypeVar("_Identity", UserRecord, RoleRecord)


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
    found, marker = _read_page(partial(users_of, call.node.view, call.caller.account), request)
    shown = [user for user in found if user.path.startswith(request.path_prefix or "/")]
    return iam.ListUsersResponse(
        users=tuple(user_description(_partition(call), user) for user in shown),
        is_truncated=marker is not None,
        marker=marker,
    )


def get_role(call: Invocation, request: iam.GetRoleRequest) -> iam.GetRoleResponse:
    return iam.GetRoleResponse(role=role_description(_partition(call), find_role(call, request.role_name)))


def list_roles(call: Invocation, request: iam.ListRolesRequest) -> iam.ListRolesResponse:
    call.authorise_on(f"arn:{_partition(call)}:iam::{call.caller.account}:role/")
    found, marker = _read_page(partial(roles_of, call.node.view, call.caller.account), request)
    shown = [role for role in found if role.path.startswith(request.path_prefix or "/")]
    return iam.ListRolesResponse(
        roles=tuple(role_description(_partition(call), role) for role in shown),
        is_truncated=marker is not None,
        marker=marker,
    )


def get_user_policy(call: Invocation, request: iam.GetUserPolicyRequest) -> iam.GetUserPolicyResponse:
    user = _user(call, request.user_name)
    policy = _policy(user.policies, request.policy_name, "user")
    return iam.GetUserPolicyResponse(user_name=user.name, policy_name=policy.name, policy_document=policy.document)


def get_role_policy(call: Invocation, request: iam.GetRolePolicyRequest) -> iam.GetRolePolicyResponse:
    role = find_role(call, request.role_name)
    policy = _policy(role.policies, request.policy_name, "role")
    return iam.GetRolePolicyResponse(role_name=role.name, policy_name=policy.name, policy_document=policy.document)


def list_user_policies(call: Invocation, request: iam.ListUserPoliciesRequest) -> iam.ListUserPoliciesResponse:
    names = [policy.name for policy in _user(call, request.user_name).policies]
    shown, marker = _page(names, request.marker, request.max_items)
    return iam.ListUserPoliciesResponse(policy_names=tuple(shown), is_truncated=marker is not None, marker=marker)


def list_role_policies(call: Invocation, request: iam.ListRolePoliciesRequest) -> iam.ListRolePoliciesResponse:
    names = [policy.name for policy in find_role(call, request.role_name).policies]
    shown, marker = _page(names, request.marker, request.max_items)
    return iam.ListRolePoliciesResponse(policy_names=tuple(shown), is_truncated=marker is not None, marker=marker)


def list_access_keys(call: Invocation, request: iam.ListAccessKeysRequest) -> iam.ListAccessKeysResponse:
    user = _user(call, user_asked_for(call, request.user_name))
    ids, marker = _page(sorted(user.access_keys), request.marker, request.max_items)
    found = [load_access_key(call.node.view, access_key_id) for access_key_id in ids]
    listed = tuple(access_key_description(user, access_key) for access_key in found if access_key is not None)
    return iam.ListAccessKeysResponse(access_key_metadata=listed, is_truncated=marker is not None, marker=marker)


def _read_page(
    read: Callable[..., Iterator[_Identity]], request: iam.ListUsersRequest | iam.ListRolesRequest
) -> tuple[list[_Identity], str | None]:
    """Returns the users or roles after the request's marker, and the marker of the next page."""
    limit = min(request.max_items or PAGE_MAX, PAGE_MAX)
    page: list[_Identity] = []
    after, characters = request.marker or "", 0
    while found := list(read(after=after, limit=_READ_AT_ONCE)):
        for identity in found:
            if len(page) == limit or characters >= PAGE_CHARACTERS_MAX:
                return page, after
            page.append(identity)
            after = identity.name
            characters += sum(len(policy.document) + len(policy.name) for policy in identity.policies) // 8
            if isinstance(identity, RoleRecord):
                characters += len(identity.trust_policy) + len(identity.description)
    return page, None


def _page(names: Sequence[str], marker: str | None, most: int | None) -> tuple[Sequence[str], str | None]:
    """Returns the names after the marker, and the marker of the next page. `names` must be sorted."""
    left = [name for name in names if name > (marker or "")]
    limit = min(most or PAGE_MAX, PAGE_MAX)
    return left[:limit], left[limit - 1] if len(left) > limit else None


def _user(call: Invocation, name: str) -> UserRecord:
    """Returns a user of the caller's account, after authorising the operation on it."""
    user = load_user(call.node.view, call.caller.account, name)
    beginning = f"arn:{_partition(call)}:iam::{call.caller.account}"
    call.authorise_on(f"{beginning}:user/{name}" if user is None else user_arn(_partition(call), user))
    if user is None:
        raise NoSuchEntityException(f"The user with name {name} cannot be found.")
    return user


def find_role(call: Invocation, name: str) -> RoleRecord:
    role = load_role(call.node.view, call.caller.account, name)
    beginning = f"arn:{_partition(call)}:iam::{call.caller.account}"
    call.authorise_on(f"{beginning}:role/{name}" if role is None else role_arn(_partition(call), role))
    if role is None:
        raise NoSuchEntityException(f"The role with name {name} cannot be found.")
    return role


def _policy(policies: Sequence[PolicyRecord], name: str, kind: str) -> PolicyRecord:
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
}
"""This module's handlers, keyed by operation name."""
