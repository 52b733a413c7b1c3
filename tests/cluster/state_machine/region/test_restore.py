"""The recovery key, and the initial state of a restored region."""

import pytest
from msgspec.structs import replace

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.key_stores.records import ConnectionState, KeyStoreRecord, key_store_row, load_key_store
from keycluster.cluster.schema.keys.lifecycle import DisableKey
from keycluster.cluster.schema.records import Table, store
from keycluster.cluster.schema.region.access_keys import CreateAccessKey
from keycluster.cluster.schema.region.backups import SetRecoveryKey, load_recovery_key
from keycluster.cluster.schema.region.clock import ConfirmTime, load_clock
from keycluster.cluster.schema.region.members import IssueJoinToken, MemberRole, load_members
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.schema.region.restore import ConfirmRestore
from keycluster.cluster.state_machine.region.clock import HOLD_NS, destruction_held
from keycluster.cluster.types import SECOND, ClusterTime
from tests.support.cluster.recovery_commands import NEW_KEY, OTHER_PUBLIC, PUBLIC, SEALED, WRAPS, restore
from tests.support.context_on_memory import ACCOUNT
from tests.support.key_machine import KeyMachine, bytes_of, caller_of, new_access_key


@pytest.fixture
def machine() -> KeyMachine:
    made = KeyMachine()
    made.apply_payload(encode_version(2), EntryKind.VERSION)
    return made


def test_a_recovery_key_replaces_only_the_one_that_was_seen(machine: KeyMachine) -> None:
    """Two operators who each make one don't end with shares that open nothing."""
    machine.ok(SetRecoveryKey(PUBLIC, SEALED, WRAPS, b""))
    refused = machine.apply(SetRecoveryKey(OTHER_PUBLIC, SEALED, WRAPS, b""))
    assert refused.error_code == "ConflictException"
    machine.ok(SetRecoveryKey(OTHER_PUBLIC, SEALED, WRAPS, PUBLIC))
    found = load_recovery_key(machine.state)
    assert found is not None
    assert found.public_key == OTHER_PUBLIC


@pytest.mark.parametrize(
    ("wraps", "code"),
    [
        ((), "KMSInternalException"),
        (((1, bytes(1168)), (2, bytes(1168))), "KMSInternalException"),
        (((1, b"short"),), "ValidationException"),
    ],
)
def test_a_recovery_key_comes_with_all_domain_keys(
    machine: KeyMachine, wraps: tuple[tuple[int, bytes], ...], code: str
) -> None:
    """Otherwise it would decrypt only part of a disk's data."""
    assert machine.code(SetRecoveryKey(PUBLIC, SEALED, wraps, b"")) == code


def test_only_operators_set_a_recovery_key(machine: KeyMachine) -> None:
    assert machine.apply(SetRecoveryKey(PUBLIC, SEALED, WRAPS, b""), caller=machine.other).error_code is not None
    assert machine.apply(SetRecoveryKey(b"short", SEALED, WRAPS, b"")).error_code == "ValidationException"


def test_a_restored_region_has_keys_and_none_of_the_old_nodes(machine: KeyMachine) -> None:
    """Nothing of members, join tokens and remembered requests. Its node may have an old one's id."""
    key = machine.create_key()
    machine.ok(IssueJoinToken(bytes_of("token", count=16), b"sealed", MemberRole.VOTER, "az-2"))
    machine.ok(restore(machine), caller=machine.region_speaks)
    assert [member.node for member in load_members(machine.state)] == ["node-a"]
    for table in (Table.JOIN_TOKENS, Table.REQUESTS, Table.REQUEST_ORDER, Table.PRINCIPALS):
        assert not machine.state.scan(table, limit=1), table
    assert machine.key(key.key_id) == key


def test_older_access_keys_wait_for_an_operator(machine: KeyMachine) -> None:
    """This includes operators' keys. Keys that the new operator creates work immediately."""
    key = machine.create_key()
    machine.ok(restore(machine), caller=machine.region_speaks)
    operator = caller_of(access_key_id=NEW_KEY)
    assert machine.apply(DisableKey(key.key_id)).error_code == "UnrecognizedClientException"
    machine.ok(CreateAccessKey(new_access_key("AKIAMADEAFTERWARDS00", ACCOUNT)), caller=operator)
    machine.ok(DisableKey(key.key_id), caller=caller_of(access_key_id="AKIAMADEAFTERWARDS00"))
    machine.ok(ConfirmRestore(), caller=operator)
    machine.ok(DisableKey(key.key_id))


def test_nothing_is_destroyed_before_the_restore_is_confirmed(machine: KeyMachine) -> None:
    """A deletion may have been cancelled since the backup. After confirmation, it is held for another day."""

    def held() -> bool:
        clock = load_clock(machine.state)
        assert clock is not None
        return destruction_held(clock)

    machine.ok(restore(machine), caller=machine.region_speaks)
    operator = caller_of(access_key_id=NEW_KEY)
    machine.running_ns += 100 * HOLD_NS
    machine.time = ClusterTime(machine.time + 200 * HOLD_NS)  # A leap must not shorten it.
    assert machine.apply(ConfirmTime(), caller=operator).error_code == "ConflictException"
    assert held()
    machine.ok(ConfirmRestore(), caller=operator)
    assert held()
    machine.running_ns += HOLD_NS + SECOND
    machine.time = ClusterTime(machine.time + HOLD_NS + SECOND)
    machine.ok(ConfirmRestore(), caller=operator)
    assert not held()


def test_custom_key_stores_come_back_disconnected(machine: KeyMachine) -> None:
    record = KeyStoreRecord(
        "cks-00000000000000000",
        ACCOUNT,
        "mine",
        "cluster-abcdefghijk",
        ClusterTime(1),
        b"",
        state=ConnectionState.CONNECTED,
    )
    store(machine.state, Table.KEY_STORES, key_store_row(record.store_id), record)
    machine.ok(restore(machine), caller=machine.region_speaks)
    assert load_key_store(machine.state, record.store_id) == replace(record, state=ConnectionState.DISCONNECTED)


def test_a_running_region_is_never_restored(machine: KeyMachine) -> None:
    """The command counts at one place of the log only, and from nobody but the region."""
    early = restore(machine)
    assert machine.apply(early).error_code == "AccessDeniedException"
    assert machine.apply(early, caller=machine.region_speaks).error_code == "ValidationException"
    region = load_region(machine.state)
    assert region is not None
    assert region.held_before == 0
