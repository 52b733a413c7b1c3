"""A member is removed from a region of real processes under load, and its disk and seal are tried afterwards."""

import os
from pathlib import Path

import pytest
import trio

from keycluster import KeyClient
from keycluster.cluster.crypto.hierarchy import GenerationUnknown
from keycluster.cluster.crypto.token import open_backing_key
from keycluster.cluster.schema.records import Table
from keycluster.cluster.state_machine.sealed_rows import sealed_rows
from tests.support.full import FULL
from tests.support.region.dev_region import dev_region
from tests.support.region.node_disk import NodeDisk
from tests.support.region.steady_load import steady_load

KEYS = int(os.environ.get("ROTATION_KEYS", "5000" if FULL else "500"))
WRITERS = 20

pytestmark = pytest.mark.nightly


def tokens_on(disk: NodeDisk):
    with disk.stores() as stores:
        return [secret for row in sealed_rows(stores.state.view) if row.table is Table.KEYS for secret in row.secrets()]


@pytest.mark.timeout(120 + KEYS // 20)
async def test_member_removed_under_load_opens_no_later_token(tmp_path: Path) -> None:
    async def create(count: int) -> None:
        for _ in range(count):
            await client.create_key(timeout=30)

    with dev_region(tmp_path / "region") as region:
        stays, _, leaves = (node.id for node in region.nodes())
        async with KeyClient.from_endpoints(region.endpoints_file) as client:
            async with trio.open_nursery() as nursery:
                for _ in range(WRITERS):
                    nursery.start_soon(create, KEYS // WRITERS)
            async with steady_load(region) as load, trio.open_nursery() as nursery:
                nursery.start_soon(create, KEYS)
                began = trio.current_time()
                await client.remove_node(node_id=leaves, stolen=True)
                while len((now := await client.describe_rotation()).domain_keys) < 2 or now.resealed_percent < 100:
                    await trio.sleep(0.1)
                print(f"\n{KEYS:,} keys were sealed anew {trio.current_time() - began:.1f} s after the removal: {load}")
                await load.until_more_writes()
                nursery.cancel_scope.cancel()
        load.assert_unharmed()
        region.kill_all()

    stolen = NodeDisk.of(region.node_folder(leaves))
    keyring, earlier, later = (
        stolen.secrets().keyring(),
        tokens_on(stolen),
        tokens_on(NodeDisk.of(region.node_folder(stays))),
    )
    assert KEYS <= len(earlier) < len(later)
    assert all(open_backing_key(keyring, token.sealed, token.bound_to) for token in earlier)
    for token in later:
        with pytest.raises(GenerationUnknown):
            open_backing_key(keyring, token.sealed, token.bound_to)
