"""`region recover` admits applications at once only if the archive shows that the survivor lacks no write."""

from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial

import pytest
import trio

from keycluster.cli.common.output import CommandFailed, Output
from keycluster.cli.region.recovery import recover_region
from keycluster.cluster.schema.region.archive import load_archive
from keycluster.cluster.schema.region.members import MemberRole
from keycluster.cluster.schema.region.records import load_region
from keycluster.node.config import ArchiveConfig
from keycluster.node.system.environment import real_environment
from tests.support.node.linked_regions import EAST, RECOVERY_KEY, operator_of, running_region

pytestmark = pytest.mark.slow


@asynccontextmanager
async def lost_voter(folder, *, is_stale):
    """Yields a stopped region, of which only the learner n1 is left."""
    async with running_region(folder / "region", EAST, archive=ArchiveConfig(folder / "archive")) as region:
        await region.join("n1", az="b", role=MemberRole.LEARNER)
        await region.all_serve(voters=1)
        view = region.node("n0").member.consensus.view
        async with operator_of(region) as client:
            key = RECOVERY_KEY.for_nodes
            await client.set_recovery_key(public_key=key.public_key, authentication_key=key.authentication_key)
            key_id = (await client.create_key()).key_metadata.key_id
            await client.encrypt(key_id=key_id, plaintext=b"this waits for the archive")
            if is_stale:
                await region.kill("n1")
            await client.disable_key(key_id=key_id)
        index = view.applied_index
        await region.until(lambda: load_archive(view).chain.end >= index)
        for name in list(region.running):
            await region.kill(name)
        yield region


async def recover(region, *, accepts_loss, **settings):
    options = {"config_file": region.config_file("n1"), "environment": real_environment(), "output": Output(json=False)}
    config = replace(region.config("n1"), **settings)
    await trio.to_thread.run_sync(partial(recover_region, config, is_agreed=True, accepts_loss=accepts_loss, **options))


async def keeps_applications_out(region):
    await region.start("n1")
    await region.all_serve(voters=1)
    return bool(load_region(region.node("n1").member.consensus.view).held_before)


async def test_a_survivor_that_lacks_an_archived_revocation_needs_the_loss_accepted(tmp_path):
    async with lost_voter(tmp_path, is_stale=True) as region:
        with pytest.raises(CommandFailed, match="the archive has later writes"):
            await recover(region, accepts_loss=False)
        await recover(region, accepts_loss=True)
        assert await keeps_applications_out(region)
        assert load_region(region.node("n1").member.consensus.view).contested_timeline


async def test_an_archive_that_is_not_compared_is_no_all_clear(tmp_path):
    async with lost_voter(tmp_path, is_stale=False) as region:
        for archive in (None, ArchiveConfig(tmp_path / "unmounted")):
            with pytest.raises(CommandFailed, match="the archive may have later writes"):
                await recover(region, accepts_loss=False, archive=archive)
        await recover(region, accepts_loss=True, archive=None)
        assert await keeps_applications_out(region)


@pytest.mark.parametrize("accepts_loss", [False, True])
async def test_a_survivor_that_seems_current_serves_at_once_unless_the_operator_knows_of_a_loss(tmp_path, accepts_loss):
    async with lost_voter(tmp_path, is_stale=False) as region:
        await recover(region, accepts_loss=accepts_loss)
        assert await keeps_applications_out(region) == accepts_loss
