"""The check of accounts' quota usage detects wrong charges."""

import pytest
from msgspec.structs import replace

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.records import Table, account_row, store
from keycluster.cluster.schema.region.quotas import CountKeys, load_account
from keycluster.cluster.versions import KNOWN
from keycluster.simulations.region.checks.accounts import look_at_accounts
from tests.support.context_on_memory import ACCOUNT
from tests.support.grant_machine import GrantMachine
from tests.support.key_machine import KeyMachine


def found_in(machine: KeyMachine) -> list[str]:
    found: list[str] = []
    look_at_accounts(machine.state, lambda checker, message: found.append(f"{checker}: {message}"))
    return found


@pytest.mark.nightly
def test_only_a_wrong_charge_is_found() -> None:
    """Keys that aren't counted yet, or were created after the count, aren't reported."""
    machine = KeyMachine()
    machine.ok(machine.new_create_key())
    assert found_in(machine) == []
    machine.apply_payload(encode_version(KNOWN.newest), EntryKind.VERSION)
    assert found_in(machine) == []
    machine.ok(CountKeys(), caller=machine.region_speaks)
    machine.ok(machine.new_create_key())
    assert found_in(machine) == []
    record = load_account(machine.state, ACCOUNT)
    store(machine.state, Table.ACCOUNTS, account_row(ACCOUNT), replace(record, keys=record.keys + 1))
    [finding] = found_in(machine)
    assert finding.startswith(f"accounts: {ACCOUNT} has 2 keys of 1024 bytes and is charged with 3")


def test_grants_belong_to_the_charge() -> None:
    """That holds for grants on counted and uncounted keys."""
    machine = GrantMachine()
    machine.grant(machine.create_user("alice"), "Decrypt")
    assert found_in(machine) == []
    machine.ok(CountKeys(), caller=machine.region_speaks)
    assert found_in(machine) == []
