"""Stored custom key stores and their HSM clusters. From version 2 on.

A tenant registers an HSM cluster for their account, and creates a custom key store that uses it. The keys in a store
are ordinary KMS keys, except that their backing keys exist only in the HSMs. The id of such a backing key isn't random:
it is the HSM key's name, the 16 bytes of the key id.

A node may use a store only while its state is CONNECTED. When Disconnect has returned, every node has applied it, so
none uses the store any more (rules L5 and L10).
"""

import re
from collections.abc import Iterator
from enum import StrEnum
from typing import Annotated, Final, override
from uuid import UUID

from keycluster.cluster.schema.keys.records import KeyRecord, KeyState
from keycluster.cluster.schema.records import Record, StateReader, Table, decode_record, load
from keycluster.cluster.schema.region.clock import applied_time
from keycluster.cluster.types import AccountId, ClusterTime, KeyId, NodeId
from keycluster.cluster.versions import Since

AWS_CLOUDHSM: Final = "AWS_CLOUDHSM"
"""The origin of keys in a custom key store, and the type of such a store."""
KEY_STORES_MAX: Final = 10
"""The limit on custom key stores per account, as in AWS. It also applies to registered HSM clusters."""
HSMS_MAX: Final = 28  # Per cluster, as in CloudHSM.
REMOVED_HSMS_MAX: Final = 32  # Names of removed members that the region remembers, per cluster.
AZS_MIN: Final = 2  # The number of AZs that must hold a key before it counts as created.

CLUSTER_ID_PATTERN: Final = re.compile(r"cluster-[2-7a-zA-Z]{11,16}", re.ASCII)  # CloudHSM's format.
KEY_STORE_ID_PATTERN: Final = re.compile(r"cks-[0-9a-f]{17}", re.ASCII)


class ConnectionState(StrEnum):
    """AWS's connection states. DISCONNECTING never occurs, because a store is disconnected when Disconnect returns."""

    DISCONNECTED = "DISCONNECTED"
    CONNECTING = "CONNECTING"  # The leader is logging in (`node/kms/serving/key_stores/connector.py`).
    CONNECTED = "CONNECTED"
    FAILED = "FAILED"


class ConnectionErrorCode(StrEnum):
    """The reason why a store is FAILED. These are the codes of AWS that can occur here."""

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
    identity_key: bytes  # The public key by which KMS nodes authenticate it: SubjectPublicKeyInfo, DER.
    version: Annotated[int, Since(3)] = 1  # The version of the officer's record; 1 at registration.


class HsmClusterRecord(Record, frozen=True):
    """An HSM cluster that a tenant has registered, and the region's key pair for it."""

    cluster_id: str
    account: AccountId
    registered: ClusterTime
    trust_anchor: bytes  # The tenant's CA, which certifies members and KMS nodes. X.509, DER.
    members: tuple[HsmRecord, ...]
    public_key: bytes  # SubjectPublicKeyInfo, DER.
    private_key_sealed: bytes  # Purpose HSM_CLIENT, owner = the row's key.
    certificate: bytes = b""  # The tenant CA's certificate for `public_key`, DER. Empty until the tenant supplies it.
    removed: Annotated[tuple[NodeId, ...], Since(3)] = ()  # Keeps an HSM that lags from re-adding a removed member.
    first_anchor: Annotated[bytes, Since(4)] = b""  # The trust anchor at registration, once a rotation has replaced it.

    @property
    def tls_anchor(self) -> bytes:
        """The CA that verifies the members' chains. It may be a retired one, because their keys are pinned."""
        return self.first_anchor or self.trust_anchor

    @property
    def azs(self) -> frozenset[str]:
        return frozenset(member.az for member in self.members)

    @override
    def __repr__(self) -> str:
        return f"HsmClusterRecord({self.cluster_id}, account={self.account}, members={len(self.members)})"


class KeyStoreRecord(Record, frozen=True):
    """A custom key store.

    `password_sealed` is the last password that `kmsuser` is known to have had. While `next_password_sealed` is set, the
    HSMs may have that one instead. It is stored before any HSM receives it, so after any crash one of the two works.
    """

    store_id: str
    account: AccountId
    name: str
    cluster_id: str
    created: ClusterTime
    password_sealed: bytes  # Both passwords are sealed with purpose HSM_PASSWORD, owner = the store's id.
    next_password_sealed: bytes = b""
    state: ConnectionState = ConnectionState.DISCONNECTED
    attempt: int = 0  # Counts connection attempts. A leader's report applies only to the attempt that it names.
    error: ConnectionErrorCode | None = None  # Set if and only if the state is FAILED.
    # While CONNECTED: the reason why the leader can't use any HSM.
    outage: Annotated[ConnectionErrorCode | None, Since(3)] = None
    lock_outs: Annotated[int, Since(8)] = 0  # `RegionRecord.lock_outs` when its owner last gave a password.

    @property
    def shown_state(self) -> ConnectionState:
        """The state that DescribeCustomKeyStores reports. An outage shows as FAILED until a retry succeeds."""
        return self.state if self.shown_error is None else ConnectionState.FAILED

    @property
    def shown_error(self) -> ConnectionErrorCode | None:
        return self.outage if self.state is ConnectionState.CONNECTED else self.error

    @override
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
    """Returns the name of a KMS key's material in the HSMs. Two KMS keys never share material."""
    return UUID(key_id).bytes


def load_hsm_cluster(state: StateReader, account: AccountId, cluster_id: str) -> HsmClusterRecord | None:
    return load(state, Table.HSM_CLUSTERS, hsm_cluster_row(account, cluster_id), HsmClusterRecord)


def hsm_clusters_of(state: StateReader, account: AccountId) -> Iterator[HsmClusterRecord]:
    """The clusters that the account has registered, in the order of their ids."""
    for _, row in state.scan(Table.HSM_CLUSTERS, prefix=account.encode(), limit=KEY_STORES_MAX):
        yield decode_record(row, HsmClusterRecord)


def load_key_store(state: StateReader, store_id: str) -> KeyStoreRecord | None:
    """Returns a store, regardless of which account owns it."""
    return load(state, Table.KEY_STORES, key_store_row(store_id), KeyStoreRecord)


def load_own_key_store(state: StateReader, account: AccountId, store_id: str) -> KeyStoreRecord | None:
    """Returns a store of this account. Another account's store gives None, with the same work as a missing one."""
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
    """Returns the key state that callers see, at `now` or else as of the newest command."""
    if key.imported is not None or key.multi_region is not None:
        return key.state_at(now or applied_time(state))
    if not key.custom_key_store_id:
        return key.state
    return state_in_store(key, load_key_store(state, key.custom_key_store_id))


def state_in_store(key: KeyRecord, store: KeyStoreRecord | None) -> KeyState:
    """Returns the key state that callers see for a key in a custom key store.

    While the store isn't connected, its keys are Unavailable regardless of their stored state. The exception is
    PendingDeletion, because a deletion can be cancelled at any time.
    """
    if key.state is KeyState.PENDING_DELETION or (store is not None and store.state is ConnectionState.CONNECTED):
        return key.state
    return KeyState.UNAVAILABLE
