"""The commands and operations that declare and contain a theft, and that accept what it has left."""

from typing import ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    SentBy,
    no_details,
    size_only,
    write,
)
from keycluster.cluster.schema.operation import (
    operator_operation,
    trusted_operation,
)
from keycluster.cluster.schema.region.members import NEW_CA_ADVICE

ROTATE_AGAIN: Final = "run `keycluster theft rotate` again"


class DeclareTheft(Body, frozen=True, tag=264):
    since: ClassVar[int] = features.THEFTS.since


class LockOut(Body, frozen=True, tag=265):
    since: ClassVar[int] = features.THEFTS.since


class ContainTheft(Body, frozen=True, tag=266):
    since: ClassVar[int] = features.THEFTS.since

    review: str


class AcceptTheftItems(Body, frozen=True, tag=267):
    since: ClassVar[int] = features.THEFTS.since

    kinds: tuple[str, ...]
    subjects: tuple[str, ...]


DECLARATIONS: Final = (
    write(
        DeclareTheft,
        operator_operation(
            "DeclareTheft",
            "Records that all secrets are exposed, and starts replacing the domain key and the CAs.",
            custody=False,
            scopes=(),
            shown=("Number",),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True, advice=NEW_CA_ADVICE),
    ),
    write(
        LockOut,
        trusted_operation(
            "LockOut",
            "Ends all sessions and join tokens, and all access keys but the caller's. On return, no node accepts them.",
            shown=("IsFinal",),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True, advice="then go on with `keycluster theft status`"),
    ),
    write(
        ContainTheft,
        trusted_operation(
            "ContainTheft", "Records that the thief can't obtain new key material any more, or says why they could."
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"review": lambda body: body.review},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False, advice=ROTATE_AGAIN),
    ),
    write(
        AcceptTheftItems,
        trusted_operation("AcceptTheftItems", "Accepts the risk of items that the latest theft has left."),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"kinds": lambda body: body.kinds, "subjects": lambda body: body.subjects or None},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False),
    ),
)
