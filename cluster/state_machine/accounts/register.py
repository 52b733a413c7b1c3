"""Keeps the register of accounts: a row for each, and an index of their root keys."""

from msgspec.structs import replace

from keycluster.cluster.schema.accounts.records import is_account, is_closed, root_key_row
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord
from keycluster.cluster.schema.records import (
    EMPTY_ROW,
    StateReader,
    StateWriter,
    Table,
    account_row,
    store,
)
from keycluster.cluster.schema.region.access_keys import permanent_keys
from keycluster.cluster.schema.region.quotas import load_account
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire.errors import ConflictException, NotFoundException


def register_access_key(state: StateWriter, access_key: AccessKeyRecord, *, creator: str = "") -> None:
    """Registers the account of a root's or an operator's access key. `creator` is `Transition.creator_id`."""
    account = access_key.account
    record = load_account(state, account)
    if not is_account(state, account):
        record = replace(record, creator=creator, person=access_key.person, opening=access_key.access_key_id.encode())
    created = min(record.created or access_key.created, access_key.created)
    store(state, Table.ACCOUNTS, account_row(account), replace(record, created=created))
    if not access_key.operator and not access_key.scope:  # Rule A3: an erasure leaves operators' keys.
        state.put(Table.ROOT_KEYS, root_key_row(account, access_key.access_key_id), EMPTY_ROW)


def register_older_accounts(state: StateWriter) -> None:
    """Registers the accounts from before version 7."""
    for access_key in permanent_keys(state):
        if not access_key.identity:
            register_access_key(state, access_key)


def check_known(state: StateReader, account: AccountId) -> None:
    if not is_account(state, account):
        raise NotFoundException(f"There is no account {account}")


def check_not_closed(state: StateReader, account: AccountId) -> None:
    """Rule A6. Otherwise a key or credential would appear in an account that is said to be erased."""
    if is_closed(state, account):
        raise ConflictException(f"Account {account} is closed, or is being closed")
