"""Operators' histories, a restore at any point of them, and the replay: from the audit records through `apply`."""

import json
import random
from datetime import UTC, datetime

import pytest

from keycluster.cluster.schema.accounts.guardrail import SetGuardrail, load_guardrail
from keycluster.cluster.schema.accounts.lifecycle import CloseAccount, ResumeAccounts, SuspendAccount
from keycluster.cluster.schema.accounts.records import load_suspension
from keycluster.cluster.schema.keys.lifecycle import CancelKeyDeletion, ScheduleKeyDeletion
from keycluster.cluster.schema.region.clock import Tick
from keycluster.cluster.schema.replay.revocations import Revocation
from keycluster.cluster.state_machine.accounts.sweep import has_account_sweep
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.admin import ReplayRevocationResponse
from keycluster.trail.reading.events import decode_events
from keycluster.trail.replay.plan import Status, plan_replay
from keycluster.trail.replay.rounds import in_rounds
from keycluster.trail.replay.writes import Moment, WriteRecord
from tests.support.context_on_memory import OTHER_ACCOUNT
from tests.support.identity_machine import IdentityMachine
from tests.support.replay_steps import restore, revocation
from tests.support.trail.reading.plain_records import event

HOUR = 3_600
OWN = {"account": OTHER_ACCOUNT}
SUSPEND = SuspendAccount(OTHER_ACCOUNT), "SuspendAccount", OWN
RESUME = ResumeAccounts((OTHER_ACCOUNT,)), "ResumeAccounts", {"accounts": [OTHER_ACCOUNT]}
CLOSE = CloseAccount(OTHER_ACCOUNT, 10), "CloseAccount", OWN | {"pendingWindowInDays": 10}


def date_of(machine):
    return datetime.fromtimestamp(machine.time / SECOND, UTC)


def record_of(machine, operation, parameters, response=None, *, is_signed=True):
    time = f"{date_of(machine):%Y-%m-%dT%H:%M:%S}"
    plain = event(time, operation, parameters, chain={"appliedAt": f"{time}.000000Z"})
    [decoded] = decode_events(json.dumps({"Records": [plain]}).encode())
    return WriteRecord(decoded, parameters, response or {}, Moment(0, decoded.write_time, "", 0, True), is_signed)


def sweep(machine):
    while has_account_sweep(machine.state):
        machine.ok(Tick(), caller=machine.region_speaks)


def play(machine, history):
    """Returns the records of the writes that succeed."""
    records = []
    for body, operation, parameters in history:
        machine.pass_time(HOUR)
        caller = machine.other if "keyId" in parameters else None
        if machine.apply(body, caller=caller).error_code is None:
            records.append(record_of(machine, operation, parameters))
        sweep(machine)
    return records


def region_with_keys():
    machine = IdentityMachine()
    return machine, [machine.create_key(caller=machine.other).key_id for _ in range(2)]


class Disaster:
    def __init__(self, before, after):
        (self.lost, self.keys), (self.restored, _) = region_with_keys(), region_with_keys()
        play(self.lost, before)
        play(self.restored, before)
        self.backup_time = date_of(self.lost)
        self.records = play(self.lost, after)
        self.lost.pass_time(HOUR + 1)
        self.restored.pass_time((len(after) + 1) * HOUR, running=False)
        restore(self.restored)
        self.restore_time = date_of(self.restored)

    def plan(self, **options):
        return plan_replay(self.records, backup_time=self.backup_time, restore_time=self.restore_time, **options)

    def replay(self, **options):
        """Returns the kinds of the steps that changed something."""
        tasks = [task for write in self.plan(**options) for task in write.tasks if task.status is Status.TO_REPLAY]
        changed = []
        for step in (task.step for due in in_rounds(tasks) for task in due):
            body = revocation(step.kind, step.target, name=step.name, value=step.value, time=step.time or 0)
            changed += [step.kind] * self.restored.ok(body, ReplayRevocationResponse).changed
        sweep(self.restored)
        return changed


def state_of(machine):
    suspension = load_suspension(machine.state, OTHER_ACCOUNT)
    return "Active" if suspension is None else suspension.state.value


def denied(machine):
    stored = load_guardrail(machine.state, machine.region)
    return set() if stored is None else {one["Action"] for one in json.loads(stored.policy)["Statement"]}


def setting(*actions):
    statements = [{"Sid": f"S{n}", "Effect": "Deny", "Action": one, "Resource": "*"} for n, one in enumerate(actions)]
    text = json.dumps({"Version": "2012-10-17", "Statement": statements}) if actions else ""
    return SetGuardrail(text or None), "SetGuardrail", {"policy": text}


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ([], [SUSPEND], "Suspended"),
        ([], [SUSPEND, RESUME], "Active"),
        ([], [SUSPEND, RESUME, SUSPEND], "Suspended"),
        ([SUSPEND], [RESUME], "Suspended"),
        ([], [CLOSE], "Closing"),
        ([], [CLOSE, RESUME], "Suspended"),
        ([CLOSE], [RESUME], "Suspended"),
        ([CLOSE], [RESUME, CLOSE], "Closing"),
    ],
)
def test_the_state_after_the_replay(before, after, expected):
    disaster = Disaster(before, after)
    disaster.replay()
    assert state_of(disaster.restored) == expected


def test_another_run_does_not_suspend_an_account_that_was_resumed_after_the_restore():
    disaster = Disaster([], [CLOSE, RESUME])
    disaster.replay()
    disaster.records += play(disaster.restored, [RESUME])
    assert (disaster.replay(), state_of(disaster.restored)) == ([], "Active")


def test_an_unsigned_resumption_cancels_nothing_and_needs_a_decision():
    disaster = Disaster([], [CLOSE])
    disaster.restored.pass_time(-HOUR, running=False)
    disaster.records.append(record_of(disaster.restored, *RESUME[1:], is_signed=False))
    closure, resumption = disaster.plan()
    assert (closure.status, resumption.status) == (Status.TO_REPLAY, Status.UNSIGNED)
    assert [task.contradicts for task in resumption.tasks] == [True]


def test_an_ignored_closure_still_postpones_the_deletions_that_it_had_stopped():
    disaster = Disaster([], [CLOSE, RESUME])
    assert disaster.replay(ignored={disaster.records[0].event.event_id}) == [Revocation.POSTPONE_DELETIONS]


def test_an_erasure_closes_the_account_without_its_closures_record():
    disaster = Disaster([], [SUSPEND])
    disaster.lost.pass_time(-HOUR, running=False)
    disaster.records = [record_of(disaster.lost, "EraseAccount", {}, OWN)]
    disaster.replay()
    closes_at = load_suspension(disaster.restored.state, OTHER_ACCOUNT).closes_at
    assert closes_at >= disaster.restored.time + 7 * 24 * HOUR * SECOND


@pytest.mark.parametrize("seed", range(150))
def test_the_replay_grants_nothing_and_destroys_nothing_earlier_than_the_lost_region(seed):
    rng, (_, keys) = random.Random(seed), region_with_keys()
    writes = [SUSPEND, SUSPEND, RESUME, RESUME, RESUME, CLOSE, setting(), setting("kms:Sign"), setting("kms:Verify")]
    for key in keys:
        schedule = ScheduleKeyDeletion(key, 20), "ScheduleKeyDeletion", {"keyId": key, "pendingWindowInDays": 20}
        writes += [schedule, schedule, (CancelKeyDeletion(key), "CancelKeyDeletion", {"keyId": key})]
    disaster = Disaster(rng.choices(writes, k=rng.randrange(5)), rng.choices(writes, k=rng.randrange(1, 14)))
    lost, restored = disaster.lost, disaster.restored
    in_backup, was_active = denied(restored), state_of(restored) == "Active"
    disaster.replay()
    assert disaster.replay() == []
    assert denied(restored) == in_backup | denied(lost)
    assert state_of(restored) != "Active" or (was_active and state_of(lost) == "Active")
    assert (state_of(restored) == "Closing") == (state_of(lost) == "Closing")
    if state_of(lost) == "Closing":
        old, new = (load_suspension(one.state, OTHER_ACCOUNT).closes_at for one in (lost, restored))
        assert new >= old
    for machine in (lost, restored):
        play(machine, [RESUME])
    for old, new in ((lost.key(key).deletion_at, restored.key(key).deletion_at) for key in keys):
        assert (old is None) == (new is None)
        assert old is None or new >= old
