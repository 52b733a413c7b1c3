"""Applies the commands for the tags of users, roles and managed policies."""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.iam.user_role_policy_tags import (
    TagPolicy,
    TagRole,
    TagUser,
    UntagPolicy,
    UntagRole,
    UntagUser,
)
from keycluster.cluster.state_machine.iam.identities import targets_of
from keycluster.cluster.state_machine.iam.managed_policies import find_policy, put_policy
from keycluster.cluster.state_machine.iam.policy_holders import put_holder
from keycluster.cluster.state_machine.iam.tag_rules import with_tags, without_tags
from keycluster.cluster.state_machine.iam.targets import request_tag_values, tag_key_values
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.wire import iam


def tag_user(transition: Transition, body: TagUser) -> iam.TagUserResponse:
    user = targets_of(transition).user(body.user, request_tag_values(body.tags))
    put_holder(transition.state, replace(user, tags=with_tags(user.tags, body.tags, ignore_case=True)), replacing=user)
    return iam.TagUserResponse()


def tag_role(transition: Transition, body: TagRole) -> iam.TagRoleResponse:
    role = targets_of(transition).role(body.role, request_tag_values(body.tags))
    put_holder(transition.state, replace(role, tags=with_tags(role.tags, body.tags, ignore_case=True)), replacing=role)
    return iam.TagRoleResponse()


def untag_user(transition: Transition, body: UntagUser) -> iam.UntagUserResponse:
    user = targets_of(transition).user(body.user, tag_key_values(body.tag_keys))
    left = without_tags(user.tags, body.tag_keys, ignore_case=True)
    put_holder(transition.state, replace(user, tags=left), replacing=user)
    return iam.UntagUserResponse()


def untag_role(transition: Transition, body: UntagRole) -> iam.UntagRoleResponse:
    role = targets_of(transition).role(body.role, tag_key_values(body.tag_keys))
    left = without_tags(role.tags, body.tag_keys, ignore_case=True)
    put_holder(transition.state, replace(role, tags=left), replacing=role)
    return iam.UntagRoleResponse()


def tag_policy(transition: Transition, body: TagPolicy) -> iam.TagPolicyResponse:
    policy = find_policy(transition, body.policy_arn, request_tag_values(body.tags))
    put_policy(transition, replace(policy, tags=with_tags(policy.tags, body.tags, ignore_case=False)))
    return iam.TagPolicyResponse()


def untag_policy(transition: Transition, body: UntagPolicy) -> iam.UntagPolicyResponse:
    policy = find_policy(transition, body.policy_arn, tag_key_values(body.tag_keys))
    put_policy(transition, replace(policy, tags=without_tags(policy.tags, body.tag_keys, ignore_case=False)))
    return iam.UntagPolicyResponse()


HANDLERS: Final[Handlers] = {
    TagUser: tag_user,
    UntagUser: untag_user,
    TagRole: tag_role,
    UntagRole: untag_role,
    TagPolicy: tag_policy,
    UntagPolicy: untag_policy,
}
