"""Repeated requests have one effect and one response, for exactly the promised period."""

from itertools import pairwise

import pytest

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.keys.aliases import CreateAlias
from keycluster.cluster.schema.keys.lifecycle import DisableKey, EnableKey, ScheduleKeyDeletion
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.access_keys import CreateAccessKey, DeactivateAccessKey
from keycluster.cluster.schema.region.clock import Tick
from keycluster.cluster.state_machine import requests
from keycluster.cluster.wire.operations import CreateKeyResponse
from tests.support.context_on_memory import OTHER_ACCOUNT
from tests.support.identity_machine import IdentityMachine
from tests.support.key_machine import OPERATOR_KEY, KeyMachine, caller_of, new_access_key
from tests.support.session_machine import SessionMachine

ID = b"i" * 16
HASH = b"h" * 32


def remembered(machine: KeyMachine) -> int:
    """Returns the number of remembered requests, on which both tables must agree."""
    count = len(machine.rows().get(Table.REQUESTS, {}))
    assert count == len(machine.rows().get(Table.REQUEST_ORDER, {}))
    return count


def test_repeated_create_key_makes_one_key_and_gets_its_first_answer() -> None:
    """This holds although the node generated another key id and other random bytes for the retry."""
    machine = KeyMachine()
    first = machine.ok(machine.new_create_key(), CreateKeyResponse, request_id=ID, params_hash=HASH)
    machine.pass_time(599)
    again = machine.ok(machine.new_create_key(), CreateKeyResponse, request_id=ID, params_hash=HASH)
    assert again == first
    assert len(machine.rows()[Table.KEYS]) == 1


def test_repeat_with_other_parameters_is_a_mismatch_and_does_nothing() -> None:
    """The first outcome stays remembered."""
    machine = KeyMachine()
    machine.ok(machine.new_create_key(), request_id=ID, params_hash=HASH)
    code = machine.code(machine.new_create_key(), request_id=ID, params_hash=b"x" * 32)
    assert code == "IdempotentParameterMismatchException"
    assert len(machine.rows()[Table.KEYS]) == 1
    machine.ok(machine.new_create_key(), request_id=ID, params_hash=HASH)
    assert len(machine.rows()[Table.KEYS]) == 1


def test_refused_request_stays_refused_after_what_was_wrong_is_put_right() -> None:
    """A late duplicate must not perform a write that its caller was told had failed."""
    machine = KeyMachine()
    key = machine.create_key()
    machine.ok(ScheduleKeyDeletion(key.key_id, 7))
    copy = {"request_id": ID, "params_hash": HASH}
    refused = machine.refusal(CreateAlias("alias/a", key.key_id), **copy)
    target = machine.create_key()
    assert machine.refusal(CreateAlias("alias/a", target.key_id), **copy) == refused
    assert Table.ALIASES not in machine.rows()


def test_request_ids_belong_to_their_principal() -> None:
    """Another principal's equal id is another request."""
    machine = KeyMachine()
    machine.ok(machine.new_create_key(), request_id=ID, params_hash=HASH)
    machine.ok(machine.new_create_key(), request_id=ID, params_hash=HASH, caller=machine.other)
    assert len(machine.rows()[Table.KEYS]) == 2


def test_request_is_forgotten_after_ten_minutes() -> None:
    """Then its id is free again."""
    machine = KeyMachine()
    machine.ok(machine.new_create_key(), request_id=ID, params_hash=HASH)
    machine.pass_time(600)
    machine.ok(machine.new_create_key(), request_id=ID, params_hash=b"x" * 32)
    assert len(machine.rows()[Table.KEYS]) == 2
    machine.ok(machine.new_create_key(), request_id=ID, params_hash=b"x" * 32)
    assert len(machine.rows()[Table.KEYS]) == 2
    remembered(machine)


def test_memory_shrinks_with_requests_and_with_ticks() -> None:
    """Each new request drops a few expired ones of its principal, each Tick some of everybody's; nothing is left."""
    machine = KeyMachine()
    key = machine.create_key()
    for _ in range(20):
        machine.ok(EnableKey(key.key_id))
    full = remembered(machine)
    machine.pass_time(601)
    machine.ok(EnableKey(key.key_id))
    assert remembered(machine) == full + 1 - requests.DROPPED_PER_REQUEST
    machine.pass_time(601)
    machine.ok(Tick(), caller=machine.region_speaks)
    assert remembered(machine) == 0
    assert Table.PRINCIPALS not in machine.rows()


def test_ticks_go_round_all_principals(monkeypatch: pytest.MonkeyPatch) -> None:
    """A Tick does a bounded piece of work; the next goes on where it stopped, and none is left out."""
    monkeypatch.setattr(requests, "PRINCIPALS_PER_TICK", 1)
    monkeypatch.setattr(requests, "DROPPED_PER_TICK", 2)
    machine = KeyMachine()
    keys = {caller: machine.create_key(caller=caller) for caller in (machine.caller, machine.other)}
    for caller, key in keys.items():
        for _ in range(3):
            machine.ok(EnableKey(key.key_id), caller=caller)
    machine.pass_time(601)
    counts = [remembered(machine)]
    for _ in range(10):
        machine.ok(Tick(), caller=machine.region_speaks)
        counts.append(remembered(machine))
    assert counts[-1] == 0
    assert all(0 <= before - after <= 2 for before, after in pairwise(counts))


def test_busy_principals_older_requests_are_dropped_early_but_not_young_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    """Above the soft limit, a request is still remembered for three minutes."""
    monkeypatch.setattr(requests, "REMEMBERED_FREELY", 5)
    machine = KeyMachine()
    body = machine.new_create_key()
    machine.ok(body, request_id=ID, params_hash=HASH)
    for _ in range(10):
        machine.pass_time(17.9)
        machine.ok(EnableKey(body.key_id))
    machine.ok(machine.new_create_key(), request_id=ID, params_hash=HASH)
    assert len(machine.rows()[Table.KEYS]) == 1
    for _ in range(20):
        machine.pass_time(17.9)
        machine.ok(EnableKey(body.key_id))
    machine.ok(machine.new_create_key(), request_id=ID, params_hash=HASH)
    assert len(machine.rows()[Table.KEYS]) == 2


def test_principal_with_too_many_young_requests_is_throttled_and_others_are_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Throttling avoids forgetting a recent request. The throttled request isn't remembered, and succeeds later."""
    machine = KeyMachine()
    key, other = machine.create_key(), machine.create_key(caller=machine.other)
    monkeypatch.setattr(requests, "REMEMBERED_MAX", remembered(machine))
    copy = {"request_id": ID, "params_hash": HASH}
    machine.ok(DisableKey(key.key_id))
    assert machine.code(EnableKey(key.key_id), **copy) == "ThrottlingException"
    machine.ok(EnableKey(other.key_id), caller=machine.other)
    machine.pass_time(600)
    machine.ok(EnableKey(key.key_id), **copy)


def test_stolen_root_key_cannot_use_up_an_operators_remembered_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    """Both act as the account's root."""
    machine = IdentityMachine()
    thief = caller_of(access_key_id="AKIASTOLEN0000000000")
    machine.ok(CreateAccessKey(new_access_key(thief.access_key_id, thief.account)))
    monkeypatch.setattr(requests, "REMEMBERED_MAX", 1)
    assert machine.code(machine.new_create_key(), caller=thief) == "ThrottlingException"
    machine.ok(DeactivateAccessKey(thief.access_key_id))


def test_repeat_by_a_credential_that_was_deactivated_is_denied() -> None:
    """Deactivation also applies to remembered responses."""
    machine = KeyMachine()
    copy = {"request_id": ID, "params_hash": HASH, "caller": machine.other}
    machine.ok(machine.new_create_key(), **copy)
    machine.ok(DeactivateAccessKey(machine.other.access_key_id))
    assert machine.code(machine.new_create_key(), **copy) == "UnrecognizedClientException"


@pytest.mark.parametrize(
    "caller",
    [caller_of(access_key_id="AKIAUNKNOWN000000000"), caller_of(version=2), caller_of(OTHER_ACCOUNT, OPERATOR_KEY)],
    ids=["unknown key", "other version", "other account"],
)
def test_command_of_a_caller_who_is_not_its_credential_is_denied(caller: Caller) -> None:
    """A command carries its caller, and `apply` looks the credential up again."""
    machine = KeyMachine()
    before = machine.rows()
    assert machine.code(machine.new_create_key(), caller=caller) == "UnrecognizedClientException"
    after = machine.rows()
    del before[Table.CLOCK], after[Table.CLOCK]
    assert after == before


def test_id_used_again_after_it_expired_is_remembered_on_its_own() -> None:
    """Dropping the old use, whose row the new one took, must not forget the new one."""
    machine = KeyMachine()
    key = machine.create_key()
    for _ in range(2 * requests.DROPPED_PER_REQUEST):
        machine.ok(EnableKey(key.key_id))
    machine.ok(machine.new_create_key(), request_id=ID, params_hash=HASH)
    machine.pass_time(600)
    machine.ok(machine.new_create_key(), request_id=ID, params_hash=HASH)
    made = len(machine.rows()[Table.KEYS])
    for _ in range(5):
        machine.ok(EnableKey(key.key_id))
    machine.ok(machine.new_create_key(), request_id=ID, params_hash=HASH)
    assert len(machine.rows()[Table.KEYS]) == made


def test_an_outcome_from_version_3_is_found_after_the_upgrade_and_only_by_its_credential() -> None:
    machine = SessionMachine(version=3)
    other_key = machine.caller_with(machine.create_access_key("alice"))
    how = {"request_id": b"r" * 16, "params_hash": bytes(32)}
    first = machine.ok(machine.new_session("a"), caller=machine.alice, **how)
    machine.apply_payload(encode_version(4), EntryKind.VERSION)
    assert machine.ok(machine.new_session("a"), caller=machine.alice, **how) == first
    assert machine.code(machine.new_session("a"), caller=other_key, **how) == "RequestAlreadyExecutedException"
