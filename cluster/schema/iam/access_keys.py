"""The commands and operations for users' access keys."""

from typing import ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import AfterRestore, Effect, Footprint, SentBy, no_details, read, write
from keycluster.cluster.schema.iam.credentials import NewCredential
from keycluster.cluster.schema.operation import iam_operation


class CreateUserAccessKey(Body, frozen=True, tag=114):
    since: ClassVar[int] = features.IDENTITIES.since

    user: str
    credential: NewCredential


class UpdateUserAccessKey(Body, frozen=True, tag=115):
    since: ClassVar[int] = features.IDENTITIES.since

    user: str
    access_key_id: str
    active: bool


class DeleteUserAccessKey(Body, frozen=True, tag=116):
    since: ClassVar[int] = features.IDENTITIES.since

    user: str
    access_key_id: str


DECLARATIONS: Final = (
    write(
        CreateUserAccessKey,
        iam_operation("iam:CreateAccessKey", "Creates an access key for a user. Its secret is shown only once."),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(user=body.user),
        recorded={"user_name": lambda body: body.user},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.GRANTS, has_steps=False),
    ),
    read(
        iam_operation("iam:ListAccessKeys", "Lists a user's access keys, without their secrets (paginated)."),
        recorded=("user_name", "marker", "max_items"),
        resources=(),
    ),
    write(
        UpdateUserAccessKey,
        iam_operation("iam:UpdateAccessKey", "Activates or deactivates a user's access key."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(user=body.user),
        recorded={
            "user_name": lambda body: body.user,
            "access_key_id": lambda body: body.access_key_id,
            "status": lambda body: "Active" if body.active else "Inactive",
        },
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    write(
        DeleteUserAccessKey,
        iam_operation("iam:DeleteAccessKey", "Deletes a user's access key. On return, no node accepts it."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(user=body.user),
        recorded={"user_name": lambda body: body.user, "access_key_id": lambda body: body.access_key_id},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    read(
        iam_operation(
            "iam:GetAccessKeyLastUsed",
            "Returns when a user's access key was last used, and for which service. It can be about an hour behind.",
        ),
        recorded=("access_key_id",),
        resources=(),
    ),
)
