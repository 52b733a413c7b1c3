"""The rows for accounts' names, root keys, suspensions and sweeps. From version 7 on.

An account's own row (`AccountRecord`) changes with its usage. Its suspension has a separate row, so that a node's
cached decisions outlive those changes.
"""

from enum import StrEnum

from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, load_access_key
from keycluster.cluster.schema.iam.identities import load_identity
from keycluster.cluster.schema.iam.sessions import sources_of
from keycluster.cluster.schema.keys.records import DueKind, KeyRecord, load_key, parse_due_row
from keycluster.cluster.schema.keys.waiting_periods import wait_left_ns
from keycluster.cluster.schema.multi_region.records import is_primary, is_restoring
from keycluster.cluster.schema.records import SCAN_ROWS, Record, StateReader, Table, account_row, load
from keycluster.cluster.schema.region.clock import ClockRecord
from keycluster.cluster.schema.region.custody import Moment
from keycluster.cluster.schema.region.quotas import AccountRecord
from keycluster.cluster.types import AccountId, ClusterTime, KeyId, LogIndex, RunningTime


class AccountState(StrEnum):
    ACTIVE = "Active"
    """Never stored: the account has no `SuspensionRecord`."""
    SUSPENDED = "Suspended"
    CLOSING = "Closing"
    """The closure's waiting period is running."""
    ERASING = "Erasing"
    """Something has been deleted, so the closure can't be cancelled any more."""
    CLOSED = "Closed"


class AccountNameRecord(Record, frozen=True):
    account: AccountId


class SuspensionRecord(Record, frozen=True):
    """An account that isn't active. A closed account keeps this row for ever (rule A6)."""

    state: AccountState
    since: Moment
    closes_at: ClusterTime | None = None  # Set unless the state is SUSPENDED.
    erased: ClusterTime | None = None  # This and `erased_index` are set once the state is CLOSED.
    erased_index: LogIndex = LogIndex(0)
    related_regions: tuple[str, ...] = ()  # The regions that had related keys of the erased ones. Sorted.
    had_hsm_keys: bool = False

    @property
    def due(self) -> ClusterTime | None:
        """The date of the erasure, unless there is none or it is complete."""
        return None if self.state is AccountState.CLOSED else self.closes_at

    @property
    def is_final(self) -> bool:
        return self.state in (AccountState.ERASING, AccountState.CLOSED)


class SweepRecord(Record, frozen=True):
    """A pass over an account's keys after a change of its state (`state_machine/accounts/sweep.py`)."""

    pause_ns: int = 0  # The length of the suspension that has ended, by which deletion dates move.
    running_pause_ns: int = 0  # The same in running time.
    resumed: RunningTime = RunningTime(0)
    after: KeyId | None = None  # The last key that was swept.


def sweep_row(account: AccountId, index: LogIndex) -> bytes:
    return account_row(account) + index.to_bytes(8, "big")


def root_key_row(account: AccountId, access_key_id: str) -> bytes:
    return account_row(account) + access_key_id.encode()


def root_keys_of(state: StateReader, account: AccountId) -> list[AccessKeyRecord]:
    """Returns the access keys of the account's root, also inactive ones. Operators' keys aren't among them."""
    prefix, after, found = account_row(account), None, list[AccessKeyRecord]()
    while True:
        rows = state.scan(Table.ROOT_KEYS, prefix=prefix, after=after, limit=SCAN_ROWS)
        found += filter(None, (load_access_key(state, row[len(prefix) :].decode()) for row, _ in rows))
        if len(rows) < SCAN_ROWS:
            return found
        after = rows[-1][0]


def account_named(state: StateReader, name: str) -> AccountId | None:
    record = load(state, Table.ACCOUNT_NAMES, name.encode(), AccountNameRecord)
    return None if record is None else record.account


def is_account(state: StateReader, account: AccountId) -> bool:
    """Whether the id is in use, or ever was. A quota doesn't count: the scope `daily` can set one for any id (A2)."""
    row = account_row(account)
    record = load(state, Table.ACCOUNTS, row, AccountRecord)
    if record is not None and (record.created or record.name or record.bytes_used or is_suspended(state, account)):
        return True
    return state.get(Table.SERVICE_ACCOUNTS, row) is not None


def load_suspension(state: StateReader, account: AccountId) -> SuspensionRecord | None:
    return load(state, Table.SUSPENSIONS, account_row(account), SuspensionRecord)


def is_suspended(state: StateReader, account: str) -> bool:
    """Whether the account is in any state but ACTIVE."""
    return state.get(Table.SUSPENSIONS, account.encode()) is not None


def is_closed(state: StateReader, account: AccountId) -> bool:
    """Whether the account is closed, or will be."""
    suspension = load_suspension(state, account)
    return suspension is not None and suspension.closes_at is not None


def is_erased(state: StateReader, account: AccountId) -> bool:
    suspension = load_suspension(state, account)
    return suspension is not None and suspension.state is AccountState.CLOSED


def suspended_source(state: StateReader, access_key: AccessKeyRecord) -> AccountId | None:
    """Returns the access key's account if that is suspended, or else a suspended one that its session came from.

    Rule A3. Otherwise the account's principals would go on calling through the roles that they had assumed elsewhere.
    """
    if is_suspended(state, access_key.account):
        return access_key.account
    if not access_key.expires or not state.scan(Table.SUSPENSIONS, limit=1):
        return None
    for source in sources_of(access_key):
        owner = load_identity(state, source) or load_access_key(state, source)
        if owner is not None and is_suspended(state, owner.account):
            return owner.account
    return None


def is_being_swept(state: StateReader, account: AccountId) -> bool:
    return bool(state.scan(Table.ACCOUNT_SWEEPS, prefix=account_row(account), limit=1))


def are_deletions_paused(state: StateReader, account: AccountId) -> bool:
    """Whether the account is suspended, or its keys' deletion dates haven't all moved since it was (rule A4)."""
    return is_suspended(state, account) or is_being_swept(state, account)


def is_paused(state: StateReader, due_row: bytes) -> bool:
    """Whether a row of `Table.DUE` is for the deletion of a suspended account's key."""
    key = load_key(state, parse_due_row(due_row)[1]) if due_row[0] == DueKind.DELETION else None
    return key is not None and is_suspended(state, key.account)


def due_closure(state: StateReader, clock: ClockRecord, account: AccountId) -> SuspensionRecord | None:
    """Returns the account's suspension if its keys and identities may be deleted now (rule A5)."""
    closure = load_suspension(state, account)
    if closure is None or closure.due is None or closure.due > clock.time or is_being_swept(state, account):
        return None
    return None if wait_left_ns(state, clock, KeyId(account), closure.due) else closure


def must_outlive_closure(state: StateReader, key: KeyRecord) -> bool:
    """Whether the key is a primary that has replicas, or may have lost track of one in a restore (rule M10).

    A hold on the key's own deletion doesn't count: only its account could end that, and the closure has its approval.
    """
    shared = key.multi_region
    return shared is not None and (shared.has_replicas or (is_primary(key) and is_restoring(state, key.account)))


def keys_of(
    state: StateReader, account: AccountId, *, after: KeyId | None = None, prefix: str = "", limit: int
) -> list[KeyRecord]:
    """Returns the account's keys whose ids begin with `prefix`, in order of id."""
    start = account_row(account)
    rows = state.scan(
        Table.ACCOUNT_KEYS, prefix=start + prefix.encode(), after=start + after.encode() if after else None, limit=limit
    )
    return [key for row, _ in rows if (key := load_key(state, KeyId(row[len(start) :].decode()))) is not None]
