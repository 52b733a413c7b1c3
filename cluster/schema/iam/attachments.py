"""The commands and operations for the attachments of managed policies."""

from typing import ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import AfterRestore, Effect, Footprint, SentBy, no_details, read, write
from keycluster.cluster.schema.operation import iam_operation


class AttachUserPolicy(Body, frozen=True, tag=23):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    user: str
    policy_arn: str


class DetachUserPolicy(Body, frozen=True, tag=24):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    user: str
    policy_arn: str


class AttachRolePolicy(Body, frozen=True, tag=25):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    role: str
    policy_arn: str


class DetachRolePolicy(Body, frozen=True, tag=26):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    role: str
    policy_arn: str


class AttachGroupPolicy(Body, frozen=True, tag=27):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    group: str
    policy_arn: str


class DetachGroupPolicy(Body, frozen=True, tag=28):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    group: str
    policy_arn: str


DECLARATIONS: Final = (
    write(
        AttachUserPolicy,
        iam_operation("iam:AttachUserPolicy", "Attaches a managed policy to a user."),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(user=body.user, managed_policy=body.policy_arn, adds_policies=True),
        recorded={"user_name": lambda body: body.user, "policy_arn": lambda body: body.policy_arn},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    write(
        DetachUserPolicy,
        iam_operation("iam:DetachUserPolicy", "Detaches a managed policy from a user."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(user=body.user, managed_policy=body.policy_arn),
        recorded={"user_name": lambda body: body.user, "policy_arn": lambda body: body.policy_arn},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    read(
        iam_operation("iam:ListAttachedUserPolicies", "Lists a user's managed policies (paginated)."),
        recorded=("user_name", "path_prefix", "marker", "max_items"),
        resources=(),
    ),
    write(
        AttachRolePolicy,
        iam_operation("iam:AttachRolePolicy", "Attaches a managed policy to a role."),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(role=body.role, managed_policy=body.policy_arn, adds_policies=True),
        recorded={"role_name": lambda body: body.role, "policy_arn": lambda body: body.policy_arn},
        resources=("role_name",),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    write(
        DetachRolePolicy,
        iam_operation("iam:DetachRolePolicy", "Detaches a managed policy from a role."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(role=body.role, managed_policy=body.policy_arn),
        recorded={"role_name": lambda body: body.role, "policy_arn": lambda body: body.policy_arn},
        resources=("role_name",),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    read(
        iam_operation("iam:ListAttachedRolePolicies", "Lists a role's managed policies (paginated)."),
        recorded=("role_name", "path_prefix", "marker", "max_items"),
        resources=("role_name",),
    ),
    write(
        AttachGroupPolicy,
        iam_operation("iam:AttachGroupPolicy", "Attaches a managed policy to a group."),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(group=body.group, managed_policy=body.policy_arn, adds_policies=True),
        recorded={"group_name": lambda body: body.group, "policy_arn": lambda body: body.policy_arn},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    write(
        DetachGroupPolicy,
        iam_operation("iam:DetachGroupPolicy", "Detaches a managed policy from a group."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(group=body.group, managed_policy=body.policy_arn),
        recorded={"group_name": lambda body: body.group, "policy_arn": lambda body: body.policy_arn},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    read(
        iam_operation("iam:ListAttachedGroupPolicies", "Lists a group's managed policies (paginated)."),
        recorded=("group_name", "path_prefix", "marker", "max_items"),
        resources=(),
    ),
    read(
        iam_operation(
            "iam:ListEntitiesForPolicy", "Lists the users, roles and groups that use a managed policy (paginated)."
        ),
        recorded=("policy_arn", "entity_filter", "policy_usage_filter", "path_prefix", "marker", "max_items"),
        resources=(),
    ),
)
