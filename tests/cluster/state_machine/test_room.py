"""The disk space of deleted keys is reclaimed, with the state machine on its real store."""

from pathlib import Path

import pytest

from keycluster.cluster.raft.messages import Membership
from keycluster.cluster.schema.keys.lifecycle import CompleteKeyDeletion, ScheduleKeyDeletion
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.region.clock import Tick
from keycluster.cluster.state_machine.apply import apply_entry
from keycluster.cluster.store.authentication import StateKeys
from keycluster.cluster.store.state import StateStore
from keycluster.cluster.types import NodeId
from keycluster.simulations.disk import CrashDisk
from tests.support.key_machine import KeyMachine

FOLDER = Path("/node/state")
KEYS = StateKeys(1, b"r" * 32, b"h" * 32, b"s" * 32, b"l" * 32)
DAY_S = 86_400
COUNT = 40


def large_keys(machine: KeyMachine) -> list[KeyRecord]:
    """Creates keys with the largest possible tags and descriptions."""
    tags = tuple((f"{number:02}" + "k" * 126, "v" * 256) for number in range(50))
    return [machine.create_key(description="d" * 8192, tags=tags) for _ in range(COUNT)]


@pytest.mark.slow
def test_room_of_deleted_keys_is_used_again() -> None:
    """Eight days after an account has filled the disk, its deleted keys are gone and others take their pages."""
    disk = CrashDisk(seed=1)
    store = StateStore.create(disk, FOLDER, KEYS, membership=Membership((NodeId("node-a"),)))
    machine = KeyMachine()
    stored = 0

    def catch_up() -> int:
        """Applies the machine's new entries and returns the size of the state on disk."""
        nonlocal stored
        for entry in machine.entries[stored:]:
            store.apply([entry], apply_entry)
            store.refresh()
        stored = len(machine.entries)
        assert store.scrub()
        return disk.size(FOLDER / "state.db")

    empty = catch_up()
    keys = large_keys(machine)
    full = catch_up()
    assert full > empty + COUNT * 20_000
    for key in keys:
        machine.ok(ScheduleKeyDeletion(key.key_id, 7))
    machine.pass_time(8 * DAY_S)
    for key in keys:
        due = machine.key(key.key_id).deletion_at
        assert due is not None
        machine.ok(CompleteKeyDeletion(key.key_id, due), caller=machine.region_speaks)
    for _ in range(COUNT):
        machine.ok(Tick(), caller=machine.region_speaks)  # Old requests' outcomes are forgotten.
    catch_up()
    large_keys(machine)
    assert catch_up() <= full * 1.05
    store.close()
    disk.close()
