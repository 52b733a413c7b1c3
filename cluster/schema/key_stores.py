"""Custom key stores and their HSM clusters, as the region knows them. From version 2 on.

A tenant registers an HSM cluster for their account, and makes a custom key store that uses it. The keys in a store are
KMS keys like all others, whose backing keys are in the HSMs alone. Each has the HSM key's name in the place of a random
id: the 16 bytes of its key id.

A node may use a store exactly as long as its state is CONNECTED. So when Disconnect has returned, no node uses it: by
then all of them have applied that (rules L5 and L10).
"""

import re
from collections.abc import Iterator
from enum import StrEnum
from typing import Annotated, Final
from uuid import UUID

from keycluster.cluster.schema.records import (
    KeyRecord,
    KeyState,
    Record,
    StateReader,
    Table,
    applied_time,
    decode_record,
    load,
)
from keycluster.cluster.types import AccountId, ClusterTime, KeyId, NodeId
from keycluster.cluster.versions import Since

SINCE: Final = 2
AWS_CLOUDHSM: Final = "AWS_CLOUDHSM"
"""The origin of keys in a custom key store, and the type of such a store."""
KEY_STORES_MAX: Final = 10
"""Of an account, as in AWS. So many HSM clusters it may register, too."""
HSMS_MAX: Final = 28  # Of a cluster, as in CloudHSM.
REMOVED_HSMS_MAX: Final = 32  # Names of removed members that the region remembers, per cluster.
AZS_MIN: Final = 2  # In which a key must be before it counts.

CLUSTER_ID_PATTERN: Final = re.compile(r"cluster-[2-7a-zA-Z]{11,16}", re.ASCII)  # CloudHSM's.
KEY_STORE_ID_PATTERN: Final = re.compile(r"cks-[0-9a-f]{17}", re.ASCII)


class ConnectionState(StrEnum):
    """AWS's names. Its DISCONNECTING doesn't occur: a store is disconnected when Disconnect returns."""

    DISCONNECTED = "DISCONNECTED"
    CONNECTING = "CONNECTING"  # The leader logs in (`node/key_stores/connector.py`).
    CONNECTED = "CONNECTED"
    FAILED = "FAILED"


class ConnectionErrorCode(StrEnum):
    """Why a store is FAILED: those of AWS's codes that have a cause here."""

    INVALID_CREDENTIALS = "INVALID_CREDENTIALS"
    USER_NOT_FOUND = "USER_NOT_FOUND"
    USER_LOCKED_OUT = "USER_LOCKED_OUT"
    USER_LOGGED_IN = "USER_LOGGED_IN"
    CLUSTER_NOT_FOUND = "CLUSTER_NOT_FOUND"
    INSUFFICIENT_CLOUDHSM_HSMS = "INSUFFICIENT_CLOUDHSM_HSMS"
    NETWORK_ERRORS = "NETWORK_ERRORS"
    INTERNAL_ERROR = "INTERNAL_ERROR"


class HsmRecord(Record, frozen=True):
    """A member of an HSM cluster."""

    node: NodeId
    az: str
    address: str  # host:port
    identity_key: bytes  # By which KMS nodes know it: SubjectPublicKeyInfo, DER.
    version: Annotated[int, Since(3)] = 1  # Of the officer's record. A registered member counts as the first.


class HsmClusterRecord(Record, frozen=True):
    """An HSM cluster that a tenant has registered, and the region's key pair for it."""

    cluster_id: str
    account: AccountId
    registered: ClusterTime
    trust_anchor: bytes  # The tenant's CA, which certifies members and KMS nodes. X.509, DER.
    members: tuple[HsmRecord, ...]
    public_key: bytes  # SubjectPublicKeyInfo, DER.
    private_key_sealed: bytes  # Purpose HSM_CLIENT, owner = the row's key.
    certificate: bytes = b""  # Of `public_key`, by the tenant's CA. DER. Empty until the tenant gives it.
    removed: Annotated[tuple[NodeId, ...], Since(3)] = ()  # So that an HSM that lags can't bring one back.

    @property
    def azs(self) -> frozenset[str]:
        return frozenset(member.az for member in self.members)

    def __repr__(self) -> str:
        return f"HsmClusterRecord({self.cluster_id}, account={self.account}, members={len(self.members)})"


class KeyStoreRecord(Record, frozen=True):
    """A custom key store.

    `password_sealed` is what `kmsuser` had when the region last knew for sure. While `next_password_sealed` is set, it
    may be that one instead: it is here before any HSM hears of it, so whatever crashes, one of the two opens.
    """

    store_id: str
    account: AccountId
    name: str
    cluster_id: str
    created: ClusterTime
    password_sealed: bytes  # Purpose HSM_PASSWORD, owner = the store's id. So is the next.
    next_password_sealed: bytes = b""
    state: ConnectionState = ConnectionState.DISCONNECTED
    attempt: int = 0  # Counts Connects. What a leader found out counts for the attempt that it made alone.
    error: ConnectionErrorCode | None = None  # Set exactly in FAILED.
    outage: Annotated[ConnectionErrorCode | None, Since(3)] = None  # In CONNECTED: why the leader can use no HSM.

    @property
    def shown_state(self) -> ConnectionState:
        """The state that DescribeCustomKeyStores reports. During an outage nodes keep trying, so it ends by itself."""
        return self.state if self.shown_error is None else ConnectionState.FAILED

    @property
    def shown_error(self) -> ConnectionErrorCode | None:
        return self.outage if self.state is ConnectionState.CONNECTED else self.error

    def __repr__(self) -> str:
        return f"KeyStoreRecord({self.store_id}, {self.state}, attempt={self.attempt})"


def hsm_cluster_row(account: AccountId, cluster_id: str) -> bytes:
    return account.encode() + cluster_id.encode()


def key_store_row(store_id: str) -> bytes:
    return store_id.encode()


def account_key_store_row(account: AccountId, store_id: str) -> bytes:
    return account.encode() + store_id.encode()


def store_key_row(store_id: str, key_id: KeyId) -> bytes:
    return store_id.encode() + key_id.encode()


def hsm_deletion_row(store_id: str, name: bytes) -> bytes:
    return store_id.encode() + name


def parse_hsm_deletion_row(row: bytes) -> tuple[str, bytes]:
    """The store's id and the HSM key's name."""
    return row[:-16].decode(), row[-16:]


def hsm_key_name(key_id: KeyId) -> bytes:
    """The name of a KMS key's material in the HSMs: two KMS keys never share any."""
    return UUID(key_id).bytes


def load_hsm_cluster(state: StateReader, account: AccountId, cluster_id: str) -> HsmClusterRecord | None:
    return load(state, Table.HSM_CLUSTERS, hsm_cluster_row(account, cluster_id), HsmClusterRecord)


def hsm_clusters_of(state: StateReader, account: AccountId) -> Iterator[HsmClusterRecord]:
    """The clusters that the account has registered, in the order of their ids."""
    for _, row in state.scan(Table.HSM_CLUSTERS, prefix=account.encode(), limit=KEY_STORES_MAX):
        yield decode_record(row, HsmClusterRecord)


def load_key_store(state: StateReader, store_id: str) -> KeyStoreRecord | None:
    """The store of any account."""
    return load(state, Table.KEY_STORES, key_store_row(store_id), KeyStoreRecord)


def load_own_key_store(state: StateReader, account: AccountId, store_id: str) -> KeyStoreRecord | None:
    """The account's store. Another account's is as unknown as one that doesn't exist, and takes the same work."""
    if state.get(Table.ACCOUNT_KEY_STORES, account_key_store_row(account, store_id)) is None:
        return None
    return load_key_store(state, store_id)


def key_stores_of(state: StateReader, account: AccountId) -> Iterator[KeyStoreRecord]:
    """The account's stores, in the order of their ids."""
    prefix = account.encode()
    for row, _ in state.scan(Table.ACCOUNT_KEY_STORES, prefix=prefix, limit=KEY_STORES_MAX):
        store = load_key_store(state, row[len(prefix) :].decode())
        if store is not None:
            yield store


def state_of(state: StateReader, key: KeyRecord, now: ClusterTime | None = None) -> KeyState:
    """The key's state as callers see it: at `now`, or as of the newest command."""
    if key.imported is not None:
        return key.state_at(now or applied_time(state))
    if not key.custom_key_store_id:
        return key.state
    return state_in_store(key, load_key_store(state, key.custom_key_store_id))


def state_in_store(key: KeyRecord, store: KeyStoreRecord | None) -> KeyState:
    """The same for a key in a custom key store.

    While the store isn't connected its keys are unavailable, whatever their own state. Only one pending deletion stays
    so, because that can be cancelled at any time.
    """
    if key.state is KeyState.PENDING_DELETION or (store is not None and store.state is ConnectionState.CONNECTED):
        return key.state
    return KeyState.UNAVAILABLE
