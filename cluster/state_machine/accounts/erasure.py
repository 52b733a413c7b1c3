"""Erases an account whose closure is due (rule A5). No command deletes more than a batch.

The leader first has each key deleted by a command of its own, so that the account's trail has each deletion. Then it
has the account's other rows deleted, and the account marked as closed.
"""

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.schema.accounts.lifecycle import CompleteAccountErasure, EraseAccountRows
from keycluster.cluster.schema.accounts.records import AccountState, SuspensionRecord, due_closure, must_outlive_closure
from keycluster.cluster.schema.iam.credentials import load_access_key
from keycluster.cluster.schema.iam.groups import GroupRecord
from keycluster.cluster.schema.iam.identities import IdentityCountsRecord, RoleRecord, UserRecord, load_identity_counts
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.records import StateReader, Table, account_row, decode_record, store
from keycluster.cluster.schema.region.rotation import change_rotation
from keycluster.cluster.state_machine.accounts.suspension import put_suspension
from keycluster.cluster.state_machine.iam.access_keys import drop_access_key
from keycluster.cluster.state_machine.iam.identities import drop_identity
from keycluster.cluster.state_machine.iam.policy_holders import delete_holder
from keycluster.cluster.state_machine.key_stores.stores import retire_stores
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire.errors import KMSInvalidStateException

BATCH: Final = 16
NOT_DUE: Final = "The account is not due for erasure"


def note_erased_key(transition: Transition, key: KeyRecord) -> None:
    """Raises KMSInvalidStateException unless the closure of the key's account may delete the key now."""
    closure = _begin(transition, key.account)
    if must_outlive_closure(transition.state, key):
        raise KMSInvalidStateException("The key is a primary that has replicas")
    regions = () if key.multi_region is None else key.multi_region.known_regions
    closure = replace(
        closure,
        related_regions=tuple(sorted({*closure.related_regions, *regions})),
        had_hsm_keys=closure.had_hsm_keys or bool(key.custom_key_store_id),
    )
    put_suspension(transition, key.account, closure)


def erase_account_rows(transition: Transition, body: EraseAccountRows) -> None:
    put_suspension(transition, body.account, _begin(transition, body.account))
    for table, erase in _ERASED.items():
        if rows := transition.state.scan(table, prefix=account_row(body.account), limit=BATCH):
            for row, stored in rows:
                erase(transition, row, stored)
                transition.state.delete(table, row)
            return


def complete_account_erasure(transition: Transition, body: CompleteAccountErasure) -> None:
    state, account = transition.state, body.account
    closure = _begin(transition, account)
    if has_keys(state, account) or has_rows(state, account):
        raise KMSInvalidStateException(NOT_DUE)
    closed = replace(closure, state=AccountState.CLOSED, erased=transition.now, erased_index=transition.index)
    put_suspension(transition, account, closed)
    sessions = load_identity_counts(state, account).sessions  # Ticks may not have deleted all expired ones yet.
    store(state, Table.IDENTITY_COUNTS, account_row(account), IdentityCountsRecord(sessions=sessions))
    retire_stores(transition, account)
    if transition.version >= features.ERASURE_EVIDENCE.since:  # Members then report a scrub up to this very entry.
        change_rotation(state, erased_at=transition.index)
    transition.concerned.add(account)


def has_keys(state: StateReader, account: AccountId) -> bool:
    return bool(state.scan(Table.ACCOUNT_KEYS, prefix=account_row(account), limit=1))


def has_rows(state: StateReader, account: AccountId) -> bool:
    """Whether `erase_account_rows` has work left."""
    return any(state.scan(table, prefix=account_row(account), limit=1) for table in _ERASED)


def _begin(transition: Transition, account: AccountId) -> SuspensionRecord:
    closure = due_closure(transition.state, transition.clock, account)
    if closure is None:
        raise KMSInvalidStateException(NOT_DUE)
    return replace(closure, state=AccountState.ERASING)


def erase_identity(transition: Transition, owner: UserRecord | RoleRecord) -> None:
    """Deletes a user or role together with its policies, group memberships and access keys."""
    for access_key_id in owner.access_keys if isinstance(owner, UserRecord) else ():
        _erase_access_key(transition, access_key_id)
    delete_holder(transition.state, owner)
    drop_identity(transition, owner)


def _erase_access_key(transition: Transition, access_key_id: str) -> None:
    if (access_key := load_access_key(transition.state, access_key_id)) is not None:
        drop_access_key(transition, access_key)


def _only_the_row(_transition: Transition, _row: bytes, _stored: bytes) -> None:
    pass


_ERASED: Final[dict[Table, Callable[[Transition, bytes, bytes], None]]] = {
    Table.ROOT_KEYS: lambda transition, row, _: _erase_access_key(transition, row[12:].decode()),
    Table.ROLE_PROFILES: _only_the_row,
    Table.INSTANCE_PROFILES: _only_the_row,
    Table.USERS: lambda transition, _, stored: erase_identity(transition, decode_record(stored, UserRecord)),
    Table.ROLES: lambda transition, _, stored: erase_identity(transition, decode_record(stored, RoleRecord)),
    Table.GROUPS: lambda transition, _, stored: delete_holder(transition.state, decode_record(stored, GroupRecord)),
    Table.MANAGED_POLICIES: _only_the_row,
    Table.POLICY_DOCUMENTS: _only_the_row,
    Table.POLICY_VERSIONS: _only_the_row,
    Table.OIDC_PROVIDERS: _only_the_row,
    Table.DELETED_PROVIDERS: _only_the_row,
    Table.TRUST_ANCHORS: _only_the_row,
    Table.CERTIFICATE_PROFILES: _only_the_row,
    Table.CRLS: _only_the_row,
    Table.CRL_FILES: _only_the_row,
    Table.ORGANISATION_ACCOUNTS: _only_the_row,
}
"""The tables whose rows begin with their account, in the order of erasure: no row goes before one that refers to it."""

HANDLERS: Final[Handlers] = {EraseAccountRows: erase_account_rows, CompleteAccountErasure: complete_account_erasure}
