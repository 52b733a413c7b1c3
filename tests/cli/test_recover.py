"""`region recover` admits applications at once only if nothing shows that the survivor may lack a write."""

import shutil
import time
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from keycluster.cli.common.output import CommandFailed, Output
from keycluster.cli.region.recovery import recover_region
from keycluster.cluster.schema.region.archive import load_archive
from keycluster.cluster.schema.region.clock import applied_time
from keycluster.cluster.schema.region.members import MemberRole
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.types import SECOND
from keycluster.node.common.system.environment import RealDisk, real_environment
from keycluster.node.kms.config import ArchiveConfig
from keycluster.node.kms.upkeep.consensus.peer_histories import read_reports
from keycluster.node.kms.upkeep.membership.quorum_witness import saw_quorum_go
from tests.support.node.kms.linked_regions import EAST, RECOVERY_KEY, operator_of, running_region
from tests.support.waiting import until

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
        await region.kill("n0")
        if not is_stale:
            await region.stop("n1")
        yield region


async def recover(region, name="n1", *, accepts_loss, **settings):
    options = {"config_file": region.config_file(name), "environment": real_environment(), "output": Output(json=False)}
    config = replace(region.config(name), **settings)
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


@pytest.mark.parametrize("leave", ["stop", "kill"])
async def test_a_node_that_left_before_the_quorum_is_not_trusted_even_after_a_start(tmp_path, leave):
    async with running_region(tmp_path / "region", EAST, nodes=3) as region:
        await getattr(region, leave)("n1")
        await region.create_key("n0")
        for name in ("n0", "n2"):
            await region.kill(name)
        await region.start("n1")
        await region.stop("n1")
        with pytest.raises(CommandFailed, match="wasn't serving when the majority was lost"):
            await recover(region, accepts_loss=False)
        await recover(region, accepts_loss=True)
        assert await keeps_applications_out(region)


async def test_the_last_node_of_a_planned_shutdown_is_not_trusted(tmp_path):
    """The others start first afterwards, and may revoke something."""
    async with running_region(tmp_path / "region", EAST, nodes=3) as region:
        for name in ("n0", "n2", "n1"):
            await region.stop(name)
        with pytest.raises(CommandFailed, match="shut down cleanly"):
            await recover(region, accepts_loss=False)


async def test_a_witness_is_trusted_after_a_restart_but_not_once_the_quorum_may_have_returned(tmp_path):
    async with running_region(tmp_path / "region", EAST, nodes=3) as region:

        def is_trusted(later_s=0):
            clock = SimpleNamespace(wall=lambda: time.time_ns() + later_s * SECOND)
            return saw_quorum_go(region.data("n1"), RealDisk(), clock)

        await region.node("n1").member.quorum_witness.look()
        for name in ("n0", "n2"):
            await region.kill(name)
        await until(is_trusted)
        await region.kill("n1")
        await region.start("n1")
        await region.node("n1").member.quorum_witness.look()
        assert (is_trusted(), is_trusted(later_s=7_200)) == (True, False)
        await region.start("n0")
        await until(lambda: not is_trusted())


@pytest.mark.parametrize("name", ["n0", "n1", "standby"])
async def test_after_a_fork_no_member_passes_for_complete(tmp_path, name):
    """Two voters are rolled back and serve. The standby's return stops only the one that leads."""
    voters = ("n0", "n1")
    async with running_region(tmp_path / "region", EAST, nodes=2) as region:

        async def start_voters():
            for voter in voters:
                await region.start(voter)
            await region.all_serve(voters=2)

        await region.join("standby", az="c", role=MemberRole.LEARNER)
        await region.all_serve(voters=2)
        for voter in voters:
            await region.kill(voter)
            shutil.copytree(region.data(voter), tmp_path / voter)
        await start_voters()
        await region.create_key("n0")
        lost_at = applied_time(region.node("standby").member.consensus.view)
        for each in ("standby", *voters):
            await region.kill(each)
        for voter in voters:
            shutil.rmtree(region.data(voter))
            (tmp_path / voter).rename(region.data(voter))
        await start_voters()
        for _ in range(3):
            await region.create_key("n0")
        leader = await region.leader()
        forked_at = applied_time(region.node(leader).member.consensus.view)
        await region.start("standby")
        await region.failure_of(leader)
        heard = {"standby": leader} | dict.fromkeys(voters, "standby")
        await until(lambda: all(peer in read_reports(region.data(each), RealDisk()) for each, peer in heard.items()))
        for each in list(region.running):
            await region.kill(each)

        with pytest.raises(CommandFailed, match="had writes that this node lacks"):
            await recover(region, name, accepts_loss=False)
        await recover(region, name, accepts_loss=True)
        await region.start(name)
        await region.all_serve(voters=1)
        replays_from = load_region(region.node(name).member.consensus.view).backup_time
        # The standby's log may have had an entry, such as a tick, that it hadn't applied yet.
        assert lost_at <= replays_from < forked_at if name == "standby" else 1 < replays_from < lost_at
