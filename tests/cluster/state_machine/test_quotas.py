"""Account quotas: counting, enforcement, and migration of a region that predates them."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.keys.aliases import CreateAlias, DeleteAlias
from keycluster.cluster.schema.keys.lifecycle import CompleteKeyDeletion, ScheduleKeyDeletion, UpdateKeyDescription
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.keys.rotation import EnableKeyRotation, RotateKeyAutomatically
from keycluster.cluster.schema.keys.tags import TagResource
from keycluster.cluster.schema.records import Table, decode_record
from keycluster.cluster.schema.region.quotas import AccountRecord, CountKeys, SetAccountQuota, load_account
from keycluster.cluster.state_machine.quotas import ALL_COUNTED, BLOCK_BYTES, COUNTED_AT_ONCE, in_blocks
from keycluster.cluster.state_machine.row_charges import is_surveyed
from keycluster.cluster.versions import FIRST, KNOWN
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.key_machine import KeyMachine

LARGE = "x" * 8_192


def count_all(machine: KeyMachine) -> int:
    """Makes the region count its existing resources. Returns the number of steps."""
    for steps in range(100):
        if machine.region.counted == ALL_COUNTED and is_surveyed(machine.state):
            return steps
        machine.ok(CountKeys(), caller=machine.region_speaks)
    raise AssertionError("counting has no end")


def upgraded(machine: KeyMachine | None = None) -> KeyMachine:
    machine = machine or KeyMachine()
    machine.apply_payload(encode_version(KNOWN.newest), EntryKind.VERSION)
    return machine


def recounted(machine: KeyMachine) -> dict[str, tuple[int, int]]:
    """Keys and bytes of each account, summed up from the keys themselves."""
    found: dict[str, tuple[int, int]] = {}
    for row in machine.rows().get(Table.KEYS, {}).values():
        account = decode_record(row, KeyRecord).account
        keys, size = found.get(account, (0, 0))
        found[account] = keys + 1, size + in_blocks(row) + BLOCK_BYTES * len(decode_record(row, KeyRecord).aliases)
    return found


def counted(machine: KeyMachine) -> dict[str, tuple[int, int]]:
    rows = machine.rows().get(Table.ACCOUNTS, {})
    records = {account.decode(): decode_record(row, AccountRecord) for account, row in rows.items()}
    return {account: (record.keys, record.bytes_used) for account, record in records.items() if record.keys}


def test_an_older_region_is_counted_in_steps_and_changes_meanwhile() -> None:
    """No counters exist before the upgrade. Keys created, enlarged or deleted during the count are counted once."""
    machine = KeyMachine()
    keys = [machine.create_key() for _ in range(3 * COUNTED_AT_ONCE)]
    assert machine.region.version == FIRST
    assert Table.ACCOUNTS not in machine.rows()
    upgraded(machine)
    machine.ok(CountKeys(), caller=machine.region_speaks)
    for key in keys[::7]:
        machine.ok(UpdateKeyDescription(key.key_id, LARGE))
    for _ in range(9):
        machine.create_key()
        machine.create_key(caller=machine.other)
    assert count_all(machine) >= 3
    assert counted(machine) == recounted(machine)
    assert set(counted(machine)) == {ACCOUNT, OTHER_ACCOUNT}


def test_quota_of_keys() -> None:
    """The quota is per account. Deleting a key frees capacity, and an operator may set it below current usage."""
    machine = upgraded()
    count_all(machine)
    assert machine.ok(SetAccountQuota(ACCOUNT, 2, None, None))["KeysMax"] == 2
    first, _ = machine.create_key(), machine.create_key()
    code, text = machine.refusal(machine.new_create_key())
    assert (code, text) == ("LimitExceededException", "The account has 2 keys; its quota is 2")
    machine.create_key(caller=machine.other)
    machine.ok(SetAccountQuota(ACCOUNT, 1, None, None))
    machine.ok(TagResource(first.key_id, (("a", "b"),)))  # An account above its quota keeps its keys.
    machine.ok(ScheduleKeyDeletion(first.key_id, 7))
    machine.pass_time(7 * 24 * 3600)
    machine.ok(CompleteKeyDeletion(first.key_id, machine.key(first.key_id).deletion_at), caller=machine.region_speaks)
    assert machine.code(machine.new_create_key()) == "LimitExceededException"
    machine.ok(SetAccountQuota(ACCOUNT, 2, None, None))
    machine.create_key()


def test_quota_of_bytes() -> None:
    """Writes that grow are rejected. Writes that shrink, and automatic rotations, always succeed."""
    machine = upgraded()
    count_all(machine)
    key = machine.create_key(description=LARGE)
    machine.ok(SetAccountQuota(ACCOUNT, None, None, 4_096))
    assert machine.code(TagResource(key.key_id, (("a", "b" * 256), ("c", "d" * 256)))) == "LimitExceededException"
    machine.ok(UpdateKeyDescription(key.key_id, "x" * 3_000))
    assert machine.code(UpdateKeyDescription(key.key_id, LARGE)) == "LimitExceededException"
    before = load_account(machine.state, ACCOUNT).bytes_used

    machine.ok(EnableKeyRotation(key.key_id, 90))
    machine.ok(SetAccountQuota(ACCOUNT, None, None, 0))
    for _ in range(6):
        machine.pass_time(90 * 24 * 3600)
        backing = machine.next_backing_key()
        rotation = RotateKeyAutomatically(key.key_id, machine.key(key.key_id).current.id, backing)
        machine.ok(rotation, caller=machine.region_speaks)
    assert load_account(machine.state, ACCOUNT).bytes_used > before
    assert counted(machine) == recounted(machine)


def test_quota_of_aliases() -> None:
    """The quota is per key, and 50 by default."""
    machine = upgraded()
    key = machine.create_key()
    machine.ok(SetAccountQuota(ACCOUNT, None, 1, None))
    machine.ok(CreateAlias("alias/a", key.key_id))
    code, text = machine.refusal(CreateAlias("alias/b", key.key_id))
    assert (code, text) == ("LimitExceededException", "A key has at most 1 aliases")
    machine.ok(DeleteAlias("alias/a"))
    machine.ok(CreateAlias("alias/b", key.key_id))


@pytest.mark.parametrize("caller", ["other", "region_speaks"])
def test_only_an_operator_sets_quotas(caller: str) -> None:
    """Neither an ordinary access key nor the region itself can."""
    machine = upgraded()
    assert (
        machine.code(SetAccountQuota(ACCOUNT, 1, None, None), caller=getattr(machine, caller))
        == "AccessDeniedException"
    )


steps = st.lists(
    st.tuples(st.sampled_from(["create", "grow", "shrink", "alias", "delete", "count"]), st.integers(0, 9))
)


@given(before=st.integers(0, 40), done=steps)
@settings(max_examples=40)
def test_counts_are_what_is_there(before: int, done: list[tuple[str, int]]) -> None:
    """The counters match the rows after any sequence of writes."""
    machine = KeyMachine()
    keys = [machine.create_key().key_id for _ in range(before)]
    upgraded(machine)
    for number, (step, which) in enumerate(done):
        key: Any = keys[which % len(keys)] if keys else None
        if step == "create" or key is None:
            keys.append(machine.create_key().key_id)
        elif step == "count":
            machine.ok(CountKeys(), caller=machine.region_speaks)
        elif step == "delete":
            machine.ok(ScheduleKeyDeletion(key, 7))
            machine.pass_time(7 * 24 * 3600)
            machine.ok(CompleteKeyDeletion(key, machine.key(key).deletion_at), caller=machine.region_speaks)
            keys.remove(key)
        elif step == "alias":
            machine.ok(CreateAlias(f"alias/{number}", key))
        else:
            machine.ok(UpdateKeyDescription(key, "x" * (500 * which if step == "grow" else 0)))
    count_all(machine)
    assert counted(machine) == recounted(machine)
