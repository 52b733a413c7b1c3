"""The guarantees that whole nodes give users while nodes join, leave, crash and restart."""

import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from keycluster.cli.common.output import CommandFailed, Output
from keycluster.cli.region.recovery import recover_region
from keycluster.cluster.environment import DEFAULT_LIMITS, ServeLimits
from keycluster.cluster.schema.region.members import MemberRole, load_member
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.schema.region.rotation import load_authority
from keycluster.cluster.store.errors import DiskFull
from keycluster.cluster.types import KeyId
from keycluster.node.common.identity.pki import AuthorityName
from keycluster.node.common.server_limits import NEWCOMERS
from keycluster.node.common.system.network import RealNetwork
from keycluster.node.kms.daemon import failure_of, open_folder
from keycluster.node.kms.upkeep.consensus.raft_driver import LogRetention
from tests.support.node.kms.region_in_process import RegionInProcess, region_in_process
from tests.support.virtual_time import InlineDisk, current_environment


async def three_voters(region: RegionInProcess) -> None:
    """n0 leads."""
    await region.found("n0", az="a")
    await region.join("n1", az="b")
    await region.join("n2", az="c")
    await region.all_serve(voters=3)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_write_is_seen_everywhere_when_it_returns(tmp_path: Path) -> None:
    """Contracts 1 and 2: any node accepts the write, and every serving node applies it before it returns."""
    async with region_in_process(tmp_path) as region:
        await three_voters(region)
        for name in ("n0", "n1", "n2"):
            key = await region.create_key(name)
            serving = [other for other in region.running if region.node(other).member.consensus.may_serve()]
            assert name in serving
            assert all(region.has(other, key) for other in serving)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_killed_leader_loses_nothing(tmp_path: Path) -> None:
    """Contract 4: acknowledged writes survive, a write in flight executes once, and the killed node catches up."""
    async with region_in_process(tmp_path) as region:
        await three_voters(region)
        before = await region.create_key("n1")
        leader = await region.leader()
        alive = next(name for name in region.running if name != leader)
        under_way: list[KeyId] = []

        async def create() -> None:
            under_way.append(await region.create_key(alive))

        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(create)
            await region.kill(leader)
        assert len(under_way) == 8
        assert await region.leader() != leader
        await region.start(leader)
        after = await region.create_key(leader)
        await region.all_serve()
        keys = [before, after, *under_way]
        assert all(region.stored(name, key) for name in region.running for key in keys)
        index = min(region.node(name).request_server.context.view.applied_index for name in region.running)
        digests = {region.node(name).member.stores.state.digest_at(index) for name in region.running}
        assert len(digests) == 1
        assert None not in digests


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_node_far_behind_gets_a_snapshot(tmp_path: Path) -> None:
    """Where the log is compacted the state is sent whole; afterwards no old copy of it lies around."""
    async with region_in_process(tmp_path) as region:
        await three_voters(region)
        for running in region.running.values():
            running.node.member.driver.retention = LogRetention(kept=8, slack=4)
        killed = region.node("n2")
        await region.until(lambda: not killed.member.driver.unwanted())  # A pending erasure would hide a missing one.
        old_key = await region.create_key("n2")
        await region.kill("n2")
        log_folder = killed.member.stores.folder / "log"

        def has_old_entry() -> bool:
            return any(old_key.encode() in path.read_bytes() for path in log_folder.iterdir())

        assert has_old_entry()
        stopped_at = killed.member.stores.log.last_index
        keys = [await region.create_key("n1")]  # Its place in the log is kept until it counts as dead.
        while region.node("n0").member.stores.log.first_index <= stopped_at + 1:
            keys.append(await region.create_key("n0"))
        await region.start("n2")
        await region.all_serve(voters=3)
        assert region.node("n2").member.stores.state.installed_index > stopped_at
        assert all(region.has("n2", key) for key in keys)
        assert region.has("n2", await region.create_key("n2"))
        stores = [region.node(name).member.stores for name in region.running]
        await region.until(lambda: not any(path.exists() for each in stores for path in each.leftovers))
        await region.until(lambda: not has_old_entry())


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_learner_serves_without_a_vote(tmp_path: Path) -> None:
    """It gets every entry and a lease, and counts for no majority."""
    async with region_in_process(tmp_path) as region:
        await region.found("n0")
        await region.join("n1", az="b", role=MemberRole.LEARNER)
        await region.all_serve(voters=1)
        key = await region.create_key("n1")
        assert region.has("n1", key)
        assert region.node("n0").member.replica.core.membership.learners == ("n1",)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_removed_voter_ends(tmp_path: Path) -> None:
    """The region goes on without it; it is told, and must not run on."""
    async with region_in_process(tmp_path) as region:
        await three_voters(region)
        await region.remove("n2", at="n1")
        failure = await region.failure_of("n2")
        assert isinstance(failure, ExceptionGroup)
        assert "was removed" in str(failure_of_node(region, "n2", failure))
        await region.all_serve(voters=2)
        assert region.has("n0", await region.create_key("n1"))


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_removed_leader_hands_over_first(tmp_path: Path) -> None:
    """No election timeout is needed, and no leader removes itself."""
    async with region_in_process(tmp_path) as region:
        await three_voters(region)
        await region.remove("n0", at="n0")
        await region.failure_of("n0")
        await region.all_serve(voters=2)
        assert await region.leader() != "n0"


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_stopping_leader_hands_over_and_answers(tmp_path: Path) -> None:
    """It hands over without an election timeout, and writes in flight at all nodes complete."""
    async with region_in_process(tmp_path) as region:
        await three_voters(region)
        term = region.node("n0").member.replica.core.term
        done: list[object] = []

        async def create(name: str) -> None:
            done.append(await region.create_key(name))

        async with trio.open_nursery() as nursery:
            for name in ("n0", "n0", "n1", "n2"):
                nursery.start_soon(create, name)
            stopping = region.node("n0")
            await region.until(lambda: stopping.member.consensus.statistics().under_way == 2)
            await region.stop("n0")
            assert not stopping.member.consensus.may_serve()
            assert any(region.node(name).member.replica.core.is_leader for name in ("n1", "n2"))
        assert len(done) == 4
        assert region.node("n1").member.replica.core.term == term + 1


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("name", ["n0", "n2"])
async def test_a_node_that_moved_is_found_at_its_new_addresses(tmp_path: Path, name: str) -> None:
    """Peers dial the old addresses until its row is updated. It sends the update although no one can reach it."""
    async with region_in_process(tmp_path) as region:
        await three_voters(region)
        await region.stop(name)
        config = region.move(name)
        key = await region.create_key("n1")
        await region.start(name)
        await region.all_serve(voters=3)
        assert region.has(name, key)
        new = (config.peer.advertised, config.native.advertised, config.aws.advertised)

        def known_at(other: str) -> tuple[str, str, str] | None:
            row = load_member(region.node(other).member.stores.state.view, config.node)
            return None if row is None else (row.peer_address, row.native_address, row.aws_address)

        await region.until(lambda: all(known_at(other) == new for other in region.running))


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_lone_node_that_moved_says_so_too(tmp_path: Path) -> None:
    """It leads, and joiners are told where it is."""
    async with region_in_process(tmp_path) as region:
        await region.found("n0")
        await region.stop("n0")
        config = region.move("n0")
        await region.start("n0")
        view = region.node("n0").member.stores.state.view

        def is_there() -> bool:
            row = load_member(view, config.node)
            return row is not None and row.peer_address == config.peer.advertised

        await region.until(is_there)
        await region.join("n1", az="b")
        await region.all_serve(voters=2)


@pytest.mark.slow
async def test_clients_trust_a_node_that_moved_to_another_host(tmp_path: Path) -> None:
    """They check the names in its certificate, which was issued for the old one."""
    async with region_in_process(tmp_path) as region:
        await region.found("n0")
        await region.stop("n0")
        config = region.move("n0", host="127.0.0.2")
        await region.start("n0")
        authority = load_authority(region.node("n0").member.stores.state.view, AuthorityName.CLIENT)
        assert authority is not None
        stream = await RealNetwork().dial_native(config.native.advertised, client_ca=authority.certificate)
        await stream.aclose()


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_who_stops_holds_up_no_write(tmp_path: Path) -> None:
    """A node that exited holding a lease would delay writes by up to L, so neither leader nor follower leaves one."""
    async with region_in_process(tmp_path) as region:
        await three_voters(region)
        for name in ("n1", "n0"):
            await region.all_serve()
            ended, others = region.node(name).member, [other for other in region.running if other != name]
            await region.stop(name)
            assert ended._lease_left_s() == 0
            await region.until(lambda name=name, others=others: not _is_waited_for(region, name, others))
            await region.start(name)
            await region.all_serve(voters=3)


def _is_waited_for(region: RegionInProcess, name: str, others: list[str]) -> bool:
    members = [region.node(other).member for other in others]
    return any(name in member.replica.holders(member._clock.now()) for member in members)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_full_disk_holds_a_node_up(tmp_path: Path) -> None:
    """It keeps serving while its lease lasts, reports the problem, and catches up once there is space."""
    async with region_in_process(tmp_path) as region:
        disk, environment = FullDisk(), current_environment()
        region.environments["n2"] = replace(environment, disk=disk)
        await three_voters(region)
        disk.is_full = True
        member = region.node("n2").member
        assert member.consensus.may_serve()
        key = await region.create_key("n0")
        assert any("is full" in warning for warning in member.consensus.status().warnings)
        assert not region.has("n2", key)
        disk.is_full = False
        await region.until(lambda: region.has("n2", key))
        await region.all_serve(voters=3)
        await region.until(lambda: not any("is full" in warning for warning in member.consensus.status().warnings))


class NotedNetwork(RealNetwork):
    """Records the connection limits of its ports."""

    def __init__(self) -> None:
        super().__init__()
        self.connections_max: dict[str, int] = {}

    async def serve_peers(self, *arguments: Any, limits: ServeLimits = DEFAULT_LIMITS, **named: Any) -> None:
        self.connections_max["peer"] = limits.connections_max
        await super().serve_peers(*arguments, limits=limits, **named)

    async def serve_native(self, *arguments: Any, limits: ServeLimits = DEFAULT_LIMITS, **named: Any) -> None:
        self.connections_max["native"] = limits.connections_max
        await super().serve_native(*arguments, limits=limits, **named)

    async def serve_plain(self, *arguments: Any, limits: ServeLimits = DEFAULT_LIMITS, **named: Any) -> None:
        self.connections_max["aws"] = limits.connections_max
        await super().serve_plain(*arguments, limits=limits, **named)


@pytest.mark.slow
async def test_each_port_takes_as_many_connections_as_configured(tmp_path: Path) -> None:
    """The limit is each section's `connections_max`. The servers themselves reject the last connections."""
    async with region_in_process(tmp_path) as region:
        network, environment = NotedNetwork(), current_environment()
        region.environments["n0"] = replace(environment, network=network)
        await region.found("n0")
        config = region.node("n0").config
    assert network.connections_max == {
        "peer": config.peer.connections_max,
        "native": config.native.connections_max + NEWCOMERS,
        "aws": config.aws.connections_max + NEWCOMERS,
    }


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_rolled_back_node_ends(tmp_path: Path) -> None:
    """It acknowledged more than its disk holds: it may neither vote nor serve (security.md, 5)."""
    async with region_in_process(tmp_path) as region:
        await three_voters(region)
        await region.create_key("n0")
        await region.kill("n2")
        shutil.copytree(region.data("n2"), tmp_path / "copy")
        await region.start("n2")
        await region.all_serve(voters=3)
        for _ in range(3):  # Each write carries the node's acknowledgement of the previous one.
            await region.create_key("n0")
        await region.kill("n2")
        shutil.rmtree(region.data("n2"))
        shutil.copytree(tmp_path / "copy", region.data("n2"))
        await region.start("n2")
        assert "rolled back" in str(failure_of_node(region, "n2", await region.failure_of("n2")))


@pytest.mark.slow
async def test_a_rolled_back_sole_voter_starts_again_only_after_a_recovery(tmp_path: Path, capsys) -> None:
    """At the later starts, the standby that noticed the rollback is down."""
    async with region_in_process(tmp_path) as region:
        await region.found("n0")
        await region.join("n1", az="b", role=MemberRole.LEARNER)
        await region.all_serve(voters=1)
        kept = await region.create_key("n0")
        await region.kill("n0")
        shutil.copytree(region.data("n0"), tmp_path / "copy")
        await region.start("n0")
        await region.all_serve(voters=1)
        for _ in range(3):
            await region.create_key("n0")
        await region.kill("n0")
        shutil.rmtree(region.data("n0"))
        shutil.copytree(tmp_path / "copy", region.data("n0"))
        await region.start("n0")
        assert "wasn't rolled back" in failure_of_node(region, "n0", await region.failure_of("n0")).hint
        await region.kill("n1")
        config, environment = region.config("n0"), current_environment()

        def recover(accepts_loss: bool) -> None:
            options = {"config_file": tmp_path / "n0.toml", "environment": environment, "output": Output(json=False)}
            recover_region(config, is_agreed=True, accepts_loss=accepts_loss, **options)

        with pytest.raises(CommandFailed, match="nothing was changed, because this node's disk was rolled back"):
            await trio.to_thread.run_sync(recover, False)
        assert "ROLLED BACK" in capsys.readouterr().out
        with pytest.raises(CommandFailed, match="it was rolled back"):
            open_folder(config, environment=environment)

        await trio.to_thread.run_sync(recover, True)
        open_folder(config, environment=environment).close()
        await region.start("n0")
        await region.all_serve(voters=1)
        assert region.has("n0", kept)
        assert load_region(region.node("n0").member.consensus.view).held_before, "applications aren't kept out"


def failure_of_node(region: RegionInProcess, name: str, failure: BaseException) -> CommandFailed:
    """Handles the failure as the node's process would, and returns the one with which that exits."""
    assert isinstance(failure, BaseExceptionGroup)
    return failure_of(SimpleNamespace(config=region.config(name)), failure)


class FullDisk(InlineDisk):
    """A disk that is temporarily full."""

    is_full = False

    async def run[T](self, work: Callable[[], T]) -> T:
        if self.is_full:
            raise DiskFull(Path("log.db"), "FullError: database or disk is full")
        return await super().run(work)
