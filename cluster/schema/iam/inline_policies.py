"""The commands and operations for the inline policies of users, roles and groups."""

from typing import ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import AfterRestore, Effect, Footprint, SentBy, no_details, read, write
from keycluster.cluster.schema.operation import iam_operation


class PutUserPolicy(Body, frozen=True, tag=112):
    since: ClassVar[int] = features.IDENTITIES.since

    user: str
    policy_name: str
    document: str


class DeleteUserPolicy(Body, frozen=True, tag=113):
    since: ClassVar[int] = features.IDENTITIES.since

    user: str
    policy_name: str


class PutRolePolicy(Body, frozen=True, tag=120):
    since: ClassVar[int] = features.IDENTITIES.since

    role: str
    policy_name: str
    document: str


class DeleteRolePolicy(Body, frozen=True, tag=121):
    since: ClassVar[int] = features.IDENTITIES.since

    role: str
    policy_name: str


class PutGroupPolicy(Body, frozen=True, tag=50):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    group: str
    policy_name: str
    document: str


class DeleteGroupPolicy(Body, frozen=True, tag=51):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    group: str
    policy_name: str


DECLARATIONS: Final = (
    write(
        PutUserPolicy,
        iam_operation("iam:PutUserPolicy", "Adds an inline policy to a user, or replaces it."),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(user=body.user, new_policy=body.document, edits_inline_policy=True),
        recorded={
            "user_name": lambda body: body.user,
            "policy_name": lambda body: body.policy_name,
            "policy_document": lambda body: body.document,
        },
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    read(
        iam_operation("iam:GetUserPolicy", "Returns a user's inline policy as a JSON string."),
        recorded=("user_name", "policy_name"),
        resources=(),
    ),
    read(
        iam_operation("iam:ListUserPolicies", "Lists the names of a user's inline policies (paginated)."),
        recorded=("user_name", "marker", "max_items"),
        resources=(),
    ),
    write(
        DeleteUserPolicy,
        iam_operation("iam:DeleteUserPolicy", "Deletes a user's inline policy."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(user=body.user, edits_inline_policy=True),
        recorded={"user_name": lambda body: body.user, "policy_name": lambda body: body.policy_name},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    write(
        PutRolePolicy,
        iam_operation("iam:PutRolePolicy", "Adds an inline policy to a role, or replaces it."),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(role=body.role, new_policy=body.document, edits_inline_policy=True),
        recorded={
            "role_name": lambda body: body.role,
            "policy_name": lambda body: body.policy_name,
            "policy_document": lambda body: body.document,
        },
        resources=("role_name",),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    read(
        iam_operation("iam:GetRolePolicy", "Returns a role's inline policy as a JSON string."),
        recorded=("role_name", "policy_name"),
        resources=("role_name",),
    ),
    read(
        iam_operation("iam:ListRolePolicies", "Lists the names of a role's inline policies (paginated)."),
        recorded=("role_name", "marker", "max_items"),
        resources=("role_name",),
    ),
    write(
        DeleteRolePolicy,
        iam_operation("iam:DeleteRolePolicy", "Deletes a role's inline policy."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(role=body.role, edits_inline_policy=True),
        recorded={"role_name": lambda body: body.role, "policy_name": lambda body: body.policy_name},
        resources=("role_name",),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    write(
        PutGroupPolicy,
        iam_operation("iam:PutGroupPolicy", "Adds an inline policy to a group, or replaces it."),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(group=body.group, new_policy=body.document, adds_policies=True),
        recorded={
            "group_name": lambda body: body.group,
            "policy_name": lambda body: body.policy_name,
            "policy_document": lambda body: body.document,
        },
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    read(
        iam_operation("iam:GetGroupPolicy", "Returns a group's inline policy as a JSON string."),
        recorded=("group_name", "policy_name"),
        resources=(),
    ),
    read(
        iam_operation("iam:ListGroupPolicies", "Lists the names of a group's inline policies (paginated)."),
        recorded=("group_name", "marker", "max_items"),
        resources=(),
    ),
    write(
        DeleteGroupPolicy,
        iam_operation("iam:DeleteGroupPolicy", "Deletes a group's inline policy."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(group=body.group, edits_inline_policy=True),
        recorded={"group_name": lambda body: body.group, "policy_name": lambda body: body.policy_name},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
)
