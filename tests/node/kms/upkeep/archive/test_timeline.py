"""Names, listings, and the path through segments that competing nodes have written."""

from itertools import repeat

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keycluster.cluster.environment import ObjectStoreFailed
from keycluster.cluster.schema.region.archive import ArchivedSegment, ArchivedSnapshot
from keycluster.node.common.object_stores.bucket import first_names
from keycluster.node.common.object_stores.directory_archive import DirectoryArchive
from keycluster.node.common.system.environment import RealDisk
from keycluster.node.kms.upkeep.archive import names, timeline
from keycluster.node.kms.upkeep.archive.timeline import Timeline, find_timelines, follow

PREFIX = names.timeline_prefix("us-east-1", "a" * 32, "20270115T080000Z-" + "b" * 16)


def segment(number, after, first, last):
    return ArchivedSegment(f"{number:016x}", f"{after:016x}", first, last)


@st.composite
def histories(draw):
    """Draws segments from index 1 on. At each step several nodes write, and one of them is recorded."""
    written, end, end_id = [], 0, 0
    for lengths in draw(st.lists(st.lists(st.integers(1, 9), min_size=1, max_size=3), min_size=1, max_size=8)):
        rivals = [segment(len(written) + n, end_id, end + 1, end + length) for n, length in enumerate(lengths, 1)]
        written += rivals
        recorded = draw(st.sampled_from(rivals))
        end, end_id = recorded.last, int(recorded.id, 16)
    return draw(st.permutations(written))


@given(histories(), st.data())
def test_every_archived_entry_is_reached_from_any_snapshot(written, data):
    furthest = max(one.last for one in written)
    index = data.draw(st.integers(0, furthest))
    path = follow(index, written)
    assert (path.end, path.branches) == (furthest, ())
    covered = [entry for one in path.segments for entry in range(one.first, one.last + 1) if entry > index]
    assert covered == list(range(index + 1, furthest + 1))


def test_the_path_ends_at_a_gap_and_before_a_fork():
    start = [segment(1, 0, 1, 3), segment(2, 1, 4, 5)]
    assert follow(0, [*start, segment(4, 3, 8, 9)]).end == 5
    assert follow(0, [*start, segment(4, 3, 6, 9)]).end == 5  # It continues another history's segment.
    copies = [segment(3, 2, 6, 6), segment(4, 3, 7, 7), segment(5, 2, 6, 8), segment(6, 5, 9, 9)]
    path = follow(0, start + copies)
    assert (path.segments, path.end, [branch.first for branch in path.branches]) == (tuple(start), 5, [6, 6])


@given(st.text())
def test_other_names_are_ignored(name):
    assert names.parse_segment(f"changes/{name}") is None
    assert names.parse_part(f"snapshots/{name}") is None


async def test_a_directory_is_listed_in_pages_across_its_shards(tmp_path, monkeypatch):
    monkeypatch.setattr(timeline, "PAGE_NAMES", 2)
    store = DirectoryArchive(tmp_path / "archive", RealDisk())
    assert await find_timelines(store) == []
    segments = [segment(n + 1, n, 4_000 * n + 1, 4_000 * (n + 1)) for n in range(7)]
    parts = [names.SnapshotPart(ArchivedSnapshot("c" * 16, 0, 5, 0), number, 3) for number in (1, 2, 3)]
    for name in (*map(names.segment_name, segments), *map(names.part_name, parts), "changes/notes.txt"):
        await store.create(PREFIX + name, b"x")
    (found,) = await find_timelines(store)
    assert found == Timeline(store, PREFIX)
    assert await found.segments() == segments
    assert await found.segments(beyond=19_999) == segments[4:]
    assert [listed.is_complete for listed in await found.snapshots()] == [True]
    await store.remove(PREFIX + names.part_name(parts[1]))
    assert [listed.is_complete for listed in await found.snapshots()] == [False]
    for below in (PREFIX, PREFIX.partition("/")[0]):
        (same,) = await find_timelines(DirectoryArchive(tmp_path / "archive" / below, RealDisk()))
        assert str(same) == str(found)


async def test_a_directory_never_fills_its_disk(tmp_path):
    class SmallDisk(RealDisk):
        def capacity(self, folder):
            return 1_000

        def free(self, folder):
            return 150

    store = DirectoryArchive(tmp_path, SmallDisk())
    await store.create("fits.kcpart", bytes(50))
    with pytest.raises(ObjectStoreFailed, match="nearly full"):
        await store.create("more.kcpart", bytes(51))


@pytest.mark.parametrize(
    "pages",
    [["bcd", "e"], ["ab", "cd", "ef"], ["cd", "dd", "ef"], ["gfe", "dc"]],
    ids=["repeats the start", "ignores the start", "repeats names", "unsorted"],
)
def test_listings_are_distrusted(pages):
    assert first_names(pages, "", after="b", count=3) == ["c", "d", "e"]


def test_a_listing_that_goes_in_circles_fails():
    with pytest.raises(ObjectStoreFailed, match="without end"):
        first_names(repeat("cd"), "", after="b", count=3)
