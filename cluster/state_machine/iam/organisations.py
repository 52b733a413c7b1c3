"""Applies an operator's commands that add accounts to organisations and remove them."""

from typing import Final

from keycluster.cluster.authorisation.resolve import ACCOUNT_PATTERN
from keycluster.cluster.schema.iam.organisations import (
    ID_PATTERN,
    PATH_PATTERN,
    AddAccountToOrganisation,
    MembershipRecord,
    RemoveAccountFromOrganisation,
    load_membership,
)
from keycluster.cluster.schema.records import Table, account_row, store
from keycluster.cluster.state_machine.accounts.register import check_not_closed
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire.errors import ConflictException, NotFoundException, ValidationException


def add_account(transition: Transition, body: AddAccountToOrganisation) -> None:
    """Rejects a member of another organisation: a mistyped id must not cut an account off from its keys."""
    check_membership(body.account, body.organisation_id, body.path)
    check_not_closed(transition.state, body.account)
    present = load_membership(transition.state, body.account)
    if present is not None and present.organisation_id != body.organisation_id:
        raise ConflictException(
            f"Account {body.account} is in the organisation {present.organisation_id}: remove it from there first"
        )
    added = transition.now if present is None else present.added
    put_membership(transition, body.account, MembershipRecord(body.organisation_id, body.path, added))


def remove_account(transition: Transition, body: RemoveAccountFromOrganisation) -> None:
    _check_account(body.account)
    if load_membership(transition.state, body.account) is None:
        raise NotFoundException(f"Account {body.account} is not in an organisation")
    put_membership(transition, body.account, None)


def put_membership(transition: Transition, account: AccountId, membership: MembershipRecord | None) -> None:
    """Sets the account's organisation, or with None removes it from the one it is in."""
    transition.concerned.add(account)
    if membership is None:
        transition.state.delete(Table.ORGANISATION_ACCOUNTS, account_row(account))
    else:
        store(transition.state, Table.ORGANISATION_ACCOUNTS, account_row(account), membership)


def check_membership(account: str, organisation_id: str, path: str) -> None:
    """Raises ValidationException for a malformed argument."""
    _check_account(account)
    if ID_PATTERN.fullmatch(organisation_id) is None:
        raise ValidationException("An organisation's id is o- and up to 32 lowercase letters and digits")
    if PATH_PATTERN.fullmatch(path) is None:
        raise ValidationException(
            "A path in an organisation is the root's id and up to five units, such as r-ab12/ou-ab12-11111111"
        )


def _check_account(account: str) -> None:
    if ACCOUNT_PATTERN.fullmatch(account) is None:
        raise ValidationException("An account has 12 digits")


HANDLERS: Final[Handlers] = {AddAccountToOrganisation: add_account, RemoveAccountFromOrganisation: remove_account}
