"""Custom key stores on the key state machine, driven by the tenant's and the leader's commands.

machine = StoreMachine()
store = machine.connected_store()
key = machine.create_store_key(store)
machine.ok(DisconnectCustomKeyStore(store))
"""

from typing import Any

from msgspec.structs import replace

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.command_parts import NewBackingKey
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.key_stores.hsm_clusters import RegisterHsmCluster
from keycluster.cluster.schema.key_stores.records import (
    ConnectionErrorCode,
    HsmRecord,
    KeyStoreRecord,
    hsm_key_name,
    load_key_store,
)
from keycluster.cluster.schema.key_stores.stores import (
    ChooseKeyStorePassword,
    ConnectCustomKeyStore,
    CreateCustomKeyStore,
    EndConnecting,
)
from keycluster.cluster.schema.keys.lifecycle import CreateKey
from keycluster.cluster.schema.keys.records import KeyRecord, KeyState, load_key
from keycluster.cluster.schema.records import StateWriter
from keycluster.cluster.state_machine.keys.descriptions import key_metadata
from keycluster.cluster.types import KeyId, NodeId
from keycluster.cluster.versions import KNOWN
from tests.support.key_machine import KeyMachine

CLUSTER, OTHER_CLUSTER = "cluster-abcdefghijk", "cluster-bcdefghijkl"
ANCHOR = b"the tenant's CA"
SEALED = b"\x01\x00\x00\x00\x01" + bytes(40)
"""Has the format of a secret sealed under the first domain key."""


def hsm(az: str) -> HsmRecord:
    return HsmRecord(NodeId(f"hsm-{az}"), az, f"hsm-{az}:7001", f"key of hsm-{az}".encode())


def registration(cluster_id: str = CLUSTER, *, azs: str = "ab", **fields: Any) -> RegisterHsmCluster:
    """Returns the command for the first step of a registration, in which the region generates its key pair."""
    body = RegisterHsmCluster(
        cluster_id=cluster_id,
        trust_anchor=ANCHOR,
        members=tuple(hsm(az) for az in azs),
        public_key=f"region's key for {cluster_id}".encode(),
        private_key_sealed=SEALED,
        certificate=b"",
    )
    return replace(body, **fields)


def new_store(number: int, **fields: Any) -> CreateCustomKeyStore:
    body = CreateCustomKeyStore(f"cks-{number:017x}", f"store {number}", CLUSTER, ANCHOR, SEALED)
    return replace(body, **fields)


class StoreSpeech(KeyMachine):
    """Applies key store commands to a region in version 2."""

    def register(self, cluster_id: str = CLUSTER, *, caller: Caller | None = None, **fields: Any) -> None:
        """Performs both steps of a registration."""
        self.ok(registration(cluster_id, **fields), caller=caller)
        self.ok(registration(cluster_id, certificate=b"certificate", **fields), caller=caller)

    def store(self, store_id: str) -> KeyStoreRecord:
        store = load_key_store(self.state, store_id)
        assert store is not None
        return store

    def end_connecting(self, store_id: str, error: ConnectionErrorCode | None = None) -> None:
        """Finishes a connection attempt, as the leader does."""
        attempt = self.store(store_id).attempt
        if not self.store(store_id).next_password_sealed:
            self.ok(ChooseKeyStorePassword(store_id, attempt, SEALED), caller=self.region_speaks)
        self.ok(EndConnecting(store_id, attempt, error), caller=self.region_speaks)

    def connected_store(self) -> str:
        self.register()
        body = new_store(1)
        self.ok(body)
        self.ok(ConnectCustomKeyStore(body.custom_key_store_id))
        self.end_connecting(body.custom_key_store_id)
        return body.custom_key_store_id

    def new_store_key(self, store_id: str) -> CreateKey:
        """Returns the command that a node proposes after the HSMs have generated the key."""
        made = self.new_create_key()
        key_id = KeyId(f"{made.key_id[:14]}4{made.key_id[15:]}")
        return replace(
            made, key_id=key_id, backing=NewBackingKey(hsm_key_name(key_id), b""), custom_key_store_id=store_id
        )

    def create_store_key(self, store_id: str) -> KeyRecord:
        body = self.new_store_key(store_id)
        self.ok(body)
        return self.key(body.key_id)

    def state_shown(self, key_id: KeyId) -> KeyState | None:
        """Returns the state that DescribeKey shows, or None if the key doesn't exist."""
        key = load_key(self.state, key_id)
        return None if key is None else KeyState(key_metadata(key, self.region, self.state).key_state)


class StoreMachine(StoreSpeech):
    """Applies key store commands to a region in the newest version."""

    def __init__(self, state: StateWriter | None = None) -> None:
        super().__init__(state)
        self.apply_payload(encode_version(KNOWN.newest), EntryKind.VERSION)
