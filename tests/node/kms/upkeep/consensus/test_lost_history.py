"""A leader stops if a member has committed entries that it lacks, whatever has happened since the rollback."""

import shutil

import pytest

from keycluster.cluster.consensus.witness import RolledBack
from keycluster.cluster.schema.region.members import MemberRole
from keycluster.node.kms.upkeep.consensus.raft_driver import LogRetention
from tests.support.node.kms.region_in_process import region_in_process
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


async def start_voter(region):
    await region.start("a")
    await region.until(region.node("a").member.consensus.may_serve)


async def region_with_standby(region):
    await region.found("a")
    await region.join("b", az="b", role=MemberRole.LEARNER)
    await region.all_serve(voters=1)


async def write_and_compact(region):
    member = region.node("a").member
    member.driver.retention = LogRetention(kept=1, kept_longest=1, slack=1)
    for _ in range(8):
        await region.create_key("a")
    end = member.stores.log.last_index
    await region.create_key("a")
    await until(lambda: member.stores.log.first_index >= end)


@pytest.mark.parametrize("since", ["idle", "writes", "compaction"])
@pytest.mark.parametrize("starts", [1, 3])
async def test_a_rolled_back_voter_stops_when_its_standby_returns(tmp_path, starts, since):
    """The copy is of a stopped node, so the voter's first start reuses the term of the lost entries."""
    async with region_in_process(tmp_path) as region:
        await region_with_standby(region)
        await region.kill("a")
        shutil.copytree(region.data("a"), tmp_path / "copy")
        await start_voter(region)
        await region.all_serve(voters=1)
        lost = [await region.create_key("a") for _ in range(4)]
        await region.kill("b")
        await region.kill("a")
        shutil.rmtree(region.data("a"))
        (tmp_path / "copy").rename(region.data("a"))

        for _ in range(starts - 1):
            await start_voter(region)
            await region.kill("a")
        await start_voter(region)
        if since == "writes":
            for _ in range(8):
                await region.create_key("a")
        elif since == "compaction":
            await write_and_compact(region)
        await region.start("b")

        assert (await region.failure_of("a")).subgroup(RolledBack)
        assert all(region.stored("b", key) for key in lost)


async def test_a_standby_that_has_only_missed_terms_and_entries_catches_up(tmp_path):
    async with region_in_process(tmp_path) as region:
        await region_with_standby(region)
        await region.kill("b")
        await region.create_key("a")
        await region.kill("a")
        await start_voter(region)
        await write_and_compact(region)
        key = await region.create_key("a")
        await region.start("b")
        await region.all_serve(voters=1)
        assert region.has("b", key)
