"""`region recover` calls an archive no further than the survivor only if it can show that."""

from types import SimpleNamespace

import pytest
import trio

from keycluster.cluster.raft.messages import Entry, EntryKind
from keycluster.cluster.schema.commands import STAMP_BYTES, stamp, time_of
from keycluster.cluster.schema.region.archive import ArchivedSegment
from keycluster.node.common.object_stores.directory_archive import open_archive
from keycluster.node.common.system.environment import real_environment
from keycluster.node.kms.upkeep.archive import log_comparison
from keycluster.node.kms.upkeep.archive.log_comparison import ArchiveNotChecked, check_same_entries, find_archive_end
from keycluster.node.kms.upkeep.archive.names import segment_name, timeline_prefix
from tests.support.node.kms.archive_scene import ALONE, play

OLDER, OWN, NEWER = (f"2027010{day}T000000Z-{'0' * 16}" for day in "123")


@pytest.fixture(autouse=True)
def survivor(monkeypatch):
    archive = SimpleNamespace(timeline=OWN, chain=SimpleNamespace(end=40))
    region = SimpleNamespace(region_id="id", known_timeline="", contested_timeline="")
    monkeypatch.setattr(log_comparison, "load_region", lambda _: region)
    monkeypatch.setattr(log_comparison, "load_archive", lambda _: archive)
    return region


async def archive_with(folder, ends):
    store = open_archive(folder, real_environment())
    for timeline, end in ends.items():
        name = segment_name(ArchivedSegment("1" * 16, "2" * 16, 20, end))
        await store.create(timeline_prefix("dc", "id", timeline) + name, b"x")
    return store


@pytest.mark.parametrize(
    ("ends", "expected"),
    [
        ({OWN: 60}, 60),
        ({OLDER: 90, OWN: 45}, 45),
        ({OWN: 60, NEWER: 70}, 60),
        ({OWN: 45, NEWER: 70}, 70),
        ({OWN: 45, NEWER: 48}, "doesn't know the timeline"),
        ({OWN: 30}, "is an old copy"),
        ({}, "has no current timeline"),
    ],
)
async def test_the_end_of_an_archive(tmp_path, ends, expected):
    store = await archive_with(tmp_path, ends)
    if isinstance(expected, int):
        assert (await find_archive_end(store, "dc", None, log_end=50)).index == expected
    else:
        with pytest.raises(ArchiveNotChecked, match=expected):
            await find_archive_end(store, "dc", None, log_end=50)


async def test_a_rehearsal_is_ignored_once_it_is_acknowledged(tmp_path, survivor):
    store = await archive_with(tmp_path, {OWN: 45, NEWER: 70})
    survivor.known_timeline = survivor.contested_timeline = NEWER
    assert (await find_archive_end(store, "dc", None, log_end=50)).name == NEWER
    survivor.contested_timeline = ""
    assert (await find_archive_end(store, "dc", None, log_end=50)).name == OWN


async def test_the_timeline_that_a_rollback_left_is_named(tmp_path, survivor):
    survivor.contested_timeline = OLDER
    with pytest.raises(ArchiveNotChecked, match=OLDER):
        await find_archive_end(await archive_with(tmp_path, {OLDER: 90, OWN: 45}), "dc", None, log_end=50)


async def test_a_silent_store_is_not_checked(monkeypatch):
    async def hang(_):
        await trio.sleep(1)

    monkeypatch.setattr(log_comparison, "LIST_S_MAX", 0.01)
    with pytest.raises(ArchiveNotChecked, match="wasn't listed within"):
        await find_archive_end(SimpleNamespace(folders=hang), "dc", None, log_end=50)


@pytest.mark.slow
def test_a_log_with_other_entries_at_the_archived_indexes_is_not_taken_for_current(monkeypatch):
    """A leader that was cut off has such a log, which may be longer than the archive."""

    async def body(scene):
        await scene.caught_up()
        (node,) = scene.region.up()
        log = node.running.member.stores.log
        end = await find_archive_end(scene.store, node.config.region, scene.region.view(), log_end=log.last_index)
        await check_same_entries(end, log)
        entries = log_comparison.read_all(log, end.segment.first, end.index + 1)
        others = [
            Entry(one.term, one.index, one.kind, stamp(one.payload[STAMP_BYTES:], time_of(one.payload) - 1, 0))
            for one in entries
            if one.kind is EntryKind.COMMAND
        ]
        monkeypatch.setattr(log_comparison, "read_all", lambda *_: others)
        with pytest.raises(ArchiveNotChecked, match="may not be those of this node's log"):
            await check_same_entries(end, log)

    monkeypatch.undo()  # The region's state is real here.
    play(body, shape=ALONE)
