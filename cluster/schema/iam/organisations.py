"""Organisations: sets of accounts that a policy can name together, with `aws:PrincipalOrgID`. From version 3 on.

An organisation is only an id that an operator gives to accounts. An account is in at most one. The commands have the
tags 143 and 144.
"""

import re
from typing import ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import AfterRestore, Effect, SentBy, no_details, read, size_only, write
from keycluster.cluster.schema.operation import Scope, operator_operation
from keycluster.cluster.schema.records import Record, StateReader, Table, account_row, load
from keycluster.cluster.types import AccountId, ClusterTime

ID_PATTERN: Final = re.compile(r"o-[a-z0-9]{1,32}")
PATH_PATTERN: Final = re.compile(r"(r-[a-z0-9]{1,32}(/ou-[a-z0-9-]{1,65}){0,5})?")
"""The root's id and up to five nested organisational units, which is AWS's limit. It may be empty."""


class MembershipRecord(Record, frozen=True):
    """An account's place in an organisation."""

    organisation_id: str
    path: str
    added: ClusterTime

    @property
    def full_path(self) -> str:
        """The value of `aws:PrincipalOrgPaths`, such as `o-a1b2c3d4e5/r-ab12/ou-ab12-11111111/`."""
        return f"{self.organisation_id}/{self.path}/" if self.path else f"{self.organisation_id}/"


class AddAccountToOrganisation(Body, frozen=True, tag=143):
    """An operator adds an account to an organisation, or moves it to another unit of the same one."""

    since: ClassVar[int] = features.ORGANISATIONS.since

    account: AccountId
    organisation_id: str
    path: str


class RemoveAccountFromOrganisation(Body, frozen=True, tag=144):
    """An operator removes an account from its organisation."""

    since: ClassVar[int] = features.ORGANISATIONS.since

    account: AccountId


def load_membership(state: StateReader, account: AccountId) -> MembershipRecord | None:
    return load(state, Table.ORGANISATION_ACCOUNTS, account_row(account), MembershipRecord)


DECLARATIONS: Final = (
    write(
        AddAccountToOrganisation,
        operator_operation(
            "AddAccountToOrganisation",
            "Adds an account to an organisation, for `aws:PrincipalOrgID`.",
            custody=True,
            scopes=(),
            shown=(),
            notes="""
            An account is in at most one organisation, and an organisation has no policies of its own.
            """,
        ),
        sent_by=SentBy.OPERATOR,
        grows=True,
        cost=size_only,
        recorded={
            "account": lambda body: body.account,
            "organisation_id": lambda body: body.organisation_id,
            "path": lambda body: body.path,
        },
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    write(
        RemoveAccountFromOrganisation,
        operator_operation(
            "RemoveAccountFromOrganisation",
            "Removes an account from its organisation.",
            custody=True,
            scopes=(),
            shown=(),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"account": lambda body: body.account},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    read(
        operator_operation(
            "ListOrganisationAccounts",
            "Lists the accounts that are in organisations (paginated).",
            custody=False,
            scopes=(Scope.READ,),
            shown=(),
        ),
        recorded=("limit", "marker"),
        resources=(),
    ),
)
