"""The commands and operations for the tags of users, roles and managed policies."""

from typing import ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    Footprint,
    SentBy,
    no_details,
    read,
    recorded_tags,
    write,
)
from keycluster.cluster.schema.iam.identities import Tags
from keycluster.cluster.schema.operation import iam_operation


class TagPolicy(Body, frozen=True, tag=21):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    policy_arn: str
    tags: Tags


class UntagPolicy(Body, frozen=True, tag=22):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    policy_arn: str
    tag_keys: tuple[str, ...]


class TagUser(Body, frozen=True, tag=31):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    user: str
    tags: Tags


class UntagUser(Body, frozen=True, tag=37):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    user: str
    tag_keys: tuple[str, ...]


class TagRole(Body, frozen=True, tag=40):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    role: str
    tags: Tags


class UntagRole(Body, frozen=True, tag=41):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    role: str
    tag_keys: tuple[str, ...]


DECLARATIONS: Final = (
    write(
        TagUser,
        iam_operation(
            "iam:TagUser",
            "Adds tags to a user, or replaces their values.",
            notes="""
            The tag keys of users and roles ignore case, but those of policies don't. As at AWS, lists of users, roles
            and policies leave out tags.
            """,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(user=body.user),
        recorded={"user_name": lambda body: body.user, "tags": lambda body: recorded_tags(body.tags)},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    write(
        UntagUser,
        iam_operation("iam:UntagUser", "Removes tags from a user."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(user=body.user),
        recorded={"user_name": lambda body: body.user, "tag_keys": lambda body: body.tag_keys},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    write(
        TagRole,
        iam_operation("iam:TagRole", "Adds tags to a role, or replaces their values."),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(role=body.role),
        recorded={"role_name": lambda body: body.role, "tags": lambda body: recorded_tags(body.tags)},
        resources=("role_name",),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    write(
        UntagRole,
        iam_operation("iam:UntagRole", "Removes tags from a role."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(role=body.role),
        recorded={"role_name": lambda body: body.role, "tag_keys": lambda body: body.tag_keys},
        resources=("role_name",),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    write(
        TagPolicy,
        iam_operation("iam:TagPolicy", "Adds tags to a managed policy, or replaces their values."),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(managed_policy=body.policy_arn),
        recorded={"policy_arn": lambda body: body.policy_arn, "tags": lambda body: recorded_tags(body.tags)},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    write(
        UntagPolicy,
        iam_operation("iam:UntagPolicy", "Removes tags from a managed policy."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(managed_policy=body.policy_arn),
        recorded={"policy_arn": lambda body: body.policy_arn, "tag_keys": lambda body: body.tag_keys},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    read(
        iam_operation("iam:ListUserTags", "Lists a user's tags (paginated)."),
        recorded=("user_name", "marker", "max_items"),
        resources=(),
    ),
    read(
        iam_operation("iam:ListRoleTags", "Lists a role's tags (paginated)."),
        recorded=("role_name", "marker", "max_items"),
        resources=("role_name",),
    ),
    read(
        iam_operation("iam:ListPolicyTags", "Lists a managed policy's tags (paginated)."),
        recorded=("policy_arn", "marker", "max_items"),
        resources=(),
    ),
)
