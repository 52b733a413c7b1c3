"""The commands and operations that open, name, suspend, resume and close accounts."""

from typing import ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body, Part
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    SentBy,
    audited_internal,
    no_details,
    read,
    size_only,
    unaudited_internal,
    write,
)
from keycluster.cluster.schema.operation import Scope, operator_operation
from keycluster.cluster.schema.region.access_keys import NewAccessKey
from keycluster.cluster.types import AccountId

ADMINISTRATOR_ROLE: Final = "admin"
"""The default name of a new account's first role."""


class NewAdministratorRole(Part, frozen=True):
    name: str
    unique_id: str
    trust_policy: str


class CreateAccount(Body, frozen=True, tag=128):
    """Opens an account. Exactly one of `root_key` and `role` is set."""

    since: ClassVar[int] = features.ACCOUNTS.since

    name: str
    account: AccountId
    is_chosen: bool  # Whether the caller chose the id. Otherwise the proposer drew it at random.
    root_key: NewAccessKey | None
    role: NewAdministratorRole | None


class NameAccount(Body, frozen=True, tag=129):
    since: ClassVar[int] = features.ACCOUNTS.since

    account: AccountId
    name: str


class SuspendAccount(Body, frozen=True, tag=130):
    since: ClassVar[int] = features.ACCOUNTS.since

    account: AccountId


class ResumeAccounts(Body, frozen=True, tag=131):
    since: ClassVar[int] = features.ACCOUNTS.since

    accounts: tuple[AccountId, ...]


class CloseAccount(Body, frozen=True, tag=132):
    since: ClassVar[int] = features.ACCOUNTS.since

    account: AccountId
    window_days: int


class EraseAccountRows(Body, frozen=True, tag=133):
    """Internal: deletes a batch of the identities, policies and providers of an account whose closure is due."""

    since: ClassVar[int] = features.ACCOUNTS.since

    account: AccountId


class CompleteAccountErasure(Body, frozen=True, tag=134):
    """Internal: marks an account as closed, once nothing of it is left."""

    since: ClassVar[int] = features.ACCOUNTS.since

    account: AccountId


DECLARATIONS: Final = (
    write(
        CreateAccount,
        operator_operation(
            "CreateAccount",
            "Opens an account with its first administrator. Repeating it changes nothing, and returns no secret.",
            custody=True,
            scopes=(Scope.ACCOUNTS,),  # The gate lets it only draw a random id.
            shown=("Account", "IsNew", "AccessKeyId", "RoleArn"),
        ),
        sent_by=SentBy.OPERATOR,
        grows=True,
        cost=size_only,
        recorded={
            "name": lambda body: body.name,
            "account": lambda body: body.account if body.is_chosen else None,
            "trust_policy": lambda body: body.role and body.role.trust_policy,
            "role_name": lambda body: body.role and body.role.name,
        },
        resources=(),
        details=no_details,
        restore=AfterRestore(
            Effect.GRANTS,
            has_steps=False,
            advice="the account is lost: unless it was closed, create it again with its id",
        ),
    ),
    write(
        NameAccount,
        operator_operation(
            "NameAccount", "Gives an account without a name its permanent name.", custody=False, scopes=(), shown=()
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"account": lambda body: body.account, "name": lambda body: body.name},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False, advice="the name is lost: give it again"),
    ),
    read(
        operator_operation(
            "ListAccounts",
            "Lists the accounts with their names, states, creators, usage and quotas (paginated).",
            custody=False,
            scopes=(Scope.READ, Scope.ACCOUNTS),
            shown=(),
        ),
        recorded=("name", "creator", "limit", "marker"),
        resources=(),
    ),
    read(
        operator_operation(
            "ListAccountDependents",
            "Lists the other accounts, services and regions that depend on an account's keys and roles (paginated).",
            custody=False,
            scopes=(Scope.AUDIT,),
            shown=(),
            is_daily=False,
        ),
        recorded=("account",),
        resources=(),
    ),
    read(
        operator_operation(
            "SignAccountStatement",
            "Signs an account's state, its newest audit digest and the evidence of its erasure, for an export.",
            custody=False,
            scopes=(),
            shown=(),
        ),
        recorded=("account", "files_sha256"),
        resources=(),
    ),
    write(
        SuspendAccount,
        operator_operation(
            "SuspendAccount",
            "Stops an account's calls, and all use of its keys in this region. On return, every node enforces that.",
            custody=False,
            scopes=(Scope.ACCOUNTS,),
            shown=(),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"account": lambda body: body.account},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    write(
        ResumeAccounts,
        operator_operation(
            "ResumeAccounts",
            "Ends the suspensions of accounts, and cancels their closures.",
            custody=True,
            scopes=(),
            shown=(),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"accounts": lambda body: body.accounts},
        resources=(),
        details=no_details,
        restore=AfterRestore(
            Effect.GRANTS,
            has_steps=True,
            advice="an account stays suspended if the backup has it so, or it was being closed: resume it again",
        ),
    ),
    write(
        CloseAccount,
        operator_operation(
            "CloseAccount",
            "Suspends an account, and erases its keys and identities after a waiting period.",
            custody=True,
            scopes=(),
            shown=("ClosesAt",),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"account": lambda body: body.account, "pending_window_in_days": lambda body: body.window_days},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    unaudited_internal(EraseAccountRows, grows=False, cost=size_only),
    audited_internal(
        CompleteAccountErasure,
        grows=False,
        cost=size_only,
        custody=False,
        event="EraseAccount",
        details=lambda body: {"Account": body.account},
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
)
