"""The region's id, recorded backups, and scoped access keys in `apply`."""

import msgspec
import pytest
from msgspec.structs import replace

from keycluster.cluster.crypto.recovery_key_id import recovery_key_id
from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.iam.users import CreateUser
from keycluster.cluster.schema.keys.lifecycle import DisableKey
from keycluster.cluster.schema.records import ONLY_ROW, Table, store
from keycluster.cluster.schema.region.access_keys import CreateAccessKey, CreateScopedAccessKey, DeactivateAccessKey
from keycluster.cluster.schema.region.backups import RecordBackup, SetRecoveryKey, load_last_backup
from keycluster.cluster.schema.region.clock import load_clock
from keycluster.cluster.schema.region.restore import ConfirmRestore
from keycluster.cluster.schema.region.rotation import AuthorityRecord
from keycluster.cluster.types import SECOND, ClusterTime
from keycluster.node.kms.upkeep.backup.status import backup_status
from tests.support.cluster.recovery_commands import NEW_KEY, OTHER_PUBLIC, PUBLIC, SEALED, WRAPS, restore
from tests.support.context_on_memory import ACCOUNT
from tests.support.key_machine import OPERATOR_KEY, KeyMachine, caller_of, new_access_key

SCOPED_KEY = "AKIASCOPED0000000000"
KEY_ID = recovery_key_id(PUBLIC)


def machine_in(*versions: int, certificate: bytes = b"one") -> KeyMachine:
    machine = KeyMachine()
    store(machine.state, Table.AUTHORITIES, b"peer", AuthorityRecord("peer", certificate, b""))
    for version in versions:
        machine.apply_payload(encode_version(version), EntryKind.VERSION)
    return machine


@pytest.fixture
def machine() -> KeyMachine:
    made = machine_in(3)
    made.ok(SetRecoveryKey(PUBLIC, SEALED, WRAPS, b""))
    return made


def test_a_region_gets_its_id_with_version_3() -> None:
    """Every node computes the same one. It differs for the same name and founding time, and survives a restore."""
    assert machine_in(2).region.region_id == ""
    machine = machine_in(2, 3)
    region_id = machine.region.region_id
    assert len(bytes.fromhex(region_id)) == 16
    assert machine_in(3).region.region_id == region_id
    assert machine_in(3, certificate=b"two").region.region_id != region_id
    machine.ok(SetRecoveryKey(PUBLIC, SEALED, WRAPS, b""))
    machine.ok(restore(machine), caller=machine.region_speaks)
    assert machine.region.region_id == region_id


def test_the_newest_backup_for_the_current_recovery_key_counts(machine: KeyMachine) -> None:
    now = machine.time
    assert backup_status(machine.state).last_backup is None
    machine.ok(RecordBackup(now, KEY_ID))
    machine.ok(RecordBackup(ClusterTime(now - SECOND), KEY_ID))
    assert machine.code(RecordBackup(ClusterTime(now + 60 * SECOND), KEY_ID)) == "ValidationException"
    assert backup_status(machine.state).last_backup == now / SECOND
    machine.ok(SetRecoveryKey(OTHER_PUBLIC, SEALED, WRAPS, PUBLIC))
    assert machine.code(RecordBackup(now, KEY_ID)) == "ConflictException"
    assert backup_status(machine.state).last_backup is None


def test_a_backup_has_an_index_from_version_4_on_and_never_a_future_one(machine: KeyMachine) -> None:
    assert machine.apply(RecordBackup(machine.time, KEY_ID, 1)).error_code is not None
    machine.ok(RecordBackup(machine.time, KEY_ID))
    assert len(msgspec.msgpack.decode(machine.state.get(Table.LAST_BACKUP, ONLY_ROW))) == 2
    machine.apply_payload(encode_version(4), EntryKind.VERSION)
    assert machine.code(RecordBackup(machine.time, KEY_ID, len(machine.entries) + 1)) == "ValidationException"
    machine.ok(RecordBackup(machine.time, KEY_ID, 2))
    assert load_last_backup(machine.state).index == 2


def test_a_restored_region_has_no_backup_yet(machine: KeyMachine) -> None:
    machine.ok(RecordBackup(machine.time, KEY_ID))
    machine.ok(restore(machine), caller=machine.region_speaks)
    assert backup_status(machine.state).last_backup is None


def test_a_backup_of_the_lost_region_covers_no_key_of_the_restored_one(machine: KeyMachine) -> None:
    machine.apply_payload(encode_version(4), EntryKind.VERSION)
    machine.create_key()
    restored = RecordBackup(machine.time, KEY_ID, len(machine.entries), era=0)
    machine.ok(replace(restore(machine), backup_time=restored.taken), caller=machine.region_speaks)
    machine.ok(ConfirmRestore(), caller=caller_of(access_key_id=NEW_KEY))
    assert (
        machine.code(RecordBackup(ClusterTime(restored.taken + 1), KEY_ID, restored.index + 1)) == "ConflictException"
    )
    machine.ok(restored)
    machine.ok(RecordBackup(machine.time, KEY_ID, len(machine.entries), era=load_clock(machine.state).era))


@pytest.mark.parametrize("scope", ["read", "backup"])
def test_apply_checks_the_scope_of_the_stored_key(machine: KeyMachine, scope: str) -> None:
    """This holds even if the command's caller claims to have no scope."""
    key, caller = machine.create_key(), caller_of(access_key_id=SCOPED_KEY)
    machine.ok(CreateScopedAccessKey(new_access_key(SCOPED_KEY, ACCOUNT), scope))
    for body in (
        DisableKey(key.key_id),
        CreateUser("mallory", "/", "AIDA" + "A" * 17),
        CreateAccessKey(new_access_key("AKIAANOTHER000000000", ACCOUNT)),
        SetRecoveryKey(OTHER_PUBLIC, SEALED, WRAPS, PUBLIC),
    ):
        assert machine.code(body, caller=caller) == "AccessDeniedException"
    recorded = machine.apply(RecordBackup(machine.time, KEY_ID), caller=caller)
    assert (recorded.error_code is None) == (scope == "backup")
    assert machine.code(DeactivateAccessKey(OPERATOR_KEY)) == "ConflictException"  # It is still the last full one.


def test_a_malformed_scoped_key_is_refused(machine: KeyMachine) -> None:
    new = new_access_key(SCOPED_KEY, ACCOUNT)
    for access_key, scope in ((new, ""), (new, "all"), (replace(new, operator=True), "read")):
        assert machine.code(CreateScopedAccessKey(access_key, scope)) == "ValidationException"
    assert machine_in(2).apply(CreateScopedAccessKey(new, "read")).error_code is not None
