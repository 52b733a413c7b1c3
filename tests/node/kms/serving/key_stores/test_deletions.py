"""HSMs delete the material of KMS keys that are gone: all of them, and never that of a key that is left."""

from pathlib import Path

import pytest
import trio

from keycluster.cluster.schema.key_stores.records import hsm_key_name
from keycluster.cluster.schema.key_stores.stores import DeleteCustomKeyStore, DisconnectCustomKeyStore
from keycluster.cluster.schema.keys.lifecycle import CompleteKeyDeletion, ScheduleKeyDeletion
from keycluster.cluster.schema.limits import DAY
from keycluster.cluster.schema.records import Table
from keycluster.cluster.types import SECOND, KeyId
from keycluster.cluster.wire.hsm import Keys, ListKeys
from keycluster.node.common.system.environment import real_environment
from keycluster.node.kms.serving.key_stores import deletions
from keycluster.node.kms.serving.key_stores.deletions import HsmDeletions
from keycluster.node.kms.serving.key_stores.sessions import KeyStoreSessions
from tests.support.applying_context import NODE, ApplyingContext
from tests.support.node.kms.serving.key_stores.tenant_region import TenantRegion, are_ready, create_key, tenant_region
from tests.support.store_machine import StoreMachine


def complete_deletion(region: TenantRegion, key: KeyId) -> None:
    region.machine.ok(ScheduleKeyDeletion(key, 7))
    region.machine.pass_time(7 * DAY / SECOND)
    deletion_at = region.machine.key(key).deletion_at
    assert deletion_at is not None
    region.machine.ok(CompleteKeyDeletion(key, deletion_at), caller=region.machine.region_speaks)


async def keys_of(region: TenantRegion, place: int) -> set[bytes]:
    async with region.cluster.officer.link(region.cluster.members[place]) as link:
        return set((await link.ask(ListKeys(), Keys)).keys)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_deletion_reaches_an_hsm_that_was_away(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deletions, "AGAIN_AFTER_S", 0.0)
    async with tenant_region(tmp_path) as region, trio.open_nursery() as nursery:
        sessions = region.new_sessions()
        await nursery.start(sessions.run)
        work = HsmDeletions(node=NODE, consensus=region.consensus, sessions=sessions)
        store = region.create_store()
        assert await region.connect(store) == ("CONNECTED", None)
        doomed, kept = [await create_key(region, sessions, store) for _ in range(2)]
        await region.cluster.stop(1)
        complete_deletion(region, doomed)

        def is_listed() -> bool:
            return bool(region.machine.state.count(Table.HSM_DELETIONS))

        while not sessions.is_ready(store):
            await sessions.until_ready(store, deadline=trio.current_time() + 20)
        await work.look()
        assert await keys_of(region, 0) == {hsm_key_name(kept)}
        assert is_listed()
        await region.cluster.start(1)
        await region.cluster.until_all_serve()
        assert await keys_of(region, 1) == {hsm_key_name(kept)}
        await work.look()
        assert not is_listed()
        nursery.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_deletion_takes_effect_on_both_sides_of_a_partition(tmp_path: Path) -> None:
    async with tenant_region(tmp_path) as region, trio.open_nursery() as nursery:
        sessions = region.new_sessions()
        await nursery.start(sessions.run)
        store = region.create_store()
        await region.connect(store)
        doomed = await create_key(region, sessions, store)
        await region.cluster.until(lambda: are_ready(sessions, 2))
        await region.cluster.cut(0, 1)
        complete_deletion(region, doomed)
        await HsmDeletions(node=NODE, consensus=region.consensus, sessions=sessions).look()
        assert [await keys_of(region, place) for place in (0, 1)] == [set(), set()]
        assert region.machine.state.count(Table.HSM_DELETIONS) == 1
        nursery.cancel_scope.cancel()


async def test_keys_of_a_store_that_is_gone_are_left_to_the_officer() -> None:
    """Its HSMs are no longer reachable, so the region drops the pending deletions."""
    region = ApplyingContext()
    region.machine = region.consensus.machine = machine = StoreMachine()
    region.consensus.state = machine.state
    store = machine.connected_store()
    key_id = machine.create_store_key(store).key_id
    machine.ok(ScheduleKeyDeletion(key_id, 7))
    machine.ok(DisconnectCustomKeyStore(store))
    machine.pass_time(7 * DAY / SECOND)
    deletion_at = machine.key(key_id).deletion_at
    assert deletion_at is not None
    machine.ok(CompleteKeyDeletion(key_id, deletion_at), caller=machine.region_speaks)
    nobody = KeyStoreSessions(
        az="a",
        consensus=region.consensus,
        keyring=region.keyring,
        network=real_environment().network,
        entropy=region.context.entropy,
    )
    work = HsmDeletions(node=NODE, consensus=region.consensus, sessions=nobody)
    await work.look()
    assert machine.state.count(Table.HSM_DELETIONS) == 1  # It may be connected again.
    machine.ok(DeleteCustomKeyStore(store))
    await work.look()
    assert machine.state.count(Table.HSM_DELETIONS) == 0
