"""Two linked regions of complete nodes in one process. `keycluster dev --regions A,B` gives real processes.

    async with linked_regions(tmp_path) as (east, west), client_of(east, "n0") as client:
        ...

Both regions have the account and the operator's access key of `region_in_process.py`.
"""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from hashlib import sha256
from pathlib import Path

import trio

from keycluster import errors
from keycluster.cluster.schema.multi_region.links import LinkState, load_link
from keycluster.cluster.wire.admin import RegionLink
from keycluster.node.common.identity.recovery_key import derive_recovery_key
from keycluster.node.kms.upkeep.backup.file import BackupFile
from keycluster.node.kms.upkeep.identity.access_keys import AccessKeySecret
from tests.support.node.kms.region_in_process import ACCOUNT, UNTIL_S, RegionInProcess, client_of, region_in_process
from tests.support.virtual_time import current_environment

EAST, WEST = "us-east-1", "eu-west-1"
RECOVERY_KEY = derive_recovery_key(bytes(32))
NEW_KEY = AccessKeySecret("AKIAEXAMPLEEXAMPLE34", "anothersecretanothersecret")


@asynccontextmanager
async def running_region(folder: Path, name: str, *, nodes: int = 1, archive=None) -> AsyncIterator[RegionInProcess]:
    """Yields a region of the newest version, in the new directory `folder`. Its nodes are n0, n1, …"""
    folder.mkdir()
    async with region_in_process(folder, name) as region:
        region.archive = archive
        await region.found("n0")
        for number in range(1, nodes):
            await region.join(f"n{number}", az="abc"[number % 3])
        await region.all_serve()
        yield region


@asynccontextmanager
async def linked_regions(folder: Path, *, nodes: int = 1) -> AsyncIterator[tuple[RegionInProcess, RegionInProcess]]:
    """Yields `EAST` and `WEST`, with an active link for `ACCOUNT`."""
    async with (
        running_region(folder / EAST, EAST, nodes=nodes) as east,
        running_region(folder / WEST, WEST, nodes=nodes) as west,
    ):
        await link(east, west)
        yield east, west


def operator_of(region: RegionInProcess):
    """Returns an async context manager for an operator's client of one running node."""
    return client_of(region, next(iter(region.running)))


async def link(one: RegionInProcess, other: RegionInProcess, accounts: Sequence[str] = (ACCOUNT,)) -> None:
    """Links two regions, and waits until both sides are active."""
    async with operator_of(one) as first, operator_of(other) as second:
        from_one = await first.offer_region_link(peer_region=other.name, accounts=accounts)
        from_other = await second.offer_region_link(peer_region=one.name, accounts=accounts)
        await first.accept_region_link(
            peer_region=other.name, offer=from_other.offer, fingerprint=from_other.fingerprint
        )
        await second.accept_region_link(peer_region=one.name, offer=from_one.offer, fingerprint=from_one.fingerprint)
    await until_state(one, other.name, LinkState.ACTIVE)
    await until_state(other, one.name, LinkState.ACTIVE)


async def until_state(region: RegionInProcess, peer: str, state: LinkState) -> None:
    """Waits until the link has this state on every running node."""

    def holds() -> bool:
        links = [load_link(running.node.member.consensus.view, peer) for running in region.running.values()]
        return all(found is not None and found.state is state for found in links)

    await region.until(holds)


async def until_described(region: RegionInProcess, condition: Callable[[RegionLink], bool]) -> RegionLink:
    """Waits until any node describes a link that meets the condition, and returns it."""
    with trio.fail_after(UNTIL_S):
        while True:
            for running in region.running.values():
                for described in running.node.duties.links.describe():
                    if condition(described):
                        return described
            await trio.sleep(0.01)  # A link's health changes without a step of consensus.


async def described(client, key_id, condition):
    with trio.fail_after(UNTIL_S):
        while True:
            try:
                if condition(key := (await client.describe_key(key_id=key_id)).key_metadata):
                    return key
            except errors.NotFoundException:
                pass
            await trio.sleep(0.01)


async def replicated(east, west, **kind):
    key_id = (await east.create_key(multi_region=True, **kind)).key_metadata.key_id
    await east.replicate_key(key_id=key_id, replica_region=WEST)
    await described(west, key_id, lambda key: key.key_state == "Enabled")
    return key_id


async def rotated(client, key_id):
    before = (await client.describe_key(key_id=key_id)).key_metadata.current_key_material_id
    await client.rotate_key_on_demand(key_id=key_id)
    return (await described(client, key_id, lambda key: key.current_key_material_id != before)).current_key_material_id


async def backup_of(client, path):
    key, environment = RECOVERY_KEY.for_nodes, current_environment()
    await client.set_recovery_key(public_key=key.public_key, authentication_key=key.authentication_key)
    begun = await client.create_backup()
    content = begun.head
    for number in range(begun.parts):
        content += (await client.read_backup(backup_id=begun.backup_id, number=number)).part
    path.write_bytes(content + sha256(content).digest())
    return BackupFile.read(path, environment.disk).open(
        RECOVERY_KEY, disk=environment.disk, entropy=environment.entropy
    )
