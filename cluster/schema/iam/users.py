"""The commands and operations for IAM users."""

from typing import Annotated, ClassVar, Final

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
from keycluster.cluster.versions import Since


class CreateUser(Body, frozen=True, tag=110):
    since: ClassVar[int] = features.IDENTITIES.since

    user: str
    path: str
    unique_id: str
    permissions_boundary: Annotated[str | None, Since(3)] = None
    tags: Annotated[Tags, Since(3)] = ()


class DeleteUser(Body, frozen=True, tag=111):
    since: ClassVar[int] = features.IDENTITIES.since

    user: str


class UpdateUser(Body, frozen=True, tag=42):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    user: str
    new_user_name: str | None
    new_path: str | None
    unique_id: str  # The id that the proposer found under the name, for the audit record. `apply` checks it.


DECLARATIONS: Final = (
    write(
        CreateUser,
        iam_operation("iam:CreateUser", "Creates a user."),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(user=body.user),
        recorded={
            "path": lambda body: body.path,
            "user_name": lambda body: body.user,
            "permissions_boundary": lambda body: body.permissions_boundary,
            "tags": lambda body: recorded_tags(body.tags),
        },
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.GRANTS, has_steps=True),
    ),
    read(
        iam_operation(
            "iam:GetUser", "Describes a user. A caller that is a user may omit `user_name` to describe itself."
        ),
        recorded=("user_name",),
        resources=(),
    ),
    read(
        iam_operation("iam:ListUsers", "Lists the account's users (paginated)."),
        recorded=("path_prefix", "marker", "max_items"),
        resources=(),
    ),
    write(
        DeleteUser,
        iam_operation("iam:DeleteUser", "Deletes a user that has no access keys, policies or groups."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(user=body.user),
        recorded={"user_name": lambda body: body.user},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    write(
        UpdateUser,
        iam_operation(
            "iam:UpdateUser",
            "Changes a user's name or path. Its unique id and access keys stay.",
            notes="""
            Like UpdateGroup, it needs permission on both the old and the new ARN. The user keeps its groups, policies
            and sessions too, but requests in flight may be rejected.

            Key policies, trust policies and grants that have the user as their principal follow it, and never apply to
            a new user with the old name. But a `Resource` element or a condition compares names, so one with the old
            name no longer matches. As at AWS, a deleted user or role appears in a policy as its unique id, and matches
            nobody. Remove it before you store the policy again.
            """,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(user=body.user),
        recorded={
            "user_name": lambda body: body.user,
            "new_path": lambda body: body.new_path,
            "new_user_name": lambda body: body.new_user_name,
        },
        resources=(),
        details=lambda body: {"UserId": body.unique_id},
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
)
