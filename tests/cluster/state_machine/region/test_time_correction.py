"""Wrong clocks destroy nothing early, revive nothing, and are undone (docs/internals/decisions/time.md)."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.iam.sessions import GetSessionToken
from keycluster.cluster.schema.keys.lifecycle import (
    CancelKeyDeletion,
    CompleteKeyDeletion,
    DisableKey,
    ScheduleKeyDeletion,
)
from keycluster.cluster.schema.keys.records import load_key
from keycluster.cluster.schema.keys.rotation import EnableKeyRotation
from keycluster.cluster.schema.keys.waiting_periods import due_destructions
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.access_keys import CreateAccessKey
from keycluster.cluster.schema.region.clock import ConfirmTime, CorrectTime, Tick, follows_restore, load_clock
from keycluster.cluster.state_machine.region.time_correction import BATCH, needs_sweep
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire import errors
from keycluster.node.kms.upkeep.status.warnings import destruction_warning, time_ahead_warning
from tests.support.cluster.recovery_commands import restore
from tests.support.cluster.related_regions import KEY, A, B, RelatedRegions, hand_over, replicate
from tests.support.context_on_memory import ACCOUNT
from tests.support.identity_machine import IdentityMachine
from tests.support.import_steps import maintain, now
from tests.support.key_machine import KeyMachine, caller_of, new_access_key
from tests.support.kinds_region import KindsRegion

DAY = 86_400


def at_version(machine, version=4):
    if machine.region.version < version:
        machine.apply_payload(encode_version(version), EntryKind.VERSION)
    return machine


@pytest.fixture
def machine():
    return at_version(IdentityMachine())


def jump(machine, seconds, *, sweeps=True):
    """Moves the clocks, and does what the leader then does."""
    machine.pass_time(seconds, running=False)
    machine.apply(CorrectTime(machine.time), caller=machine.region_speaks)
    while sweeps and needs_sweep(machine.state):
        machine.ok(Tick(), caller=machine.region_speaks)


def doomed(machine, days=30):
    key_id = machine.create_key().key_id
    machine.ok(ScheduleKeyDeletion(key_id, days))
    return key_id


def is_destroyed(machine, key_id):
    if (key := load_key(machine.state, key_id)) is not None:
        machine.apply(CompleteKeyDeletion(key_id, key.deletion_at), caller=machine.region_speaks)
    return load_key(machine.state, key_id) is None


STEPS = st.one_of(
    st.tuples(st.just("clocks"), st.sampled_from([0, 0, -40, -3, 3, 40])),
    st.tuples(st.sampled_from(["run", "down"]), st.sampled_from([1, 6, 25])),
    st.tuples(st.sampled_from(["schedule", "confirm"]), st.sampled_from([7, 30])),
)


@given(st.lists(STEPS, min_size=8, max_size=30))
def test_keys_are_destroyed_neither_early_nor_late(steps):
    """In days of true time. The operator confirms only right clocks."""
    machine, keys, today, ran, error, unseen = at_version(KeyMachine()), {}, 0, 0, 0, 0
    for step, days in steps:
        if step == "clocks":
            jump(machine, (days - error) * DAY)
            error, unseen = days, unseen if days < 0 else 0
        elif step == "schedule":
            # Slow clocks can hide the downtime since they were last right.
            keys[doomed(machine, days)] = today + days - unseen, ran + days
        elif step == "confirm" and not error:
            machine.ok(ConfirmTime())
        elif step != "confirm":
            machine.pass_time(days * DAY, running=step == "run")
            today, ran = today + days, ran + days * (step == "run")
            unseen += days * (step == "down" and error < 0)
            machine.ok(Tick(), caller=machine.region_speaks)
        for key_id, (earliest, latest) in keys.items():
            assert today >= earliest if is_destroyed(machine, key_id) else (error or ran < latest)


def test_downtime_delays_destruction_by_its_own_length(machine):
    jump(machine, 100 * DAY)
    key_id = doomed(machine)
    jump(machine, 7200)
    machine.pass_time(30 * DAY - 100)
    assert not is_destroyed(machine, key_id)
    assert key_id in destruction_warning(machine.state, machine.time)
    machine.pass_time(100)
    assert is_destroyed(machine, key_id)
    assert Table.WAITING_PERIODS not in machine.rows()


@pytest.fixture
def lagging(machine):
    """A region whose proven time lags by ten days of downtime."""
    jump(machine, 0)
    jump(machine, 10 * DAY)
    return machine


@pytest.mark.parametrize("slow_days", [3, 40])
@pytest.mark.parametrize("running", [False, True])
def test_a_confirmation_does_not_shorten_a_period_that_slow_clocks_dated(lagging, slow_days, running):
    jump(lagging, -slow_days * DAY)
    lagging.pass_time(4 * DAY)
    key_id = doomed(lagging, 7)
    jump(lagging, slow_days * DAY)
    lagging.pass_time(6 * DAY, running=running)
    lagging.ok(ConfirmTime())
    assert not is_destroyed(lagging, key_id)
    lagging.pass_time(DAY + 3600, running=running)
    if not running:
        lagging.ok(ConfirmTime())
    assert is_destroyed(lagging, key_id)


def test_status_names_only_keys_that_a_confirmation_destroys(machine):
    named = doomed(machine, 7)
    jump(machine, 40 * DAY)
    kept = doomed(machine, 7)
    jump(machine, -40 * DAY)
    jump(machine, 8 * DAY, sweeps=False)
    warning = destruction_warning(machine.state, machine.time)
    machine.ok(ConfirmTime())
    assert [(key in warning, is_destroyed(machine, key)) for key in (named, kept)] == [(True, True), (False, False)]


def test_deletion_dates_return_after_slow_clocks(lagging):
    before = [doomed(lagging, 7) for _ in range(BATCH + 1)]
    date = lagging.key(before[0]).deletion_at
    jump(lagging, -40 * DAY)
    during = doomed(lagging, 7)
    jump(lagging, 40 * DAY)
    assert {lagging.key(key_id).deletion_at for key_id in (*before, during)} == {date}
    lagging.pass_time(7 * DAY)
    assert is_destroyed(lagging, during)


def test_a_cancelled_period_does_not_count(machine):
    key_id = doomed(machine)
    machine.pass_time(29 * DAY)
    machine.ok(CancelKeyDeletion(key_id))
    machine.ok(ScheduleKeyDeletion(key_id, 7))
    machine.pass_time(2 * DAY)
    jump(machine, 40 * DAY)
    assert not is_destroyed(machine, key_id)


def test_a_mistaken_confirmation_destroys_nothing_once_the_clocks_are_right(machine):
    key_id = doomed(machine)
    jump(machine, 40 * DAY)
    machine.ok(ConfirmTime())
    jump(machine, -40 * DAY)
    assert not is_destroyed(machine, key_id)
    assert "confirm-time" in time_ahead_warning(machine.state, machine.time)
    machine.ok(ConfirmTime())
    jump(machine, 0)
    assert machine.clock.time == machine.time


def test_a_region_that_version_3_left_ahead_recovers():
    machine = at_version(KeyMachine(), 3)
    before = doomed(machine)
    machine.pass_time(40 * DAY, running=False)
    during = doomed(machine, 7)
    jump(machine, -40 * DAY)
    at_version(machine).ok(ConfirmTime())
    assert not is_destroyed(machine, before)
    jump(machine, 0)
    assert machine.clock.time == machine.time
    machine.pass_time(30 * DAY)
    assert [is_destroyed(machine, key_id) for key_id in (before, during)] == [True, True]


def session(machine):
    return caller_of(ACCOUNT, machine.made(GetSessionToken(900, machine.credential("ASIA"))).access_key_id)


def error_of(machine, caller):
    return machine.apply(machine.new_create_key(), caller=caller).error_code


def test_a_correction_ends_only_earlier_sessions(machine):
    before = session(machine)
    jump(machine, 600)
    during = session(machine)
    jump(machine, -600, sweeps=False)
    after = session(machine)
    assert [error_of(machine, one) for one in (before, during, after)] == 2 * ["UnrecognizedClientException"] + [None]
    jump(machine, 0)
    assert len(machine.rows()[Table.SESSION_ENDS]) == 1
    assert error_of(machine, after) is None


@pytest.mark.parametrize("jumps", [(-40 * DAY,), (60, -60)])
def test_slow_clocks_and_small_errors_leave_a_session_its_duration(machine, jumps):
    caller = session(machine)
    for seconds in jumps:
        jump(machine, seconds)
    machine.pass_time(899)
    assert error_of(machine, caller) is None
    machine.pass_time(2)
    assert error_of(machine, caller) == "ExpiredTokenException"


def test_all_rotation_dates_come_back(machine):
    jump(machine, 4000 * DAY)
    keys = [machine.create_key().key_id for _ in range(BATCH + 1)]
    for key_id in keys:
        machine.ok(EnableKeyRotation(key_id, 90))
    jump(machine, -4000 * DAY)
    assert {machine.key(key_id).rotation_next for key_id in keys} == {machine.time + 90 * DAY * SECOND}


def test_a_key_that_fast_clocks_left_updating_comes_back():
    regions = RelatedRegions()
    regions.run(A, replicate(B))
    machine = at_version(regions[A])
    jump(machine, 40 * DAY)
    machine.ok(hand_over(B))
    jump(machine, -40 * DAY)
    machine.pass_time(61)
    machine.ok(DisableKey(KEY))


def test_material_comes_back_and_import_tokens_do_not():
    region = KindsRegion()
    machine, keys = at_version(region.machine), [region.key(origin="EXTERNAL") for _ in range(2)]
    region.put(keys[0], bytes(32), valid_to=now(region) + 10 * DAY)
    jump(machine, 40 * DAY)
    region.put(keys[1], bytes(32), valid_to=now(region) + DAY)
    token = region.parameters(keys[1])
    maintain(region)
    jump(machine, -40 * DAY, sweeps=False)
    for _ in ("before the sweep", "after it"):
        with pytest.raises(errors.InvalidImportTokenException):
            region.put(keys[1], bytes(32), token)
        jump(machine, 0)
    assert region.describe(keys[0]).enabled
    machine.pass_time(2 * DAY)
    doomed(machine)
    jump(machine, 80 * DAY)
    maintain(region)
    assert all(machine.key(key).current.token for key in keys)
    due = due_destructions(machine.state, machine.time, limit=9)
    assert [due_destructions(machine.state, machine.time, after=row, limit=1) for row in due] == [due[1:2], due[2:], []]


def test_a_restore_holds_an_access_key_that_fast_clocks_dated(machine):
    jump(machine, 40 * DAY)
    machine.ok(CreateAccessKey(new_access_key("AKIAFROMTHEFUTURE000", ACCOUNT)))
    jump(machine, -40 * DAY)
    machine.ok(restore(machine), caller=machine.region_speaks)
    assert error_of(machine, caller_of(ACCOUNT, "AKIAFROMTHEFUTURE000")) == "KeyUnavailableException"


def test_an_unconfirmed_restore_postpones_the_correction(machine):
    jump(machine, 40 * DAY)
    machine.ok(restore(machine), caller=machine.region_speaks)
    jump(machine, -40 * DAY)
    assert "restore is confirmed" in time_ahead_warning(machine.state, machine.time)


@pytest.mark.parametrize("version", [3, 4])
def test_a_restored_region_gets_one_era_of_its_own(version):
    machine = at_version(IdentityMachine(), version)
    machine.ok(restore(machine), caller=machine.region_speaks)
    eras = set()
    for _ in range(2):
        at_version(machine).pass_time(5)
        machine.ok(Tick(), caller=machine.region_speaks)
        eras.add(load_clock(machine.state).era)
    (era,) = eras
    assert follows_restore(era)
    assert load_clock(machine.state).backup_era == 0
