"""A stateful Hypothesis test of custom key stores against a simple model.

The model holds each store's name and connection state, and its keys' states. It predicts which commands are rejected
and how, and the output of DescribeKey. Finally, a second replica applies the same log and must have the same rows.
"""

from dataclasses import dataclass, field

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, initialize, invariant, rule

from keycluster.cluster.schema.commands import CommandBody
from keycluster.cluster.schema.key_stores.hsm_clusters import DeregisterHsmCluster
from keycluster.cluster.schema.key_stores.records import ConnectionErrorCode, ConnectionState, key_stores_of
from keycluster.cluster.schema.key_stores.stores import (
    ChooseKeyStorePassword,
    ConnectCustomKeyStore,
    DeleteCustomKeyStore,
    DisconnectCustomKeyStore,
    EndConnecting,
    UpdateCustomKeyStore,
)
from keycluster.cluster.schema.keys.lifecycle import (
    CancelKeyDeletion,
    CompleteKeyDeletion,
    DisableKey,
    EnableKey,
    ScheduleKeyDeletion,
)
from keycluster.cluster.schema.keys.records import KeyState
from keycluster.cluster.schema.keys.rotation import EnableKeyRotation
from keycluster.cluster.schema.limits import DAY
from keycluster.cluster.schema.records import Table
from keycluster.cluster.state_machine.apply import apply_entry
from keycluster.cluster.types import ClusterTime, KeyId
from tests.support.context_on_memory import ACCOUNT, MemoryState
from tests.support.store_machine import CLUSTER, OTHER_CLUSTER, SEALED, StoreMachine, new_store

DISCONNECTED, CONNECTING = ConnectionState.DISCONNECTED, ConnectionState.CONNECTING
CONNECTED, FAILED = ConnectionState.CONNECTED, ConnectionState.FAILED
ENABLED, DISABLED, PENDING = KeyState.ENABLED, KeyState.DISABLED, KeyState.PENDING_DELETION
NAMES = st.sampled_from(["one", "two", "three"])
ERRORS = st.sampled_from(list(ConnectionErrorCode))
WRONG_STATE, UNKNOWN = "CustomKeyStoreInvalidStateException", "CustomKeyStoreNotFoundException"


@dataclass
class ModelStore:
    name: str
    cluster_id: str
    state: ConnectionState = DISCONNECTED
    error: ConnectionErrorCode | None = None
    attempt: int = 0
    password_chosen: bool = False
    keys: dict[KeyId, KeyState] = field(default_factory=dict)


class KeyStoreLifecycle(RuleBasedStateMachine):
    stores = Bundle("stores")
    keys = Bundle("keys")

    def __init__(self) -> None:
        super().__init__()
        self.machine = StoreMachine()
        self.machine.register(CLUSTER)
        self.machine.register(OTHER_CLUSTER)
        self.model: dict[str, ModelStore] = {}
        self.deleted_in_hsms = 0
        self.numbers = 0

    def send(self, body: CommandBody, refused: str | None = None) -> bool:
        """Applies a caller's command, which must end as the model says. Returns whether it was carried out."""
        outcome = self.machine.apply(body)
        assert outcome.error_code == refused, (body, outcome)
        return refused is None

    def say(self, body: CommandBody, refused: str | None = None) -> bool:
        """Like `send`, for a leader's command."""
        outcome = self.machine.apply(body, caller=self.machine.region_speaks)
        assert outcome.error_code == refused, (body, outcome)
        return refused is None

    def refusal(self, store_id: str, *allowed: ConnectionState) -> str | None:
        if store_id not in self.model:
            return UNKNOWN
        return None if self.model[store_id].state in allowed else WRONG_STATE

    # Stores

    @initialize(target=keys)
    def begin_with_a_key(self) -> tuple[str, KeyId]:
        """It takes four steps in the right order to get one."""
        self.create("first", CLUSTER)
        [store_id] = self.model
        self.bring_up(store_id)
        return self.create_key(store_id)

    @rule(store_id=stores)
    def bring_up(self, store_id: str) -> None:
        """Connects the store, with the leader completing its part immediately."""
        self.connect(store_id)
        self.choose_password(store_id, 0)
        self.end_connecting(store_id, 0, None)

    @rule(target=stores)
    def first(self) -> str:
        return new_store(1).custom_key_store_id

    @rule(target=stores, name=NAMES, cluster_id=st.sampled_from([CLUSTER, OTHER_CLUSTER]))
    def create(self, name: str, cluster_id: str) -> str:
        self.numbers += 1
        body = new_store(self.numbers, name=name, cluster_id=cluster_id)
        refused = None
        if any(store.name == name for store in self.model.values()):
            refused = "CustomKeyStoreNameInUseException"
        elif any(store.cluster_id == cluster_id for store in self.model.values()):
            refused = "CloudHsmClusterInUseException"
        if self.send(body, refused):
            self.model[body.custom_key_store_id] = ModelStore(name, cluster_id)
        return body.custom_key_store_id

    @rule(store_id=stores, name=NAMES)
    def rename(self, store_id: str, name: str) -> None:
        refused = self.refusal(store_id, DISCONNECTED, CONNECTED)
        others = [store.name for other, store in self.model.items() if other != store_id]
        if refused is None and name in others:
            refused = "CustomKeyStoreNameInUseException"
        if self.send(UpdateCustomKeyStore(store_id, name, None, None), refused):
            self.model[store_id].name = name

    @rule(store_id=stores)
    def tell_password(self, store_id: str) -> None:
        if self.send(UpdateCustomKeyStore(store_id, None, None, SEALED), self.refusal(store_id, DISCONNECTED)):
            self.model[store_id].password_chosen = False

    @rule(store_id=stores)
    def connect(self, store_id: str) -> None:
        refused = self.refusal(store_id, DISCONNECTED, CONNECTING, CONNECTED)
        if self.send(ConnectCustomKeyStore(store_id), refused) and self.model[store_id].state is DISCONNECTED:
            self.model[store_id].state = CONNECTING
            self.model[store_id].attempt += 1

    @rule(store_id=stores)
    def disconnect(self, store_id: str) -> None:
        if self.send(DisconnectCustomKeyStore(store_id), self.refusal(store_id, CONNECTED, CONNECTING, FAILED)):
            self.model[store_id].state, self.model[store_id].error = DISCONNECTED, None

    @rule(store_id=stores)
    def delete(self, store_id: str) -> None:
        refused = self.refusal(store_id, DISCONNECTED)
        if refused is None and self.model[store_id].keys:
            refused = "CustomKeyStoreHasCMKsException"
        if self.send(DeleteCustomKeyStore(store_id), refused):
            del self.model[store_id]

    @rule(cluster_id=st.sampled_from([CLUSTER, OTHER_CLUSTER]))
    def forget_cluster_and_register_again(self, cluster_id: str) -> None:
        is_used = any(store.cluster_id == cluster_id for store in self.model.values())
        if self.send(DeregisterHsmCluster(cluster_id), "CloudHsmClusterInUseException" if is_used else None):
            self.machine.register(cluster_id)

    # Leaders, also late ones

    @rule(store_id=stores, late=st.integers(0, 1))
    def choose_password(self, store_id: str, late: int) -> None:
        store = self.model.get(store_id)
        attempt = (store.attempt if store else 1) - late
        is_due = store is not None and store.state is CONNECTING and not late and not store.password_chosen
        body = ChooseKeyStorePassword(store_id, attempt, SEALED)
        if self.say(body, None if is_due else "KMSInvalidStateException") and store is not None:
            store.password_chosen = True

    @rule(store_id=stores, late=st.integers(0, 1), error=st.none() | ERRORS)
    def end_connecting(self, store_id: str, late: int, error: ConnectionErrorCode | None) -> None:
        store = self.model.get(store_id)
        is_due = store is not None and store.state is CONNECTING and not late
        is_due = is_due and store is not None and (error is not None or store.password_chosen)
        body = EndConnecting(store_id, (store.attempt if store else 1) - late, error)
        if self.say(body, None if is_due else "KMSInvalidStateException") and store is not None:
            store.state, store.error = (CONNECTED, None) if error is None else (FAILED, error)
            store.password_chosen = store.password_chosen and error is not None

    # Keys

    @rule(target=keys, store_id=stores)
    def create_key(self, store_id: str) -> tuple[str, KeyId]:
        body = self.machine.new_store_key(store_id)
        if self.send(body, self.refusal(store_id, CONNECTED)):
            self.model[store_id].keys[body.key_id] = ENABLED
            self.send(body)  # A retry whose outcome is forgotten creates no second key.
        return store_id, body.key_id

    @rule(key=keys, kind=st.sampled_from([EnableKey, DisableKey]))
    def enable_or_disable(self, key: tuple[str, KeyId], kind: type[EnableKey] | type[DisableKey]) -> None:
        """Allowed while the key is unavailable. It shows once the store is connected again."""
        store_id, key_id = key
        if self.send(kind(key_id), self.key_refusal(key, ENABLED, DISABLED)):
            self.model[store_id].keys[key_id] = ENABLED if kind is EnableKey else DISABLED

    @rule(key=keys)
    def schedule_deletion(self, key: tuple[str, KeyId]) -> None:
        if self.send(ScheduleKeyDeletion(key[1], 7), self.key_refusal(key, ENABLED, DISABLED)):
            self.model[key[0]].keys[key[1]] = PENDING

    @rule(key=keys)
    def cancel_deletion(self, key: tuple[str, KeyId]) -> None:
        if self.send(CancelKeyDeletion(key[1]), self.key_refusal(key, PENDING)):
            self.model[key[0]].keys[key[1]] = DISABLED

    @rule(key=keys)
    def rotate(self, key: tuple[str, KeyId]) -> None:
        refused = self.key_refusal(key, ENABLED) == "NotFoundException"
        self.send(EnableKeyRotation(key[1], 90), "NotFoundException" if refused else "UnsupportedOperationException")

    @rule()
    def let_deletions_fall_due(self) -> None:
        self.machine.time = ClusterTime(self.machine.time + 7 * DAY)
        self.machine.running_ns += 7 * DAY
        for store in self.model.values():
            for key_id in [key_id for key_id, state in store.keys.items() if state is PENDING]:
                deletion_at = self.machine.key(key_id).deletion_at
                assert deletion_at is not None
                self.say(CompleteKeyDeletion(key_id, deletion_at))
                del store.keys[key_id]
                self.deleted_in_hsms += 1

    def key_refusal(self, key: tuple[str, KeyId], *allowed: KeyState) -> str | None:
        store = self.model.get(key[0])
        if store is None or key[1] not in store.keys:
            return "NotFoundException"
        return None if store.keys[key[1]] in allowed else "KMSInvalidStateException"

    # Invariants

    @invariant()
    def stores_are_as_the_model_says(self) -> None:
        found = {
            store.store_id: (store.name, store.cluster_id, store.state, store.error, bool(store.next_password_sealed))
            for store in key_stores_of(self.machine.state, ACCOUNT)
        }
        assert found == {
            store_id: (store.name, store.cluster_id, store.state, store.error, store.password_chosen)
            for store_id, store in self.model.items()
        }

    @invariant()
    def keys_are_unavailable_while_their_store_is_not_connected(self) -> None:
        for store in self.model.values():
            for key_id, own in store.keys.items():
                expected = own if store.state is CONNECTED or own is PENDING else KeyState.UNAVAILABLE
                assert self.machine.state_shown(key_id) is expected
                assert self.machine.key(key_id).state is own

    @invariant()
    def hsms_are_told_of_every_deleted_key(self) -> None:
        assert self.machine.state.count(Table.HSM_DELETIONS) == self.deleted_in_hsms

    def teardown(self) -> None:
        """No row depends on anything but the log."""
        replica = MemoryState()
        for entry in self.machine.entries:
            apply_entry(replica, entry)
        assert {table: rows for table, rows in replica.tables.items() if rows} == self.machine.rows()


KeyStoreLifecycle.TestCase.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)
TestKeyStoreLifecycle = pytest.mark.slow(KeyStoreLifecycle.TestCase)
