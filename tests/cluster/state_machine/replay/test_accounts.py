"""The replay of suspensions, closures and the guardrail in `apply` (account rule A10)."""

import json

import pytest

from keycluster.cluster.schema.accounts.guardrail import SetGuardrail, load_guardrail
from keycluster.cluster.schema.accounts.lifecycle import CloseAccount, CreateAccount, ResumeAccounts, SuspendAccount
from keycluster.cluster.schema.accounts.records import AccountState, load_suspension
from keycluster.cluster.schema.keys.lifecycle import ScheduleKeyDeletion
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.access_keys import CreateAccessKey
from keycluster.cluster.schema.region.clock import Tick
from keycluster.cluster.schema.replay.revocations import ACCOUNT_KINDS, Revocation
from keycluster.cluster.types import SECOND
from tests.support.context_on_memory import OTHER_ACCOUNT
from tests.support.identity_machine import IdentityMachine
from tests.support.key_machine import new_access_key
from tests.support.replay_steps import changes, restore, revocation

DAY = 86_400
NEW = "555500001111"


@pytest.fixture
def machine():
    return IdentityMachine()


def in_days(machine, days):
    return machine.time // SECOND + days * DAY


def closure(machine, days, account=OTHER_ACCOUNT, **fields):
    return revocation(Revocation.CLOSE_ACCOUNT, account, time=in_days(machine, days), **fields)


def days_left(machine, date):
    return round((date - machine.time) / SECOND / DAY)


def creation(name, account):
    return CreateAccount(name, account, True, new_access_key(f"AKIAROOT{account}", account), None)


def policy(*statements, version="2012-10-17"):
    whole = [{"Effect": "Deny", "Resource": "*", **one} for one in statements]
    return json.dumps({"Version": version, "Statement": whole})


def extension(text):
    return revocation(Revocation.EXTEND_GUARDRAIL, value=text)


def guardrail(machine):
    return load_guardrail(machine.state, machine.region).policy


@pytest.mark.parametrize(
    ("stored", "replayed", "expected"), [(None, -3, 7), (None, 20, 20), (20, 8, 20), (20, -3, 20), (8, 20, 20)]
)
def test_a_closure_gets_a_week_if_it_is_new_and_never_an_earlier_date(machine, stored, replayed, expected):
    if stored:
        machine.ok(CloseAccount(OTHER_ACCOUNT, stored))
    restore(machine)
    assert changes(machine, closure(machine, replayed)) == (stored != expected)
    assert days_left(machine, load_suspension(machine.state, OTHER_ACCOUNT).closes_at) == expected


def test_a_cancelled_closure_leaves_its_account_suspended_and_an_active_account_alone(machine):
    machine.ok(creation("active", NEW))
    machine.ok(CloseAccount(OTHER_ACCOUNT, 7))
    restore(machine)
    assert changes(machine, revocation(Revocation.CANCEL_CLOSURE, OTHER_ACCOUNT))
    assert not changes(machine, revocation(Revocation.CANCEL_CLOSURE, NEW))
    assert load_suspension(machine.state, OTHER_ACCOUNT).state is AccountState.SUSPENDED
    assert load_suspension(machine.state, NEW) is None
    assert Table.DUE not in machine.rows()


def test_a_closed_id_and_name_that_the_backup_lacks_are_never_used_again(machine):
    restore(machine)
    assert changes(machine, closure(machine, -1, NEW, value="acme"))
    assert machine.code(creation("other", NEW)) == "AlreadyExistsException"
    for reuse in (creation("acme", "555500002222"), CreateAccessKey(new_access_key("AKIAROOT000000000001", NEW))):
        assert machine.code(reuse) == "ConflictException"


def test_an_account_that_the_backup_lacks_is_still_suspended_once_it_is_created_again(machine):
    restore(machine)
    assert changes(machine, revocation(Revocation.SUSPEND_ACCOUNT, NEW, time=in_days(machine, 0)))
    machine.ok(creation("acme", NEW))
    assert load_suspension(machine.state, NEW).state is AccountState.SUSPENDED


@pytest.mark.parametrize("is_suspended_by_hand", [False, True])
def test_resuming_moves_deletions_by_the_whole_of_a_replayed_suspension(machine, is_suspended_by_hand):
    key_id = machine.create_key(caller=machine.other).key_id
    machine.ok(ScheduleKeyDeletion(key_id, 7), caller=machine.other)
    machine.pass_time(11 * DAY, running=False)
    restore(machine)
    if is_suspended_by_hand:
        machine.ok(SuspendAccount(OTHER_ACCOUNT))
    assert changes(machine, revocation(Revocation.SUSPEND_ACCOUNT, OTHER_ACCOUNT, time=in_days(machine, -10)))
    machine.ok(ResumeAccounts((OTHER_ACCOUNT,)))
    machine.ok(Tick(), caller=machine.region_speaks)
    assert days_left(machine, machine.key(key_id).deletion_at) == 6


def test_a_postponement_counts_once_and_also_for_deletions_that_a_later_run_replays(machine):
    early, late = (machine.create_key(caller=machine.other).key_id for _ in range(2))
    machine.ok(ScheduleKeyDeletion(early, 10), caller=machine.other)
    restore(machine)
    for days, is_new in ((2, True), (5, True), (3, False)):
        assert changes(machine, revocation(Revocation.POSTPONE_DELETIONS, OTHER_ACCOUNT, time=days * DAY)) == is_new
        machine.ok(Tick(), caller=machine.region_speaks)
    assert changes(machine, revocation(Revocation.SCHEDULE_KEY_DELETION, late, time=in_days(machine, 10)))
    assert [days_left(machine, machine.key(key_id).deletion_at) for key_id in (early, late)] == [15, 15]


def test_the_guardrail_only_gains_statements_and_each_keeps_its_meaning(machine):
    literal = {"Sid": "A", "Action": "kms:Sign", "Condition": {"StringEquals": {"aws:username": "${aws:userid}"}}}
    machine.ok(SetGuardrail(policy(literal, {"Sid": "B", "Action": "kms:Verify"}, version="2008-10-17")))
    restore(machine)
    assert not changes(machine, extension(policy({"Sid": "Renamed", "Action": "kms:Verify"})))
    assert changes(machine, extension(policy(literal, {"Sid": "AReplayed1", "Action": "iam:PassRole"})))
    statements = json.loads(guardrail(machine))["Statement"]
    assert [one["Action"] for one in statements] == ["kms:Sign", "kms:Verify", "kms:Sign", "iam:PassRole"]
    names = [one["Condition"]["StringEquals"]["aws:username"] for one in statements[::2]]
    assert names == ["${$}{aws:userid}", "${aws:userid}"]


def test_statements_that_name_every_principal_are_replayed(machine):
    machine.ok(SetGuardrail(policy({"Principal": "*", "Action": "kms:Sign"})))
    restore(machine)
    assert not changes(machine, extension(policy({"Action": "kms:Sign"})))
    assert changes(machine, extension(policy({"Principal": "*", "Action": "kms:Verify"})))
    assert [one["Action"] for one in json.loads(guardrail(machine))["Statement"]] == ["kms:Sign", "kms:Verify"]


def test_a_guardrail_that_does_not_fit_fails_and_changes_nothing(machine):
    first, second = (
        policy({"Action": "kms:Sign", "Sid": "x" * 20_000, "Resource": f"arn:aws:kms:*:*:key/{name}"}) for name in "ab"
    )
    restore(machine)
    assert changes(machine, extension(first))
    code, message = machine.refusal(extension(second))
    assert code == "LimitExceededException"
    assert "set the guardrail yourself" in message
    assert machine.code(extension(policy({"Effect": "Allow", "Action": "*"}))) == "MalformedPolicyDocumentException"
    assert machine.code(extension(None)) == "ValidationException"
    assert guardrail(machine) == first


@pytest.mark.parametrize("kind", ACCOUNT_KINDS)
def test_each_kind_needs_version_7_and_a_valid_target(machine, kind):
    assert revocation(kind).values_since == 7
    restore(machine)
    assert machine.code(revocation(kind, "acme")) == "ValidationException"
