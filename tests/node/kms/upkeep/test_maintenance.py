"""Maintenance runs due work exactly once, at the leader."""

from typing import Any

import pytest
import trio

from keycluster.cluster.schema.commands import Outcome
from keycluster.cluster.schema.keys.lifecycle import CompleteKeyDeletion, DisableKey, ScheduleKeyDeletion
from keycluster.cluster.schema.keys.records import load_key
from keycluster.cluster.schema.keys.rotation import RotateKeyAutomatically
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.clock import Tick
from keycluster.cluster.schema.region.quotas import CountKeys
from keycluster.cluster.state_machine.keys.grants import GONE_PER_TICK
from keycluster.cluster.state_machine.row_charges import is_surveyed
from keycluster.cluster.types import KeyId, NodeId
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import ThrottlingException
from keycluster.node.kms.upkeep import maintenance
from keycluster.node.kms.upkeep.maintenance import Maintenance
from tests.support.applying_context import ApplyingContext
from tests.support.grant_machine import ROOT, GrantMachine
from tests.support.identity_machine import IdentityMachine

DAY_S = 24 * 3600


def surveyed_region() -> ApplyingContext:
    """A region whose leader has finished the survey of its rows, which follows the founding."""
    region = ApplyingContext()
    while not is_surveyed(region.machine.state):
        region.machine.ok(CountKeys(), caller=region.machine.region_speaks)
    return region


def region_with_due_work(keys: int = 1) -> tuple[ApplyingContext, list[str]]:
    """Some keys, each with a deletion due in seven days and another key with a rotation due in ninety."""
    region = surveyed_region()
    doomed = [region.create_key() for _ in range(keys)]
    for key in doomed:
        region.write("ScheduleKeyDeletion", wire.ScheduleKeyDeletionRequest(key_id=key, pending_window_in_days=7))
    return region, doomed


def maintenance_of(region: ApplyingContext) -> Maintenance:
    context = region.context
    return Maintenance(node=context.node, consensus=region.consensus, keyring=context.keyring, entropy=context.entropy)


async def test_due_deletion_is_carried_out_by_the_leader() -> None:
    """It happens no earlier than it is due, and nothing is due afterwards."""
    region, (key,) = region_with_due_work()
    work = maintenance_of(region)
    region.machine.pass_time(7 * DAY_S - 1)
    await work.look()
    assert region.consensus.proposed == [Tick()]
    region.machine.pass_time(1)
    await work.look()
    assert isinstance(region.consensus.proposed[-1], CompleteKeyDeletion)
    assert load_key(region.machine.state, KeyId(key)) is None
    assert work.due() == []


async def test_due_rotation_gives_the_key_a_new_backing_key_that_opens() -> None:
    """The old one stays."""
    region = ApplyingContext()
    key = region.create_key()
    region.write("EnableKeyRotation", wire.EnableKeyRotationRequest(key_id=key, rotation_period_in_days=90))
    region.machine.pass_time(90 * DAY_S)
    await maintenance_of(region).look()
    hot = region.context.resolve(key, region.machine.caller, action="kms:Encrypt")
    assert len(hot.record.backing_keys) == 2
    assert all(hot.blob_key(backing.id) is not None for backing in hot.record.backing_keys)
    rotations = [body for body in region.consensus.proposed if isinstance(body, RotateKeyAutomatically)]
    assert len(rotations) == 1


async def test_more_than_a_batch_is_carried_out_batch_by_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    """Until nothing is left."""
    monkeypatch.setattr(maintenance, "BATCH", 3)
    region, doomed = region_with_due_work(keys=8)
    region.machine.pass_time(7 * DAY_S)
    await maintenance_of(region).look()
    assert [load_key(region.machine.state, KeyId(key)) for key in doomed] == [None] * 8
    assert Table.DUE not in region.machine.rows()


async def test_grants_of_a_deleted_key_are_removed_at_the_same_look() -> None:
    """The key can't be taken back until then, and one tick at each look would take half an hour for 50,000 grants."""
    region = ApplyingContext(machine := GrantMachine())
    for _ in range(2 * GONE_PER_TICK):
        machine.grant(ROOT, "Decrypt")
    machine.ok(ScheduleKeyDeletion(machine.key_id, 7))
    machine.pass_time(7 * DAY_S)
    await maintenance_of(region).look()
    assert not {Table.GRANTS, Table.KEY_GRANTS} & machine.rows().keys()


async def test_node_that_does_not_lead_does_nothing() -> None:
    """A node that doesn't know the time does nothing either."""
    region, _ = region_with_due_work()
    region.machine.pass_time(8 * DAY_S)
    work = maintenance_of(region)
    region.consensus.leader = NodeId("node-b")
    await work.look()
    assert region.consensus.proposed == []
    region.consensus.cluster_time = lambda: None  # type: ignore[method-assign]  # Of this one only.
    assert work.due() == []


async def test_deletion_is_not_proposed_while_time_is_in_doubt_and_rotation_is() -> None:
    """A hold must not block non-destructive work."""
    region, (doomed,) = region_with_due_work()
    rotating = region.create_key()
    region.write("EnableKeyRotation", wire.EnableKeyRotationRequest(key_id=rotating, rotation_period_in_days=90))
    region.machine.pass_time(100 * DAY_S, running=False)
    await maintenance_of(region).look()
    kinds = {type(body) for body in region.consensus.proposed}
    assert kinds == {Tick, RotateKeyAutomatically}
    assert load_key(region.machine.state, KeyId(doomed)) is not None


async def test_refused_or_lost_command_is_left_to_the_next_look(autojump_clock: Any) -> None:
    """No busy loop, no crash; the look ends and another one tries again."""
    region, (key,) = region_with_due_work()
    region.machine.pass_time(7 * DAY_S)
    work = maintenance_of(region)
    real, calls = region.consensus.propose, 0

    async def failing(command: bytes) -> Outcome:
        nonlocal calls
        calls += 1
        if calls == 1:
            return await real(command)
        if calls == 2:
            raise ThrottlingException("Rate exceeded")
        if calls == 4:
            return Outcome(error_code="KMSInvalidStateException", error_message="no")
        if calls == 6:
            await trio.sleep_forever()
        return await real(command)

    region.consensus.propose = failing  # type: ignore[method-assign]  # Of this one only.
    for looks in (1, 2, 3):
        await work.look()
        assert calls == 2 * looks
        assert load_key(region.machine.state, KeyId(key)) is not None
    await work.look()
    assert load_key(region.machine.state, KeyId(key)) is None


async def test_run_looks_again_and_again(autojump_clock: Any) -> None:
    """A tick at each look, until it is cancelled."""
    region = surveyed_region()
    async with trio.open_nursery() as nursery:
        await nursery.start(maintenance_of(region).run)
        await trio.sleep(3.5 * maintenance.LOOK_EVERY_S)
        nursery.cancel_scope.cancel()
    assert region.consensus.proposed == [Tick()] * 3


async def test_requests_of_many_quiet_principals_are_forgotten_at_one_look() -> None:
    """A tenant can create principals faster than one tick at each look would visit them."""
    region = ApplyingContext(IdentityMachine())
    for number in range(100):
        region.machine.apply(DisableKey("none"), caller=region.machine.traveller(f"user{number}"))
    region.machine.pass_time(601)
    await maintenance_of(region).look()
    assert len(region.machine.rows().get(Table.PRINCIPALS, ())) <= 1


async def test_rows_from_before_version_3_are_surveyed() -> None:
    region = ApplyingContext(IdentityMachine())
    for number in range(100):
        region.machine.create_user(f"user{number}")
    await maintenance_of(region).look()
    assert is_surveyed(region.machine.state)


async def test_primaries_that_wait_for_a_link_do_not_block_other_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    """The waiting keys are more than a batch, and more overdue than the others."""
    monkeypatch.setattr(maintenance, "BATCH", 2)
    monkeypatch.setattr(maintenance, "is_restoring", lambda view, account: True)
    region = ApplyingContext(IdentityMachine())
    other = region.create_key()
    primaries = [
        region.write("CreateKey", wire.CreateKeyRequest(multi_region=True)).key_metadata.key_id for _ in "12345"
    ]
    for key, days in (*((primary, 7) for primary in primaries), (other, 8)):
        region.write("ScheduleKeyDeletion", wire.ScheduleKeyDeletionRequest(key_id=key, pending_window_in_days=days))
    region.machine.pass_time(8 * DAY_S)
    work = maintenance_of(region)
    for _ in range(3):
        await work.look()
    assert [key for key in (*primaries, other) if load_key(region.machine.state, KeyId(key))] == primaries

    monkeypatch.undo()
    for _ in range(2):
        await work.look()
    assert not any(load_key(region.machine.state, KeyId(key)) for key in primaries)
