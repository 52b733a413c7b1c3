"""The journal keeps the data for each write's audit record until that record has been written."""

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.audit.journal import ChangeRecord, ForgetChanges
from keycluster.cluster.schema.commands import decode_command
from keycluster.cluster.schema.keys.lifecycle import CompleteKeyDeletion, DisableKey, EnableKey, ScheduleKeyDeletion
from keycluster.cluster.schema.records import Table, decode_record
from keycluster.cluster.schema.region.access_keys import CreateAccessKey
from keycluster.cluster.schema.region.clock import Tick
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.state_machine.audit.journal import FORGOTTEN_MAX, event_of
from keycluster.cluster.types import MILLISECOND
from keycluster.cluster.versions import KNOWN
from tests.support.key_machine import KeyMachine, new_access_key

ID = b"i" * 16


def upgraded() -> KeyMachine:
    machine = KeyMachine()
    machine.apply_payload(encode_version(KNOWN.newest), EntryKind.VERSION)
    return machine


def changes(machine: KeyMachine) -> dict[bytes, ChangeRecord]:
    return {event: decode_record(row, ChangeRecord) for event, row in machine.rows().get(Table.CHANGES, {}).items()}


def test_change_is_kept_until_it_is_forgotten() -> None:
    """The entry keeps one event id across retries, and names the caller, the operation and the key."""
    machine = upgraded()
    key = machine.create_key()
    before = changes(machine).keys()
    first, repeat = (machine.apply(DisableKey(key.key_id), request_id=ID, params_hash=bytes(32)) for _ in range(2))
    assert first.receipt == repeat.receipt
    event = first.receipt.event
    assert changes(machine).keys() - before == {event}
    change = changes(machine)[event]
    command = decode_command(change.command)
    assert (command.body, command.caller) == (DisableKey(key.key_id), machine.caller)
    assert change.key.endswith(key.key_id)
    machine.ok(ForgetChanges((event, bytes(16))), caller=machine.region_speaks)
    assert changes(machine).keys() == before


def test_copies_begin_with_their_region_version() -> None:
    machine, tenant = KeyMachine(), "444455556666"
    machine.apply_payload(encode_version(4), EntryKind.VERSION)
    machine.pass_time(60)
    assert machine.apply(CreateAccessKey(new_access_key("AKIA" + "A" * 16, tenant))).receipt.trails == ()
    machine.apply_payload(encode_version(KNOWN.newest), EntryKind.VERSION)
    assert load_region(machine.state).copies_since == machine.time
    assert machine.apply(CreateAccessKey(new_access_key("AKIA" + "B" * 16, tenant))).receipt.trails == ("", tenant)
    assert load_region(upgraded().state).copies_since == 0


def test_journal_rows_are_adjacent_in_time_order() -> None:
    """Rows at random positions would each cost a database page."""
    machine = upgraded()
    key = machine.create_key()
    for number in range(3):
        receipt = machine.apply(DisableKey(key.key_id), request_id=bytes([number + 1]) * 16).receipt
        assert int.from_bytes(receipt.event[:3], "big") == receipt.time // MILLISECOND % 2**24


def test_request_id_that_is_used_again_gives_another_event() -> None:
    """Readers keep one record of each event id, so the second write would be hidden."""
    machine = upgraded()
    key = machine.create_key()
    events = set()
    for _ in range(2):
        events.add(machine.apply(DisableKey(key.key_id), request_id=ID, params_hash=bytes(32)).receipt.event)
        machine.pass_time(601)
    assert len(events) == 2
    assert events <= changes(machine).keys()


def test_version_2_has_no_receipts() -> None:
    """Release 0.2.0 stores other outcomes and rows."""
    machine = KeyMachine()
    machine.apply_payload(encode_version(2), EntryKind.VERSION)
    key = machine.create_key()
    assert machine.apply(DisableKey(key.key_id), request_id=ID, params_hash=bytes(32)).receipt is None
    change = changes(machine)[event_of(machine.caller.principal, ID)]
    assert (change.resources, change.response) == ((), b"")


def test_only_what_was_changed_is_kept() -> None:
    """Rejected commands and internal commands that no caller sees aren't journalled."""
    machine = upgraded()
    key = machine.create_key()
    machine.ok(ScheduleKeyDeletion(key.key_id, 7))
    before = changes(machine).keys()
    assert machine.code(EnableKey(key.key_id)) == "KMSInvalidStateException"
    machine.ok(Tick(), caller=machine.region_speaks)
    assert changes(machine).keys() == before


def test_destroyed_key_is_named() -> None:
    """Its own row is gone by then."""
    machine = upgraded()
    key = machine.create_key()
    machine.ok(ScheduleKeyDeletion(key.key_id, 7))
    before = changes(machine).keys()
    machine.pass_time(7 * 24 * 3600)
    machine.ok(CompleteKeyDeletion(key.key_id, machine.time), caller=machine.region_speaks)
    [event] = changes(machine).keys() - before
    assert changes(machine)[event].key.endswith(f":key/{key.key_id}")


def test_older_regions_keep_none() -> None:
    """Members of the older release would have other rows."""
    machine = KeyMachine()
    machine.create_key()
    assert changes(machine) == {}


def test_callers_forget_nothing() -> None:
    machine = upgraded()
    assert machine.code(ForgetChanges((bytes(16),))) == "AccessDeniedException"
    for events in ((bytes(15),), (bytes(16),) * (FORGOTTEN_MAX + 1)):
        assert machine.code(ForgetChanges(events), caller=machine.region_speaks) == "ValidationException"
