"""A region whose disks were all rolled back serves no application, if its archive proves that. Simulated machines."""

import pytest
import trio

from keycluster.cluster.schema.region.archive import ArchivedSegment
from keycluster.cluster.schema.region.clock import applied_time
from keycluster.cluster.schema.region.members import MemberRole
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.types import SECOND
from keycluster.node.kms.upkeep.archive import archiver, names, segment
from keycluster.node.kms.upkeep.backup.producer import current_recovery_key
from keycluster.simulations.region.environment.objects import Outage
from tests.support.node.kms.archive_scene import ALONE, play, shorten_logs, soon

pytestmark = pytest.mark.slow


async def cold_start(scene, disks=None, *, without=None):
    """Returns whether any node has served without the hold."""
    nodes, holds = [node for node in scene.region.nodes.values() if node is not without], {}
    for node in nodes:
        node.crash()
    for node in nodes:
        await node.is_gone()
        if disks is not None:
            for path in node.disk.files():
                node.disk.remove(path)
            node.disk.fill(disks[node])
    for node in nodes:
        scene.region.start_now(node)
    with trio.fail_after(30):
        while len(holds) < len(nodes):
            for node in filter(lambda one: one.serves, nodes):
                holds.setdefault(node, load_region(node.running.member.consensus.view).held_before)
            await trio.sleep(0.001)
    return not all(holds.values())


@pytest.mark.parametrize("is_forged", [False, True])
def test_only_the_regions_own_segments_stop_it(is_forged, monkeypatch):
    async def body(scene):
        await scene.caught_up()
        disks, timeline = {node: node.disk.files() for node in scene.region.up()}, scene.archive.timeline
        with monkeypatch.context() as patch:
            if is_forged:
                patch.setattr(segment, "MAC_LABEL", b"without the key")
            for _ in range(3):
                await scene.caught_up()
        assert await cold_start(scene, disks) == is_forged
        await soon(lambda: scene.archive.timeline != timeline and scene.archive.chain)
        assert load_region(scene.region.view()).contested_timeline == timeline
        scene.region.checks.failures.clear()  # They rightly report that the nodes have lost entries.

    play(body)


@pytest.mark.parametrize("meanwhile", ["nothing", "a restart", "many writes"])
def test_a_rollback_is_found_once_a_late_store_responds(meanwhile):
    """Safety rule 6. The nodes serve until then, and their logs grow past the lost entries."""

    async def body(scene):
        key = await scene.caught_up()
        disks, timeline = {node: node.disk.files() for node in scene.region.up()}, scene.archive.timeline
        await trio.sleep(1)
        revoked_at = applied_time(scene.region.view())
        await scene.client.disable_key(key_id=key)
        for _ in range(2):
            await scene.caught_up()
        scene.store.outage = Outage.REFUSES
        assert await cold_start(scene, disks)
        if meanwhile == "many writes":
            shorten_logs(scene)
        for _ in range(100 if meanwhile == "many writes" else 20):
            await scene.create_key()
        if meanwhile == "a restart":
            assert await cold_start(scene)
        scene.store.outage = None
        await soon(lambda: load_region(scene.region.view()).held_before)
        region = load_region(scene.region.view())
        assert region.contested_timeline == timeline
        assert 0 < region.backup_time <= revoked_at
        scene.region.checks.failures.clear()  # They rightly report that the nodes have lost entries.

    play(body)


def test_a_late_store_that_has_pruned_the_old_disks_segments_gives_the_whole_replay(monkeypatch):
    for interval in ("CHECK_EVERY_S", "PRUNE_EVERY_S"):
        monkeypatch.setattr(archiver, interval, 5)

    async def body(scene):
        await scene.region.operate("ConfirmTime")
        await scene.caught_up()
        await trio.sleep(3)
        disks, lost_from = {node: node.disk.files() for node in scene.region.up()}, applied_time(scene.region.view())
        for _ in range(6):
            await scene.caught_up()
            await scene.let_days_pass(1)
        await trio.sleep(11)
        scene.store.outage = Outage.REFUSES
        assert await cold_start(scene, disks)
        scene.store.outage = None
        await soon(lambda: load_region(scene.region.view()).held_before)
        assert load_region(scene.region.view()).backup_time <= lost_from
        scene.region.checks.failures.clear()

    play(body, keep_days=2, shape=ALONE)


def test_a_clone_of_a_running_region_stops_nothing_although_every_node_restarts():
    async def body(scene):
        await scene.come_to_rest()
        await scene.caught_up()
        await trio.sleep(10)
        leader = scene.region.leader().running.archiver
        writer, destination = leader._segments, leader.destination
        await writer.flush()
        await trio.sleep(2)
        archive, view = scene.archive, scene.region.view()
        content = await writer._read(archive.chain.end + 1)
        first, last = content.entries[0].index, content.entries[-1].index
        position = ArchivedSegment(names.new_id(writer._entropy), archive.chain.end_id, first, last)
        clones = segment.seal_segment(
            content,
            origin=destination.origin(archive),
            position=position,
            snapshot=archive.chain.snapshot,
            version=load_region(view).version,
            time=applied_time(view) + 1,
            key=current_recovery_key(view, writer._keyring),
            entropy=writer._entropy,
        )
        await destination.create(archive, names.segment_name(position), clones)
        scene.store.outage = Outage.REFUSES
        for _ in range(3):
            await scene.create_key()
        for node in list(scene.region.up()):
            await scene.restart(node)
        scene.store.outage = None
        await soon(lambda: scene.archive.timeline != archive.timeline and scene.archive.chain)
        assert not load_region(scene.region.view()).held_before
        scene.region.checks.failures.clear()  # The leader logs the clone as an error.

    play(body)


def test_a_clone_that_writes_after_the_start_stops_nothing():
    """The lost writes stand in for a clone's, because the nodes seem to have started before them."""

    async def body(scene):
        await scene.caught_up()
        disks, timeline = {node: node.disk.files() for node in scene.region.up()}, scene.archive.timeline
        cloned_at = scene.archive.time
        for _ in range(2):
            await scene.caught_up()
        scene.store.outage = Outage.REFUSES
        assert await cold_start(scene, disks)
        for node in scene.region.up():
            node.running.archiver._started = cloned_at - 60 * SECOND
        scene.store.outage = None
        await soon(lambda: scene.archive.timeline != timeline and scene.archive.chain)
        assert not load_region(scene.region.view()).held_before
        scene.region.checks.failures.clear()

    play(body)


def test_the_loss_of_one_sessions_revocation_is_detected():
    """The revocation writes the same tables as a session's expiry, for which the archive doesn't hurry."""

    async def body(scene):
        await scene.come_to_rest()
        session = await scene.new_session()
        disks = {node: node.disk.files() for node in scene.region.up()}
        await scene.client.revoke_role_sessions(access_key_id=session)
        await trio.sleep(5)
        assert not await cold_start(scene, disks)
        scene.region.checks.failures.clear()  # They rightly report that the node has lost entries.

    play(body, shape=ALONE)


def test_a_node_that_has_only_missed_writes_stops_nothing():
    async def body(scene):
        next(iter(scene.region.up())).crash()
        for _ in range(3):
            await scene.caught_up()
        assert await cold_start(scene)
        await scene.caught_up()

    play(body)


def test_a_newer_timeline_is_warned_of_until_it_is_acknowledged():
    """The region was recovered or restored elsewhere, and its old nodes start again."""

    async def body(scene):
        async def warnings():
            await scene.region.leader().running.archiver.check_now()
            return " ".join(await scene.warnings(scene.region.leader()))

        await scene.caught_up()
        own, part = scene.archive.timeline, scene.names("snapshots")[0]
        for other in (f"2001{own[4:]}", f"2098{own[4:]}", f"2099{own[4:]}"):
            scene.store.objects[part.replace(own, other)] = scene.store.objects[part]
            assert await cold_start(scene)
            assert (other in await warnings()) == (other > own)
            await scene.client.acknowledge_fork()
            assert not await warnings()

    play(body, shape=ALONE)


@pytest.mark.parametrize("is_second", [False, True])
def test_a_standby_that_was_away_during_a_rollback_never_serves(is_second):
    """Its log has the lost entries, in a term that the voters have used again."""

    async def body(scene):
        region = scene.region
        voters, standby = list(region.up()), await region.join("n3", az="standby", role=MemberRole.LEARNER)
        await soon(lambda: standby.serves)
        await scene.caught_up()
        await trio.sleep(3)
        disks = {node: node.disk.files() for node in region.up()}
        await cold_start(scene)
        for _ in range(4):
            await scene.caught_up()
        if is_second:  # The standby then has a rollback at the same index.
            await cold_start(scene, disks)
        await trio.sleep(12)
        region.frozen.add("n3")
        standby.crash()
        await standby.is_gone()
        await cold_start(scene, disks, without=standby)
        await trio.sleep(60)
        await cold_start(scene, without=standby)
        region.frozen.clear()
        region.checks.failures.clear()  # They rightly report that the voters have lost entries.
        region.start_now(standby)
        for _ in range(3_000):
            assert not standby.serves
            await trio.sleep(0.001)
        assert all(node.serves for node in voters)
        assert any("lost in a rollback" in one.message for one in region.checks.failures), region.checks.failures
        region.checks.failures.clear()

    play(body, seed="1")
