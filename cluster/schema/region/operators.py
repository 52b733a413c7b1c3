"""The rows, commands and operations for bindings and people.

docs/internals/decisions/operators.md has the rules O1 to O7, which the code cites.
"""

import json
from typing import ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import AfterRestore, Effect, SentBy, no_details, read, size_only, write
from keycluster.cluster.schema.iam.credentials import WebIdentity
from keycluster.cluster.schema.iam.people import person_id
from keycluster.cluster.schema.operation import Scope, operator_operation
from keycluster.cluster.schema.records import Record, StateReader, Table, decode_record
from keycluster.cluster.types import AccountId, ClusterTime

BINDINGS_MAX: Final = 100


class BindingRecord(Record, frozen=True):
    """Gives an operator's scope to the holders of an issuer's tokens that have an audience and a claim."""

    name: str
    issuer: str
    audience: str
    claim: str  # In lower case, as in `WebIdentity.claims`.
    value: str
    scope: str
    account: AccountId  # Its trail records the sessions' calls. They have no permissions in it.
    created: ClusterTime
    creator: str
    accounts_left: int = 0  # With the scope `accounts`: how many more all its sessions together may create.
    people: int = 0  # The number of people who have used it.

    @property
    def terms(self) -> tuple[str, ...]:
        """The settings that never change."""
        return self.issuer, self.audience, self.claim, self.value, self.scope, self.account

    def admits(self, token: WebIdentity) -> bool:
        """Rule O1. A token that another client has asked for (`azp`) is that client's, whatever audiences it has."""
        is_addressed = self.audience in token.values("oaud") and token.values("azp") in ((), (self.audience,))
        # At many providers, anybody can enter an address that isn't theirs.
        is_verified = self.claim != "email" or token.values("email_verified") == ("true",)
        return token.issuer == self.issuer and is_addressed and is_verified and self.value in token.values(self.claim)


def terms_text(*terms: str) -> str:
    """Encodes `BindingRecord.terms` for a replay after a restore."""
    return json.dumps(terms)


def load_bindings(state: StateReader) -> dict[str, BindingRecord]:
    """Returns them in order of name."""
    rows = state.scan(Table.OPERATOR_BINDINGS, limit=BINDINGS_MAX)
    return {row.decode(): decode_record(stored, BindingRecord) for row, stored in rows}


def binding_source(name: str) -> str:
    """Returns the binding's entry in a session's sources."""
    return f"binding/{name}"


class BindOperator(Body, frozen=True, tag=195):
    since: ClassVar[int] = features.OPERATOR_LOGINS.since

    name: str
    issuer: str
    audience: str
    claim: str
    value: str
    scope: str
    account: AccountId
    accounts_max: int


class UnbindOperator(Body, frozen=True, tag=196):
    since: ClassVar[int] = features.OPERATOR_LOGINS.since

    name: str


class RevokePerson(Body, frozen=True, tag=197):
    since: ClassVar[int] = features.OPERATOR_LOGINS.since

    issuer: str
    subject: str


class ReinstatePerson(Body, frozen=True, tag=198):
    since: ClassVar[int] = features.OPERATOR_LOGINS.since

    issuer: str
    subject: str


def _person_details(body: RevokePerson | ReinstatePerson) -> dict[str, str]:
    return {"Person": person_id(body.issuer, body.subject)}


DECLARATIONS: Final = (
    write(
        BindOperator,
        operator_operation(
            "BindOperator",
            "Gives an operator's scope to everybody whose identity token has a claim, such as a group.",
            custody=True,
            scopes=(),
            shown=(),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={
            "name": lambda body: body.name,
            "issuer": lambda body: body.issuer,
            "audience": lambda body: body.audience,
            "claim_name": lambda body: body.claim,
            "claim_value": lambda body: body.value,
            "scope": lambda body: body.scope,
            "account": lambda body: body.account,
            "accounts_max": lambda body: body.accounts_max or None,
        },
        resources=(),
        details=lambda body: {"Binding": body.name, "Account": body.account},
        restore=AfterRestore(
            Effect.BOTH, has_steps=True, advice="if the restored region lacks the binding and needs it, bind it again"
        ),
    ),
    write(
        UnbindOperator,
        operator_operation(
            "UnbindOperator",
            "Removes a binding. On return, no node accepts its sessions.",
            custody=False,
            scopes=(),
            shown=(),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"name": lambda body: body.name},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    write(
        RevokePerson,
        operator_operation(
            "RevokePerson",
            "Ends a person's sessions as an operator and in all roles, and refuses their later logins.",
            custody=False,
            scopes=(),
            shown=("Person",),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"issuer": lambda body: body.issuer, "subject": lambda body: body.subject},
        resources=(),
        details=_person_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    write(
        ReinstatePerson,
        operator_operation(
            "ReinstatePerson", "Lets a revoked person sign on again.", custody=True, scopes=(), shown=("Person",)
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"issuer": lambda body: body.issuer, "subject": lambda body: body.subject},
        resources=(),
        details=_person_details,
        restore=AfterRestore(
            Effect.GRANTS, has_steps=True, advice="a person who is revoked in the backup stays so: reinstate them again"
        ),
    ),
    read(
        operator_operation(
            "ListOperatorBindings", "Lists the region's bindings.", custody=False, scopes=(Scope.READ,), shown=()
        ),
        recorded=(),
        resources=(),
    ),
    read(
        operator_operation(
            "ListPeople",
            "Lists the people who have signed on as operators, and those who are revoked (paginated).",
            custody=False,
            scopes=(Scope.READ,),
            shown=(),
        ),
        recorded=("limit", "marker"),
        resources=(),
    ),
)
