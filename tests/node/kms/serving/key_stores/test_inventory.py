"""The region names the keys that its HSMs lack, counts those without a backup, and says when it can't tell."""

import pytest
import trio

from keycluster.cluster.schema.key_stores.records import hsm_key_name
from keycluster.cluster.schema.keys.lifecycle import ScheduleKeyDeletion
from keycluster.cluster.wire.hsm import DeleteKey
from keycluster.cluster.wire.hsm_device_keys import DeviceKey
from keycluster.node.hsm.custody.backup_format import read_backup
from keycluster.node.kms.serving.key_stores.inventory import KeyStoreInventory
from keycluster.officer.backup_client import confirm_backup, fetch_backup
from tests.support.applying_context import NODE
from tests.support.node.hsm.custody import send, set_recovery_key
from tests.support.node.kms.serving.key_stores.tenant_region import are_ready, create_key, tenant_region


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_the_leader_reports_missing_material_and_missing_backups(tmp_path):
    async with tenant_region(tmp_path) as region, trio.open_nursery() as nursery:
        sessions, cluster, store = region.new_sessions(), region.cluster, region.create_store()
        inventory = KeyStoreInventory(node=NODE, consensus=region.consensus, sessions=sessions)
        await nursery.start(sessions.run)
        await region.connect(store)
        await cluster.until(lambda: are_ready(sessions, 2))
        assert inventory.status() == ()

        async def report():
            await inventory.poll()
            [found] = inventory.status()
            return found.keys_without_backup, found.keys_missing, found.missing_key_ids

        lost, _ = [await create_key(region, sessions, store) for _ in range(2)]
        await send(cluster.officer, DeleteKey(hsm_key_name(lost)))
        assert await report() == (1, 1, (lost,))
        region.machine.ok(ScheduleKeyDeletion(lost, 7))
        await set_recovery_key(cluster.officer, cluster)
        await confirm_backup(cluster.officer, read_backup((await fetch_backup(cluster.officer)).content).header)
        assert await report() == (0, 0, ())
        assert not inventory.device_warning()
        await cluster.stop(1)
        assert await report() == (None, 0, ())
        await cluster.running[0].sharing.set_device_key(DeviceKey("k", bytes(16)), entropy=cluster.environment.entropy)
        await report()
        assert f"{store} can use its device" in inventory.device_warning()
        await cluster.stop(0)
        assert (await report(), inventory.device_warning()) == ((None, None, ()), "")
        nursery.cancel_scope.cancel()
