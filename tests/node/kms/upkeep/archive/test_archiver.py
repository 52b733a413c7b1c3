"""Whole nodes keep their archive without a gap (docs/internals/decisions/archive.md). Simulated machines."""

import errno
from dataclasses import replace
from functools import partial

import pytest
import trio

from keycluster.cluster.environment import Bucket
from keycluster.cluster.raft.messages import EntryKind
from keycluster.cluster.schema.commands import decode_payload
from keycluster.cluster.schema.declaration import AfterRestore, Effect
from keycluster.cluster.schema.keys.last_use import load_key_use
from keycluster.cluster.schema.keys.lifecycle import DisableKey
from keycluster.cluster.schema.keys.records import KeyState, load_key
from keycluster.cluster.schema.operations import DECLARATIONS
from keycluster.cluster.schema.region.rotation import load_generations
from keycluster.cluster.wire.errors import ConflictException, KMSInternalException
from keycluster.node.kms.upkeep.archive import segment_writer, snapshot_writer
from keycluster.node.kms.upkeep.archive.plan import Until
from keycluster.node.kms.upkeep.archive.rehearsal import rehearse
from keycluster.node.kms.upkeep.backup import format as backup_format
from keycluster.node.kms.upkeep.backup import producer
from keycluster.node.kms.upkeep.data_directory import ARCHIVE_NAME
from keycluster.node.kms.upkeep.membership.release import THIS_RELEASE
from keycluster.simulations.disk import MountedDisk
from keycluster.simulations.region.environment.objects import ARCHIVE, Outage, SimObjectStore
from keycluster.simulations.region.majority_lost import go_on
from tests.support.node.kms.archive_scene import ALONE, SHORT_LOG, assert_no_gap, expect_error, play, shorten_logs, soon

pytestmark = pytest.mark.slow


def test_an_idle_region_writes_one_segment_an_hour(monkeypatch):
    monkeypatch.setattr(segment_writer, "DEFERRED_ENTRIES_MAX", 20)  # 100 s of ticks.

    async def body(scene):
        await scene.come_to_rest()
        before = len(scene.store.objects)
        await trio.sleep(110)
        assert len(scene.store.objects) == before + 1

    play(body, shape=ALONE)


def test_sessions_and_key_uses_wait_for_a_later_segment():
    async def body(scene):
        key_id = await scene.create_key()
        await scene.come_to_rest()
        before = scene.names("changes")
        await scene.material_in_use(key_id)
        for _ in range(70):
            await scene.new_session()
            await trio.sleep(1)
        assert load_key_use(scene.region.view(), key_id) is not None
        assert scene.names("changes") == before
        assert await scene.warnings(scene.region.leader()) == []
        await assert_no_gap(scene)

    play(body, shape=ALONE)


def test_deferred_entries_are_archived_once_they_are_large(monkeypatch):
    monkeypatch.setattr(segment_writer, "DEFERRED_BYTES_MAX", 4_000)

    async def body(scene):
        await scene.come_to_rest()
        before = len(scene.names("changes"))
        for _ in range(30):
            await scene.new_session()
            await trio.sleep(1)
        assert 1 <= len(scene.names("changes")) - before <= 5

    play(body, shape=ALONE)


def test_the_end_of_a_rotation_is_archived_although_its_command_is_deferrable():
    async def body(scene):
        key_id = await scene.create_key()
        await scene.come_to_rest()
        old = scene.key(key_id).current.id
        await scene.client.rotate_key_on_demand(key_id=key_id)
        await trio.sleep(5)
        with await scene.replay() as replay:
            assert load_key(replay.view, key_id).current.id != old

    play(body, shape=ALONE)


def test_no_deferrable_command_revokes_access():
    writes = [one for one in DECLARATIONS if one.command and one.command.body.is_deferrable and one.restore]
    assert {one.restore for one in writes} == {AfterRestore(Effect.GRANTS, has_steps=False)}


def test_a_busy_region_writes_one_segment_a_second_unless_keys_change():
    async def body(scene):
        before, began = len(scene.names("changes")), trio.current_time()
        while trio.current_time() < began + 5:
            await scene.client.iam.create_user(user_name=f"u{trio.current_time():.3f}")
            await trio.sleep(0.05)
        assert 4 <= len(scene.names("changes")) - before <= 7

    play(body)


def test_every_write_is_archived_within_five_seconds_while_leaders_crash():
    async def body(scene):
        for _ in range(4):
            index = scene.key(await scene.create_key()).current.index
            leader = scene.region.leader()
            leader.crash()
            await soon(lambda index=index: scene.archive.chain.end >= index, 5)
            scene.region.start_now(leader)
            await soon(lambda leader=leader: leader.serves)
        await assert_no_gap(scene)

    play(body)


@pytest.mark.parametrize("cause", ["no setting", "no connection"])
def test_another_node_stands_in_for_a_leader_that_cannot_archive(cause):
    async def body(scene):
        node = scene.region.leader()
        if cause == "no connection":
            node.archive = SimObjectStore("cut off", ARCHIVE)
            node.archive.outage = Outage.HANGS
        await scene.restart(node, **({"archive": None} if cause == "no setting" else {}))
        await scene.region.ask(scene.region.leader(), "TransferLeadership", node_id=node.name)
        await soon(lambda: scene.region.leader() is node)
        await scene.caught_up(5)
        await soon(partial(scene.warnings, node))
        await assert_no_gap(scene)

    play(body)


@pytest.mark.parametrize("outage", Outage)
def test_the_log_keeps_its_entries_through_an_outage(outage):
    async def body(scene):
        shorten_logs(scene)
        scene.store.outage = outage
        for _ in range(10):
            await scene.create_key()
        await trio.sleep(12)
        assert "can't archive" in (await scene.warnings(scene.region.leader()))[0]
        scene.store.outage = None
        await assert_no_gap(scene)
        assert len(scene.names("snapshots")) == 1
        await trio.sleep(15)  # A request may still hang.
        assert await scene.warnings(scene.region.leader()) == []

    play(body)


def test_a_backlog_is_archived_without_pauses(monkeypatch):
    monkeypatch.setattr(segment_writer, "ENTRIES_MAX", 10)

    async def body(scene):
        scene.store.outage = Outage.REFUSES
        for _ in range(150):
            await scene.create_key()
        scene.store.outage = None
        await scene.caught_up(7)

    play(body, shape=ALONE)


def test_a_copy_of_the_state_that_cant_be_erased_is_erased_later(monkeypatch):
    """It keeps keys that the region deletes later, and the next snapshot may be a day away."""
    remove, is_refusing = MountedDisk.remove, True

    def remove_unless_copy(disk, path):
        if is_refusing and path.name == ARCHIVE_NAME and disk.size(path):
            raise OSError(errno.EMFILE, "Too many open files")
        remove(disk, path)

    monkeypatch.setattr(MountedDisk, "remove", remove_unless_copy)

    async def body(scene):
        nonlocal is_refusing
        [node] = scene.region.up()
        await trio.sleep(10)
        assert ARCHIVE_NAME in [path.name for path in node.disk.files()]
        is_refusing = False
        await trio.sleep(10)
        assert ARCHIVE_NAME not in [path.name for path in node.disk.files()]

    play(body, shape=ALONE)


def test_a_long_outage_fills_no_disk_and_ends_with_a_snapshot():
    async def body(scene):
        shorten_logs(scene)
        scene.store.outage = Outage.REFUSES
        for _ in range(100):
            await scene.create_key()
        for node in scene.region.up():
            log = node.running.member.stores.log
            assert log.last_index - log.first_index <= SHORT_LOG.kept_longest + 5
            assert not [path for path in node.disk.files() if "archive.out" in path.name]
        scene.store.outage = None
        await scene.assert_restores_exactly()
        report = await scene.verified()
        assert (len(report.ranges), report.problems) == (2, [])

    play(body)


def test_a_leader_that_got_a_snapshot_leaves_no_gap():
    async def body(scene):
        absent = next(node for node in scene.region.up() if node is not scene.region.leader())
        shorten_logs(scene)
        absent.crash()
        for _ in range(30):
            await scene.caught_up()
        scene.store.outage = Outage.REFUSES
        await scene.create_key()
        scene.region.start_now(absent)
        await soon(lambda: absent.serves)
        assert absent.running.member.stores.log.first_index > scene.archive.chain.end + 1
        await scene.region.ask(scene.region.leader(), "TransferLeadership", node_id=absent.name)
        scene.store.outage = None
        await assert_no_gap(scene)

    play(body)


@pytest.mark.parametrize("entries_max", [1, 4096])
def test_a_void_command_stays_void_wherever_its_segment_ends(monkeypatch, entries_max):
    monkeypatch.setattr(segment_writer, "ENTRIES_MAX", entries_max)
    monkeypatch.setattr(segment_writer, "INTERVAL_S", 0.01)

    def apply_with_bug(state, entry):
        outcome = THIS_RELEASE.apply_entry(state, entry)
        if entry.kind is EntryKind.COMMAND and isinstance(decode_payload(entry.payload).command.body, DisableKey):
            voids.append(entry.index)
            raise IndexError
        return outcome

    async def body(scene):
        key_id = await scene.caught_up()
        scene.store.outage = Outage.REFUSES  # Single entries then fall behind, since each segment adds another.
        for node in scene.region.up():
            node.running.member.driver._apply_entry = apply_with_bug
        with pytest.raises(KMSInternalException):
            await scene.client.disable_key(key_id=key_id, timeout=2)
        expect_error(scene, "void")
        scene.store.outage = None
        await soon(lambda: scene.archive.chain.end > voids[0] + 1)
        for point in (voids[0], voids[0] + 1):
            with await scene.replay(Until(point)) as replay:
                assert load_key(replay.view, key_id).state is KeyState.ENABLED

    voids = []
    play(body)


def test_a_restore_has_the_domain_keys_that_are_newer_than_its_snapshot():
    async def body(scene):
        for _ in range(12):
            newest = load_generations(scene.region.view())[-1].number
            await scene.region.operate("RotateDomainKey")
            await soon(lambda newest=newest: load_generations(scene.region.view())[-1].number > newest)
            await scene.create_key()
        await assert_no_gap(scene)
        with await scene.replay() as replay:
            in_use = [generation.number for generation in load_generations(replay.view)]
            assert in_use[0] > 1
            assert [number for number, _ in replay.as_backup().generations] == in_use
            environment, folder = scene._scratch()
            assert rehearse(replay, folder / "node", environment) == 14

    play(body)


def test_a_new_recovery_key_gets_a_snapshot_and_the_old_one_no_later_write():
    async def body(scene):
        (old,) = scene.keys.by_id
        await scene.caught_up()
        await scene.keys.replace()
        changed_at = scene.archive.epoch
        await scene.assert_restores_exactly()
        first, second = (await scene.verified()).ranges
        assert first.recovery_key == old != second.recovery_key
        assert first.last < changed_at <= second.first

    play(body)


def test_a_snapshot_is_split_into_objects(monkeypatch):
    monkeypatch.setattr(snapshot_writer, "PARTS_PER_OBJECT", 2)
    for module in (backup_format, producer):
        monkeypatch.setattr(module, "PART_BYTES", 4096)
    monkeypatch.setattr("keycluster.node.kms.upkeep.backup.file.PART_BYTES", 4096)

    async def body(scene):
        assert len(scene.names("snapshots")) > 2
        await assert_no_gap(scene)

    play(body, shape=ALONE)


def test_a_recovered_region_begins_a_new_timeline():
    async def body(scene):
        await scene.caught_up()
        original, survivor = scene.archive.timeline, scene.region.leader()
        for node in scene.region.up():
            scene.region.frozen.add(node.name)
            node.crash()
        await go_on(survivor)
        scene.region.frozen.discard(survivor.name)
        await scene.restart(survivor)
        await assert_no_gap(scene)
        assert scene.archive.timeline not in ("", original)

    play(body)


def test_a_new_place_gets_a_snapshot_once_the_leader_has_it():
    async def body(scene):
        (node,) = scene.region.up()
        scene.store = node.archive = SimObjectStore("other", Bucket("other"))
        await scene.restart(node, archive=replace(node.config.archive, objects=Bucket("other")))
        await assert_no_gap(scene)
        assert scene.archive.place == "s3://other"

    play(body, shape=ALONE)


def test_the_archive_ends_only_on_request():
    async def body(scene):
        (node,) = scene.region.up()
        with pytest.raises(ConflictException, match="would start the archive again"):
            await scene.client.stop_archive()
        key_id = await scene.caught_up()
        await scene.restart(node, archive=None)
        before = await scene.material_in_use(key_id)
        await scene.client.rotate_key_on_demand(key_id=key_id)
        await trio.sleep(10)
        assert await scene.material_in_use(key_id) == before
        assert "region archive stop" in (await scene.warnings(node))[0]
        await scene.client.stop_archive()
        await soon(lambda: not scene.key(key_id).held)
        assert await scene.material_in_use(key_id) != before
        assert await scene.warnings(node) == []

    play(body, shape=ALONE)


def test_the_archive_begins_with_the_recovery_key():
    async def body(scene):
        await soon(lambda: scene.archive)
        assert "needs a recovery key" in (await scene.warnings(scene.region.leader()))[0]
        assert scene.store.objects == {}
        await scene.keys.replace()
        await assert_no_gap(scene)

    play(body, has_recovery_key=False)
