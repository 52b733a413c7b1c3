"""Multi-Region keys and imported material wait for the archive too. Whole nodes, with archives in directories."""

from contextlib import AsyncExitStack, asynccontextmanager, contextmanager

import pytest
import trio

from keycluster.cluster.environment import ObjectStoreFailed
from keycluster.cluster.schema.region.archive import load_archive
from keycluster.node.kms.config import ArchiveConfig
from tests.support.key_material import import_material
from tests.support.node.kms.archive_scene import assert_refused
from tests.support.node.kms.linked_regions import EAST, RECOVERY_KEY, WEST, link, operator_of, running_region
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@asynccontextmanager
async def archiving(folder, name):
    archive = ArchiveConfig(folder / "archive")
    async with running_region(folder / name, name, archive=archive) as region, operator_of(region) as client:
        key = RECOVERY_KEY.for_nodes
        await client.set_recovery_key(public_key=key.public_key, authentication_key=key.authentication_key)
        view = region.node("n0").member.consensus.view
        await region.until(lambda: (found := load_archive(view)) is not None and found.chain is not None)
        yield region, client


@contextmanager
def outage(region):
    async def refuse(*_arguments):
        raise ObjectStoreFailed("it is down")

    store = region.node("n0").archiver.destination.store
    store.create = refuse
    yield
    del store.create


async def material_in_use(client, key_id):
    return (await client.generate_data_key(key_id=key_id, key_spec="AES_256")).key_material_id


@pytest.mark.parametrize("failing", [0, 1], ids=["primary", "replica"])
async def test_a_multi_region_rotation_waits_for_both_archives(tmp_path, failing):
    async with AsyncExitStack() as stack:
        regions = [await stack.enter_async_context(archiving(tmp_path, name)) for name in (EAST, WEST)]
        (east, primary), (west, replica) = regions
        await link(east, west)
        key_id = (await primary.create_key(multi_region=True)).key_metadata.key_id
        await primary.replicate_key(key_id=key_id, replica_region=WEST)
        await west.until(lambda: (key := west.stored("n0", key_id)) is not None and key.multi_region.is_complete)
        old = await material_in_use(primary, key_id)
        assert await material_in_use(replica, key_id) == old  # The replica's first use waits for its archive.
        with outage(regions[failing][0]):
            await primary.rotate_key_on_demand(key_id=key_id)
            await west.until(lambda: len(west.stored("n0", key_id).backing_keys) == 2)
            other = regions[1 - failing][0]
            await other.until(lambda: not other.stored("n0", key_id).backing_keys[1].awaits_archive)
            await trio.sleep(1)  # Time for a wrong report to arrive.
            assert await material_in_use(primary, key_id) == await material_in_use(replica, key_id) == old
        await west.until(lambda: not west.stored("n0", key_id).held)
        assert await material_in_use(primary, key_id) == await material_in_use(replica, key_id) != old


async def test_imported_material_waits_but_its_renewal_does_not(tmp_path):
    async with archiving(tmp_path, EAST) as (region, client):
        key_id = (await client.create_key(origin="EXTERNAL")).key_metadata.key_id
        first = await import_material(client, key_id, b"1" * 32)
        await until(lambda: region.node("n0").archiver.condition().lag_s == 0)
        with outage(region):
            await import_material(client, key_id, b"1" * 32)
            second = await import_material(client, key_id, b"2" * 32, "NEW_KEY_MATERIAL")
            await assert_refused(client.rotate_key_on_demand(key_id=key_id, timeout=3), "isn't archived yet")
            assert await material_in_use(client, key_id) == first
        await client.rotate_key_on_demand(key_id=key_id, timeout=20)
        assert await material_in_use(client, key_id) == second
