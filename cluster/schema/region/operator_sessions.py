"""The commands and operations that start an operator's session, and that end any session (decisions/operators.md)."""

from typing import ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import AfterRestore, Effect, SentBy, no_details, size_only, write
from keycluster.cluster.schema.iam.credentials import NewCredential, WebIdentity
from keycluster.cluster.schema.operation import Scope, native_operation
from keycluster.cluster.types import AccountId, ClusterTime

BINDING_PEOPLE_MAX: Final = 10_000
"""A compromised provider can invent any number of subjects, and each would get a row."""
BINDING_SESSIONS_MAX: Final = 10_000
PERSON_SESSIONS_MAX: Final = 500
"""It keeps one stolen login from using up its binding's sessions."""
SESSION_S: Final = 3_600
SESSION_S_MIN: Final = 60


class StartOperatorSession(Body, frozen=True, tag=199):
    """Starts a session for a token that the proposer has verified. The caller has no access key."""

    since: ClassVar[int] = features.OPERATOR_LOGINS.since
    is_deferrable: ClassVar[bool] = True

    binding: str
    account: AccountId  # The binding's.
    name: str
    login: str  # A hash of the person and the login's secret. Empty if the session is a login of its own.
    credential: NewCredential
    web_identity: WebIdentity
    token_issued: ClusterTime
    token_expires: ClusterTime


class EndSession(Body, frozen=True, tag=211):
    """Revokes the caller's own session."""

    since: ClassVar[int] = features.OPERATOR_LOGINS.since


DECLARATIONS: Final = (
    write(
        StartOperatorSession,
        native_operation(
            "StartOperatorSession",
            "Returns temporary credentials with an operator's scope, for an identity token that a binding admits.",
            action="keycluster:StartOperatorSession",
            notes="""
            The caller in its audit record is a `WebIdentityUser`, and `responseElements` has the `binding`, `scope`,
            `person`, `name` and the session's `accessKeyId`. The person's id is derived from the issuer and subject.
            """,
        ),
        sent_by=SentBy.TOKEN,
        grows=False,  # Operators must be able to sign on to repair a full disk. The numbers of rows are bounded.
        cost=size_only,
        recorded={},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.GRANTS, has_steps=False),
    ),
    write(
        EndSession,
        native_operation(
            "EndSession",
            "Revokes the caller's own session, and those chained from it. For an operator, it ends the whole login.",
            action="keycluster:EndSession",
            clearances=0,
            scopes=(Scope.READ, Scope.BACKUP, Scope.DAILY, Scope.ACCOUNTS, Scope.AUDIT),
        ),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=size_only,
        recorded={},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=False),
    ),
)
