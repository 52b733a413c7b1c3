"""Request handlers for the tags of users, roles and managed policies."""

from typing import Final

from keycluster.cluster.schema.iam.user_role_policy_tags import (
    TagPolicy,
    TagRole,
    TagUser,
    UntagPolicy,
    UntagRole,
    UntagUser,
)
from keycluster.cluster.state_machine.iam.tag_rules import stored_tags
from keycluster.cluster.wire import iam
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.handlers.iam.managed_policies import find_policy
from keycluster.node.kms.serving.handlers.iam.pages import tags_page
from keycluster.node.kms.serving.handlers.iam.targets import find_role, find_user


def tag_policy(call: Invocation, request: iam.TagPolicyRequest) -> TagPolicy:
    return TagPolicy(request.policy_arn, stored_tags(request.tags))


def untag_policy(call: Invocation, request: iam.UntagPolicyRequest) -> UntagPolicy:
    return UntagPolicy(request.policy_arn, request.tag_keys)


def tag_user(call: Invocation, request: iam.TagUserRequest) -> TagUser:
    return TagUser(request.user_name, stored_tags(request.tags))


def untag_user(call: Invocation, request: iam.UntagUserRequest) -> UntagUser:
    return UntagUser(request.user_name, request.tag_keys)


def tag_role(call: Invocation, request: iam.TagRoleRequest) -> TagRole:
    return TagRole(request.role_name, stored_tags(request.tags))


def untag_role(call: Invocation, request: iam.UntagRoleRequest) -> UntagRole:
    return UntagRole(request.role_name, request.tag_keys)


def list_user_tags(call: Invocation, request: iam.ListUserTagsRequest) -> iam.ListUserTagsResponse:
    tags, marker = tags_page(find_user(call, request.user_name).tags, request)
    return iam.ListUserTagsResponse(tags=tags, is_truncated=marker is not None, marker=marker)


def list_role_tags(call: Invocation, request: iam.ListRoleTagsRequest) -> iam.ListRoleTagsResponse:
    tags, marker = tags_page(find_role(call, request.role_name).tags, request)
    return iam.ListRoleTagsResponse(tags=tags, is_truncated=marker is not None, marker=marker)


def list_policy_tags(call: Invocation, request: iam.ListPolicyTagsRequest) -> iam.ListPolicyTagsResponse:
    tags, marker = tags_page(find_policy(call, request.policy_arn).tags, request)
    return iam.ListPolicyTagsResponse(tags=tags, is_truncated=marker is not None, marker=marker)


HANDLERS: Final[dict[str, Handler]] = {
    "iam:TagUser": tag_user,
    "iam:UntagUser": untag_user,
    "iam:TagRole": tag_role,
    "iam:UntagRole": untag_role,
    "iam:TagPolicy": tag_policy,
    "iam:UntagPolicy": untag_policy,
    "iam:ListUserTags": list_user_tags,
    "iam:ListRoleTags": list_role_tags,
    "iam:ListPolicyTags": list_policy_tags,
}
