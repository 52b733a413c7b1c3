"""The daily verification and rewrite of the stores of KMS nodes and HSM nodes."""

import errno
import shutil
from contextlib import closing
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from structlog.testing import capture_logs

from keycluster.cluster.environment import HelperFailed
from keycluster.cluster.store.database import REWRITE_LEAVES_BYTES
from keycluster.cluster.store.errors import StoreDamaged
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.hsm import DeleteKey, KeyMade, MakeKey, Spread
from keycluster.node.common.storage import store_upkeep
from keycluster.node.common.storage.store_upkeep import DAY_NS, HOUR_NS, StoreUpkeep
from keycluster.node.common.system.environment import real_environment
from keycluster.node.hsm.run import UPKEEP_POLL_S
from keycluster.node.hsm.state.record_store import REWRITTEN, RecordStore, StoreUpdate
from keycluster.node.kms.upkeep.consensus.store_checks import POLL_S
from tests.support.node.hsm.cluster_in_process import hsm_cluster
from tests.support.node.kms.archive_scene import play, soon

MINUTE = 60 * SECOND
NAME = b"0123456789abcdef"


def passes(node, *, wall, members="abc"):
    """Returns the times of a node's daily work in the five days after its start. `wall` maps a time to its clock."""
    clock = SimpleNamespace(time=0, now=lambda: clock.time, wall=lambda: wall(clock.time))
    upkeep = StoreUpkeep(node, (), SimpleNamespace(clock=clock, disk=None, helpers=None))
    return [clock.time for clock.time in range(0, 5 * DAY_NS, MINUTE) if upkeep.begin_if_due(members)]


@pytest.mark.parametrize("start", [0, 7 * HOUR_NS + 30 * MINUTE, 13 * HOUR_NS])
def test_members_that_start_together_work_once_a_day_and_hours_apart(start):
    times = [passes(node, wall=lambda time: start + time) for node in "abc"]
    assert all(own[0] <= DAY_NS and {b - a for a, b in pairwise(own)} == {DAY_NS} for own in times)
    assert min(b - a for a, b in pairwise(sorted(time for own in times for time in own))) >= 7 * HOUR_NS


def test_a_clock_that_never_reaches_the_slot_delays_nothing():
    assert passes("b", wall=lambda time: time % HOUR_NS) == [day * DAY_NS for day in range(1, 5)]


@pytest.mark.parametrize(("wal_pages", "seconds"), [(0, 4), (1 << 20, 1)])
async def test_a_verification_takes_a_quarter_of_the_time_unless_the_wal_grows(autojump_clock, wal_pages, seconds):
    steps = (autojump_clock.jump(0.0001) for _ in range(10_000))
    await store_upkeep._run_paced(steps, SimpleNamespace(wal_pages=wal_pages))
    assert trio.current_time() == pytest.approx(seconds, rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, 2])
def test_a_node_rewrites_its_stores_once_after_a_deletion_and_warns_while_it_lacks_space(processes):
    async def body(scene):
        region, node = scene.region, scene.region.leader()

        def marks(node):
            stores = node.running.member.stores
            return [store.database.writer.pragma("user_version") for store in (stores.state, stores.log)]

        async def warnings_after_daily_work():
            before = (await region.ask(node, "NodeStatus")).condition.stores_verified
            node.running.member.upkeep.make_due()
            await trio.sleep(POLL_S + 2)
            status = await region.ask(node, "NodeStatus")
            assert status.condition.stores_verified > before
            return [warning.text for warning in status.condition.warnings if warning.about == "stores"]

        key_id = await scene.create_key()
        token = scene.key(key_id).current.token
        await scene.client.schedule_key_deletion(key_id=key_id, pending_window_in_days=7)
        await scene.let_days_pass(8)
        await soon(lambda: scene.key(key_id) is None)

        node.disk.bytes_max = REWRITE_LEAVES_BYTES
        [warning] = await warnings_after_daily_work()
        assert "deleted keys may remain" in warning
        assert (marks(node), region.leader()) == ([0, 0], node)

        node.disk.bytes_max = None
        assert await warnings_after_daily_work() == []
        assert all(marks(node))
        assert region.leader() is not node
        assert not any(token in content for content in node.disk.files().values())
        await scene.client.at(node.name).describe_key(key_id=await scene.create_key())

        node.running.member.stores.state.rewrite = lambda _: pytest.fail("nothing was deleted since the last rewrite")
        await warnings_after_daily_work()

        other = region.leader()
        assert marks(other) == [0, 0]
        await scene.restart(other)
        assert marks(other) == marks(node)

    play(body, processes=processes)


@pytest.mark.virtual_time
async def test_an_hsm_node_erases_a_deleted_key_from_its_files(tmp_path):
    async with hsm_cluster(tmp_path) as cluster:
        node = cluster.running[0]
        database = node.sharing.store.database

        def rows():
            return {record for (record,) in database.writer.execute("SELECT record FROM rows WHERE tab = 1")}

        def is_on_disk():
            files = [node._disk.read(Path(f"{database.path}{suffix}")) or b"" for suffix in ("", "-wal")]
            return any(record[:32] in content for record in deleted for content in files)

        async with cluster.link(0) as link:
            await link.ask(MakeKey(NAME), KeyMade)
            before = rows()
            assert database.has_mark(REWRITTEN)
            await link.ask(DeleteKey(NAME), Spread)
        deleted, verified = before - rows(), (await node.members.status((), now=0)).store_verified
        assert is_on_disk()
        assert not database.has_mark(REWRITTEN)
        node.upkeep.make_due()
        await trio.sleep(UPKEEP_POLL_S + 1)
        assert not is_on_disk()
        assert database.has_mark(REWRITTEN)
        assert (await node.members.status((), now=0)).store_verified > verified


@pytest.mark.virtual_time
async def test_a_restart_does_not_clear_the_damage_of_an_hsm_node(tmp_path):
    async with hsm_cluster(tmp_path) as cluster:
        node = cluster.running[0]
        node.sharing.store.database.writer.execute("DELETE FROM rows WHERE tab = 3")
        with pytest.raises(StoreDamaged, match="missing"):
            await node._verify_store()
        await cluster.stop(0)
        with pytest.raises(StoreDamaged, match="has failed a verification"):
            await cluster.start(0)


@pytest.mark.parametrize(
    ("statement", "message"),
    [
        ("DELETE FROM rows WHERE ?1 IS NOT NULL", "missing"),
        ("UPDATE rows SET record = ?1", "outdated"),
        ("UPDATE rows SET record = substr(?1, 2)", "corrupt"),
    ],
)
async def test_the_verification_of_an_hsm_store_finds_lost_and_altered_rows(tmp_path, statement, message):
    environment = real_environment()
    with closing(
        RecordStore.open(tmp_path, key=bytes(32), disk=environment.disk, entropy=environment.entropy)
    ) as store:
        store.write(StoreUpdate(places={"b": 1}))
        old = store.database.writer.execute("SELECT record FROM rows").get
        store.write(StoreUpdate(places={"b": 2}))
        assert len(list(store.verification())) == 2
        store.database.writer.execute(statement, (old,))
        with capture_logs() as logs, pytest.raises(StoreDamaged, match=message):
            await StoreUpkeep("a", [store], environment).verify()
        assert logs == []  # The real helper has dropped the kernel's cache.


async def test_only_a_verification_that_reads_the_disk_is_reported(tmp_path, monkeypatch):
    async def fail(*_):
        raise HelperFailed("no more processes")

    environment, evicted = real_environment(), []
    monkeypatch.setattr(type(environment.disk), "evict", lambda _, path: evicted.append(path))
    monkeypatch.setattr(type(environment.helpers), "run_apart", fail)
    with closing(
        RecordStore.open(tmp_path, key=bytes(32), disk=environment.disk, entropy=environment.entropy)
    ) as store:
        assert evicted == [store.database.path]
        upkeep = StoreUpkeep("a", [store], environment)
        at_start = upkeep.verified_at
        await upkeep.verify()
        assert upkeep.verified_at == at_start


async def test_a_verification_waits_for_space_to_restore_a_deleted_wal(tmp_path, monkeypatch):
    """`DiskFull` would stop the node, whose open handle has the only copy of the latest writes."""
    environment, copy, failures = real_environment(), shutil.copyfileobj, [OSError(errno.ENOSPC, "full")] * 2

    def copy_if_space(*files):
        if failures:
            raise failures.pop()
        copy(*files)

    monkeypatch.setattr(shutil, "copyfileobj", copy_if_space)
    monkeypatch.setattr(store_upkeep, "RESTORE_AGAIN_S", 0)
    with closing(
        RecordStore.open(tmp_path, key=bytes(32), disk=environment.disk, entropy=environment.entropy)
    ) as store:
        await trio.Path(f"{store.database.path}-wal").unlink()
        await StoreUpkeep("a", [store], environment).verify()
        assert not store.database.wal.is_lost()
