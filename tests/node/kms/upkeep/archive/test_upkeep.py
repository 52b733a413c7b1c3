"""Whole nodes prune their archive, and notice a store that differs from their chain. Simulated machines."""

from dataclasses import replace
from functools import partial

import pytest
import trio

from keycluster.cluster.environment import ObjectStoreFailed
from keycluster.cluster.schema.keys.records import load_key
from keycluster.node.kms.upkeep.archive import archiver, rollback, snapshot_writer
from keycluster.node.kms.upkeep.archive.names import parse_part, parse_segment
from keycluster.node.kms.upkeep.backup import format as backup_format
from keycluster.node.kms.upkeep.backup import producer
from keycluster.simulations.region.environment.objects import ARCHIVE, Outage, SimObjectStore
from tests.support.node.kms.archive_scene import ALONE, assert_no_gap, expect_error, play, relative, soon

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def frequent_upkeep(monkeypatch):
    monkeypatch.setattr(archiver, "CHECK_EVERY_S", 5)
    monkeypatch.setattr(archiver, "PRUNE_EVERY_S", 5)


async def stopped(node):
    node.crash()
    await node.is_gone()
    return node.disk.files()


async def roll_back(scene, node, files):
    for path in await stopped(node):
        node.disk.remove(path)
    node.disk.fill(files)
    scene.store.outage = Outage.HANGS  # Otherwise it would wait for a confirmation: test_rollback.py.
    await scene.restart(node)
    scene.store.outage = None


async def quiet_node(scene):
    """Returns the only node, once nothing but a test's writes causes a segment."""
    (node,) = scene.region.up()
    await scene.restart(node, audit=replace(node.config.audit, digest_seconds=3_600))
    await scene.caught_up()
    await trio.sleep(60)
    return node


def test_daily_snapshots_are_pruned_by_confirmed_time_only():
    def snapshots():
        return [parse_part(relative(name)).snapshot for name in scene.names("snapshots")]

    async def body(this):
        nonlocal scene
        scene = this
        await scene.region.operate("ConfirmTime")
        for _ in range(5):
            await scene.caught_up()
            await scene.let_days_pass(1)
        await trio.sleep(11)
        kept = snapshots()
        assert len(kept) == 3  # The oldest is needed for the beginning of the last two days.
        assert parse_segment(relative(scene.names("changes")[0])).last > kept[0].index
        await assert_no_gap(scene)
        await scene.let_days_pass(400, is_confirmed=False)
        await trio.sleep(11)
        assert snapshots()[:-1] == kept
        await scene.region.operate("ConfirmTime")
        await scene.let_days_pass(1)
        await soon(lambda: snapshots()[0] == kept[-1])
        await assert_no_gap(scene)

    scene = None
    play(body, keep_days=2, shape=ALONE)


def test_archiving_needs_no_permission_to_delete():
    async def deny(_name):
        denied.append(True)
        raise ObjectStoreFailed("AccessDenied")

    async def body(scene):
        scene.store.remove = deny
        for _ in range(3):
            await scene.let_days_pass(2)
        await soon(lambda: denied)
        await assert_no_gap(scene)
        assert await scene.warnings(scene.region.leader()) == []

    denied = []
    play(body, keep_days=1, shape=ALONE)


@pytest.mark.parametrize("lost", ["everything", "snapshots", "one segment"])
def test_missing_objects_are_noticed_and_replaced(lost):
    async def body(scene):
        for _ in range(3):
            await scene.caught_up()
        names = {"everything": list(scene.store.objects), "snapshots": scene.names("snapshots")}
        for name in names.get(lost, scene.names("changes")[1:2]):
            del scene.store.objects[name]
        epoch = scene.archive.epoch
        await soon(lambda: scene.archive.epoch > epoch, 30)
        await scene.assert_restores_exactly()
        assert "are missing" in (await scene.warnings(scene.region.leader()))[0]
        expect_error(scene, "begins again")

    play(body)


def test_a_node_that_sees_another_store_says_so_and_writes_nothing():
    async def body(scene):
        node = next(node for node in scene.region.up() if node is not scene.region.leader())
        node.archive = SimObjectStore("not shared", ARCHIVE)
        await scene.restart(node)
        await soon(partial(scene.warnings, node))
        scene.store.outage = Outage.REFUSES
        await scene.create_key()
        await trio.sleep(10)
        scene.store.outage = None
        assert node.archive.objects == {}
        await assert_no_gap(scene)

    play(body)


def test_a_lower_retention_applies_after_a_day():
    async def body(scene):
        (node,) = scene.region.up()
        await scene.region.operate("ConfirmTime")
        for _ in range(3):
            await scene.caught_up()
            await scene.let_days_pass(10)
        await trio.sleep(11)
        before = scene.names("snapshots")
        await scene.restart(node, archive=replace(node.config.archive, keep_days=14))
        await trio.sleep(20)
        assert (scene.archive.keep_days, scene.names("snapshots")) == (14, before)

    play(body, keep_days=90, shape=ALONE)


def test_no_key_is_released_into_an_emptied_store(monkeypatch):
    monkeypatch.setattr(archiver, "CHECK_EVERY_S", 300)

    async def body(scene):
        await scene.caught_up()
        scene.store.objects.clear()
        key_id = await scene.create_key()
        await scene.client.encrypt(key_id=key_id, plaintext=b"x", timeout=30)
        with await scene.replay() as replay:
            assert load_key(replay.view, key_id) is not None
        expect_error(scene, "begins again")

    play(body, shape=ALONE)


def test_a_damaged_segment_is_noticed_and_replaced():
    async def body(scene):
        await scene.caught_up()
        name = scene.names("changes")[-1]
        scene.store.objects[name] = replace(scene.store.objects[name], content=b"")
        epoch = scene.archive.epoch
        await soon(lambda: scene.archive.epoch > epoch)
        await scene.assert_restores_exactly()
        assert "are damaged" in (await scene.warnings(scene.region.leader()))[0]
        expect_error(scene, "begins again")

    play(body, shape=ALONE)


@pytest.mark.parametrize("segments", [1, 3])
def test_a_rolled_back_disk_begins_a_new_timeline(segments, monkeypatch):
    """Without proof of the rollback, which would hold the region (test_rollback.py), the fork is still noticed."""
    monkeypatch.setattr(rollback, "LATE_SEGMENTS_READ", 0)

    async def body(scene):
        node = await quiet_node(scene)
        old_disk = node.disk.files()
        for _ in range(segments):
            await scene.caught_up()
        original, objects = scene.archive.timeline, dict(scene.store.objects)
        await roll_back(scene, node, old_disk)
        await scene.create_key()
        await soon(lambda: scene.archive.timeline != original)
        await assert_no_gap(scene)
        assert {name: one for name, one in scene.store.objects.items() if original in name} == objects
        await scene.restart(node)
        assert "has writes that this region lacks" in (await scene.warnings(node))[0]
        await scene.client.acknowledge_fork()
        assert await scene.warnings(node) == []
        scene.region.checks.failures.clear()  # They rightly report that the node has lost entries.

    play(body, shape=ALONE)


def test_a_copy_that_forked_the_timeline_earlier_is_noticed():
    async def body(scene):
        node = await quiet_node(scene)
        original, disk, known = scene.archive.timeline, await stopped(node), set(scene.store.objects)
        await scene.restart(node)
        for _ in range(2):
            await scene.caught_up()
        await stopped(node)
        of_the_copy = {name: scene.store.objects.pop(name) for name in set(scene.store.objects) - known}
        await roll_back(scene, node, disk)
        for _ in range(6):
            await scene.caught_up()
        scene.store.objects.update(of_the_copy)
        await soon(lambda: scene.archive.timeline != original)
        await assert_no_gap(scene)
        scene.region.checks.failures.clear()  # They rightly report that the node has lost entries.

    play(body, shape=ALONE)


@pytest.mark.parametrize("lost", ["part of the newest snapshot", "part of an older snapshot", "all segments"])
def test_verification_reports_missing_objects(monkeypatch, lost):
    monkeypatch.setattr(snapshot_writer, "PARTS_PER_OBJECT", 2)
    for module in (backup_format, producer):
        monkeypatch.setattr(module, "PART_BYTES", 4096)
    monkeypatch.setattr("keycluster.node.kms.upkeep.backup.file.PART_BYTES", 4096)

    async def body(scene):
        for _ in range(2):
            await scene.let_days_pass(1)
            await scene.caught_up()
        parts = scene.names("snapshots")
        names = {"all segments": scene.names("changes"), "part of the newest snapshot": parts[-1:]}
        for name in names.get(lost, [parts[len(parts) // 2]]):
            del scene.store.objects[name]
        assert (await scene.verified()).problems
        scene.region.checks.failures.clear()  # The leader may have noticed too.

    play(body, shape=ALONE)


def test_an_object_that_only_returns_errors_is_named_and_replaced():
    async def body(scene):
        await scene.caught_up()
        await scene.caught_up()
        scene.store.rotten.add(name := scene.names("changes")[-1])
        assert f"{relative(name)}: it is damaged" in (await scene.verified()).problems[0]
        await scene.restart(*scene.region.up())
        await soon(lambda: len(scene.names("snapshots")) == 2)
        expect_error(scene, "begins again")
        await scene.assert_restores_exactly()

    play(body, shape=ALONE)


def test_a_store_that_returns_no_object_is_not_called_damaged_and_still_gets_snapshots():
    async def body(scene):
        await scene.caught_up()
        scene.store.rotten, before = scene.store.objects.keys(), scene.archive
        with pytest.raises(ObjectStoreFailed, match="SlowDownRead, at snapshots/"):
            await scene.verified()
        await scene.restart(*scene.region.up())
        await scene.let_days_pass(1)
        await soon(lambda: scene.archive.chain.snapshot != before.chain.snapshot)
        assert scene.archive.epoch == before.epoch

    play(body, shape=ALONE)


def test_nothing_that_the_regions_own_key_encrypts_counts_as_backed_up():
    """Once the bucket is corrected, a new snapshot makes the encrypted objects unnecessary."""

    async def body(scene):
        async def backups_with(key):
            scene.store.default_key = key
            await scene.material_in_use(await scene.caught_up())
            await trio.sleep(20)
            return (await scene.client.node_status()).backups

        await scene.client.create_alias(alias_name="alias/store", target_key_id=(own := await scene.create_key()))
        assert (await backups_with(f"arn:aws:kms:eu-north-9:123456789012:key/{own}")).is_archived
        backups = await backups_with("alias/store")
        assert (backups.is_archived, backups.archive.own_key, backups.exposure.keys) == (False, "alias/store", 3)
        backups = await backups_with(None)
        assert (backups.is_archived, backups.exposure.keys, len(scene.names("snapshots"))) == (True, 0, 2)

    play(body, shape=ALONE)


@pytest.mark.parametrize("slip", ["encryption", "decay"])
def test_a_requested_check_outlasts_a_lapse_of_the_leaders_lease(slip, monkeypatch):
    """`doctor` takes the end of the check for its result."""
    monkeypatch.setattr(archiver, "CHECK_EVERY_S", 300)

    async def body(scene):
        key, node = await scene.caught_up(), scene.region.leader().running
        await node.archiver.check_now()
        if slip == "encryption":
            scene.store.default_key = key
        else:
            scene.store.rotten.add(scene.names("changes")[-1])
        consensus, renewed_at = node.member.consensus, trio.current_time() + 0.3
        may_serve = consensus.may_serve
        monkeypatch.setattr(consensus, "may_serve", lambda: may_serve() and trio.current_time() >= renewed_at)
        await node.archiver.check_now()
        found = node.archiver.condition()
        assert (found.own_key, bool(found.repaired)) == ((key, False) if slip == "encryption" else (None, True))
        if slip == "decay":
            expect_error(scene, "begins again")

    play(body, shape=ALONE)


def test_a_followers_requested_check_outlasts_a_lapse_of_its_lease(monkeypatch):
    monkeypatch.setattr(archiver, "CHECK_EVERY_S", 300)

    async def body(scene):
        await scene.caught_up()
        node = next(one for one in scene.region.nodes.values() if one is not scene.region.leader()).running
        await node.archiver.check_now()
        assert node.archiver.condition().failure is None
        scene.store.outage = Outage.REFUSES
        consensus, renewed_at = node.member.consensus, trio.current_time() + 0.3
        may_serve = consensus.may_serve
        monkeypatch.setattr(consensus, "may_serve", lambda: may_serve() and trio.current_time() >= renewed_at)
        await node.archiver.check_now()
        assert node.archiver.condition().failure is not None
        scene.store.outage = None

    play(body)


def test_a_followers_requested_check_covers_the_whole_chain(monkeypatch):
    """During an election, no node may be the leader at the moment of its check."""
    monkeypatch.setattr(archiver, "CHECK_EVERY_S", 300)

    async def body(scene):
        await scene.caught_up()
        node = next(one for one in scene.region.nodes.values() if one is not scene.region.leader()).running
        await scene.region.leader().running.archiver.check_now()  # So that none of its checks is due.
        content = scene.store.objects.pop(name := scene.names("snapshots")[0])
        await node.archiver.check_now()
        assert "are missing" in str(node.archiver.condition().failure)
        scene.store.objects[name] = content

    play(body)
