"""A region's version: whole nodes in one process, some of which know only an older version."""

from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import trio

from keycluster.cluster.schema.commands import encode_command, region_caller
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.clock import Tick
from keycluster.cluster.schema.region.members import MemberRole, load_member
from keycluster.cluster.schema.region.records import region_version
from keycluster.cluster.store.errors import StoreDamaged
from keycluster.cluster.types import NodeId
from keycluster.cluster.versions import FIRST, FIXES, KNOWN, OLDEST_SERVED, Versions
from keycluster.node.common.concurrency.actors import describe
from keycluster.node.common.seals.sealing import open_secrets
from keycluster.node.common.seals.source import open_seal
from keycluster.node.kms import member
from keycluster.node.kms.monitoring.snapshot import NO_LEASE, OLD_STATE
from keycluster.node.kms.upkeep.consensus.interface import NoLeader
from keycluster.node.kms.upkeep.consensus.raft_driver import LogRetention
from keycluster.node.kms.upkeep.data_directory import open_stores
from keycluster.node.kms.upkeep.membership import joining, version_raiser
from keycluster.node.kms.upkeep.membership.joining import JoinFailed
from tests.support.node.kms.region_in_process import RegionInProcess, region_in_process, why_not_ready
from tests.support.virtual_time import current_environment

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

OLDER = Versions(FIRST, OLDEST_SERVED)
SKIPPED = Versions(FIRST, OLDEST_SERVED - 1)
NODES = ("n0", "n1", "n2")


def version_at(region: RegionInProcess, name: str) -> int:
    return region_version(region.node(name).member.stores.state.view)


def noted(region: RegionInProcess, name: str) -> int:
    """Returns the data directory's version according to `node.sealed`."""
    config, environment = region.node(name).config, current_environment()
    seal = open_seal(config, disk=environment.disk)
    secrets = open_secrets(seal, region=config.region, node=config.node, data=config.data, disk=environment.disk)
    return secrets.version


def warnings(region: RegionInProcess, name: str) -> str:
    return " ".join(region.node(name).member.consensus.status().warnings)


async def test_version_rises_once_every_member_knows_it(tmp_path: Path) -> None:
    """An older release and a member that is down both hold it back, and operators are told which."""
    async with region_in_process(tmp_path) as region:
        region.versions = dict.fromkeys(("n0", "n1", "n2"), OLDER)
        await region.found("n0")
        await region.join("n1", az="b")
        await region.join("n2", az="c")
        await region.all_serve()
        del region.versions["n0"], region.versions["n1"]
        for name in ("n0", "n1"):
            await region.stop(name)
            await region.start(name)
            await region.all_serve(voters=3)
        await region.until(lambda: f"n2 (supports {OLDER})" in warnings(region, "n0"))
        await region.stop("n2")
        await region.until(lambda: "n2 (not connected)" in warnings(region, "n0"))
        await region.create_key("n0")
        assert {version_at(region, name) for name in region.running} == {OLDEST_SERVED}
        assert noted(region, "n0") == OLDEST_SERVED
        del region.versions["n2"]
        await region.start("n2")
        await region.until(lambda: all(version_at(region, name) == KNOWN.newest for name in region.running))
        assert [noted(region, name) for name in region.running] == [KNOWN.newest] * 3
        assert "version" not in warnings(region, "n0")
        await region.create_key("n2")


async def test_version_rises_as_far_as_all_members_can_follow(tmp_path: Path) -> None:
    """Where a release was skipped at some nodes, the others are awaited for the rest of the way."""
    async with region_in_process(tmp_path) as region:
        region.versions = {"n0": OLDER, "n1": OLDER}
        await region.found("n0")
        await region.join("n1", az="b")
        await region.all_serve()
        for name, versions in (("n0", Versions(FIRST, KNOWN.newest + 1)), ("n1", KNOWN)):
            region.versions[name] = versions
            await region.stop(name)
            await region.start(name)
        await region.until(lambda: version_at(region, "n0") == KNOWN.newest)
        await region.until(lambda: f"n1 (supports {KNOWN})" in warnings(region, "n0"))


@pytest.mark.parametrize("versions", [OLDER, SKIPPED], ids=str)
async def test_older_release_is_turned_away_after_the_rise(tmp_path: Path, versions: Versions) -> None:
    async with region_in_process(tmp_path) as region:
        await region.found("n0", version=OLDEST_SERVED)
        await region.join("n1", az="b", role=MemberRole.LEARNER)
        await region.all_serve(voters=1)
        await region.until(lambda: version_at(region, "n0") == version_at(region, "n1") == KNOWN.newest)
        await region.stop("n1")
        region.versions["n1"] = versions
        await region.start("n1")
        assert "install a newer one" in describe(await region.failure_of("n1"))
        await region.create_key("n0")


async def test_joiner_of_an_older_release_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It says so before the token is used up."""
    async with region_in_process(tmp_path) as region:
        await region.found("n0", version=OLDEST_SERVED)
        await region.until(lambda: version_at(region, "n0") == KNOWN.newest)
        with monkeypatch.context() as patch:
            patch.setattr(joining, "KNOWN", OLDER)
            with pytest.raises(JoinFailed, match="the new node doesn't support"):
                await region.join("n1", az="b")


async def test_region_of_one_node_rises_by_itself(tmp_path: Path) -> None:
    """It keeps the version across restarts."""
    async with region_in_process(tmp_path) as region:
        await region.found("n0", version=OLDEST_SERVED)
        await region.until(lambda: version_at(region, "n0") == KNOWN.newest)
        await region.stop("n0")
        await region.start("n0")
        assert version_at(region, "n0") == region.node("n0").member.region_version() == KNOWN.newest


async def test_snapshot_of_a_newer_version_is_noted_before_it_is_installed(tmp_path: Path) -> None:
    """A new member may get the rise by a snapshot instead of the log."""
    async with region_in_process(tmp_path) as region:
        await region.found("n0", version=OLDEST_SERVED)
        await region.until(lambda: version_at(region, "n0") == KNOWN.newest)
        region.node("n0").member.driver.retention = LogRetention(kept=0, kept_longest=0, slack=1)
        stores = region.node("n0").member.stores
        while stores.log.first_index < 4:
            await region.create_key("n0")
        await region.join("n1", az="b", role=MemberRole.LEARNER)
        await region.all_serve(voters=1)
        assert region.node("n1").member.stores.state.installed_index > 0
        assert version_at(region, "n1") == region.node("n1").member.region_version() == noted(region, "n1")
        assert noted(region, "n1") == KNOWN.newest


async def test_a_node_in_the_new_version_has_its_own_log_and_key(tmp_path: Path) -> None:
    """Another node's log doesn't open in its directory, so swapping logs can't make a voter forget its vote."""
    async with region_in_process(tmp_path) as region:
        await region.found("n0", version=OLDEST_SERVED)
        config = region.node("n0").config
        row = partial(load_member, region.node("n0").member.stores.state.view, NodeId("n0"))
        await region.until(lambda: bool(row().hybrid_key))
        registered = row().hybrid_key
    environment = current_environment()
    seal = open_seal(config, disk=environment.disk)
    secrets = open_secrets(seal, region=config.region, node=config.node, data=config.data, disk=environment.disk)
    assert secrets.hybrid_public == registered
    stores = open_stores(config, secrets, environment=environment)
    stores.log.close()
    stores.state.close()
    with pytest.raises(StoreDamaged, match="this is the log of node n0"):
        open_stores(replace(config, node=NodeId("n1")), secrets, environment=environment)


async def test_one_members_hold_binds_the_leader(tmp_path: Path) -> None:
    """Even a learner's. A hold that comes too late doesn't keep its node out."""
    held = OLDEST_SERVED
    async with region_in_process(tmp_path) as region:
        region.versions = {"n0": OLDER}
        await region.found("n0")
        await region.join("n1", az="b", role=MemberRole.LEARNER)
        await region.all_serve(voters=1)
        await region.restart_with_hold("n1", held)
        del region.versions["n0"]
        await region.restart_with_hold("n0", None)
        await trio.sleep(5 * version_raiser.LOOK_EVERY_S)
        assert version_at(region, "n0") == noted(region, "n0") == held
        await region.until(lambda: f"held in version {held} by hold_version on n1;" in warnings(region, "n0"))
        assert all(fix in warnings(region, "n0") for fix in FIXES)

        await region.restart_with_hold("n1", None)
        await region.until(lambda: version_at(region, "n1") == KNOWN.newest)
        await region.restart_with_hold("n1", held)
        await region.all_serve(voters=1)
        assert "has no effect" in warnings(region, "n1")


async def stopped_in_a_skipped_version(region: RegionInProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    """Leaves three voters' data, with a key that n2 has missed."""
    with monkeypatch.context() as patch:
        for module in (member, version_raiser):
            patch.setattr(module, "OLDEST_SERVED", FIRST)
        region.versions = dict.fromkeys(NODES, SKIPPED)
        await region.found("n0")
        await region.join("n1", az="b")
        await region.join("n2", az="c")
        await region.all_serve()
        await region.stop("n2")
        await region.create_key("n0")
        for name in NODES[:2]:
            await region.stop(name)


async def test_older_data_is_served_once_a_majority_has_this_release(tmp_path: Path, monkeypatch) -> None:
    """A dead member doesn't hold that up, and a lagging one applies its log first."""
    async with region_in_process(tmp_path) as region:
        await stopped_in_a_skipped_version(region, monkeypatch)
        region.versions = {}
        await region.start("n2")
        await trio.sleep(10)
        assert f"until the region is upgraded from version {SKIPPED.newest} to {OLDEST_SERVED}" in warnings(
            region, "n2"
        )
        assert "majority" in warnings(region, "n2")
        assert why_not_ready(region, "n2") == OLD_STATE
        await region.start("n1")
        await region.until(region.node("n2").member.consensus.may_serve)
        assert version_at(region, "n2") == OLDEST_SERVED
        assert len(region.node("n2").member.stores.state.view.scan(Table.KEYS, limit=9)) == 1
        await region.create_key("n2")
        await region.start("n0")
        await region.until(lambda: all(version_at(region, name) == KNOWN.newest for name in NODES))


async def test_a_new_node_without_state_does_not_ask_for_an_upgrade(tmp_path: Path, monkeypatch) -> None:
    """It was admitted, but can't reach its peers."""
    async with region_in_process(tmp_path) as region:
        await region.found("n0")
        await region.all_serve()
        with monkeypatch.context() as patch:
            patch.setattr(region, "start", lambda _name: region.kill("n0"))
            await region.join("n1", az="b")
        await region.start("n1")
        assert why_not_ready(region, "n1") == NO_LEASE


async def test_a_node_that_skips_a_release_leaves_the_others_alone(tmp_path: Path, monkeypatch) -> None:
    """They keep their quorum, and the node can still go back."""
    async with region_in_process(tmp_path) as region:
        await stopped_in_a_skipped_version(region, monkeypatch)
        del region.versions["n2"]
        for name in NODES:
            await region.start(name)
        await trio.sleep(20)
        assert [running.failure for running in region.running.values()] == [None] * 3
        assert region.node("n2").member.peers.connected() == []
        assert region.node("n0").member.peers.connected() == ["n1"]
        assert noted(region, "n2") == SKIPPED.newest


async def test_a_node_neither_serves_nor_proposes_while_others_hold_an_older_version(tmp_path: Path, monkeypatch):
    """It has a leader and a lease."""
    async with region_in_process(tmp_path) as region:
        await stopped_in_a_skipped_version(region, monkeypatch)
        region.versions = {"n0": OLDER}
        await region.start("n0")
        await region.restart_with_hold("n0", SKIPPED.newest)
        await region.start("n1")
        consensus = region.node("n1").member.consensus
        await region.until(lambda: consensus.leader is not None)
        await trio.sleep(10)
        assert (version_at(region, "n1"), consensus.may_serve()) == (SKIPPED.newest, False)
        assert "by hold_version on n0" in warnings(region, "n1")
        with pytest.raises(NoLeader):
            await consensus.propose(encode_command(Tick(), region_caller("n1")))
        await region.restart_with_hold("n0", None)
        await region.until(consensus.may_serve)
