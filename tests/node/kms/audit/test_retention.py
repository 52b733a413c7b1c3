"""Retention removes the oldest files, notes each removal, and touches only the trail's own files."""

import os
from datetime import date, timedelta
from pathlib import Path
from typing import Any

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from keycluster.cluster.environment import Inodes
from keycluster.cluster.types import SECOND, WallTime
from keycluster.health.limits import DISK_FREE_BYTES_MIN
from keycluster.node.common.system.environment import RealClock, RealDisk
from keycluster.node.kms.audit import retention
from keycluster.node.kms.audit.removals import Removal
from keycluster.node.kms.audit.retention import LINES_MAX, Retention, fair_size
from keycluster.node.kms.audit.summaries import layout
from keycluster.simulations.disk import CrashDisk
from tests.support.node.kms.audit.digests.signed_region import SignedRegion
from tests.support.trail.removals import read_removals

ROOT = Path("/objects")
NOTES = ROOT / "removed/us-east-1_n1.jsonl"
ACCOUNTS = ("111122223333", "444455556666")
TODAY = date(2026, 9, 21)
BLOCK = 4096
GIB = 1 << 30


class Clock(RealClock):
    day = TODAY

    def wall(self) -> WallTime:
        return WallTime((self.day - date(1970, 1, 1)).days * 86_400 * SECOND)


def log_path(day: date, account: str = ACCOUNTS[0], minute: str = "0405") -> Path:
    name = f"{account}_CloudTrail_us-east-1_{day:%Y%m%d}T{minute}Z_ABCDEFGHIJKLMNOP.json.gz"
    return ROOT / f"AWSLogs/{account}/CloudTrail/us-east-1/{day:%Y/%m/%d}/{name}"


def digest_path(day: date, account: str = ACCOUNTS[0]) -> Path:
    name = f"{account}_CloudTrail-Digest_us-east-1_trail_us-east-1_{day:%Y%m%d}T050000Z.json.gz"
    return ROOT / f"AWSLogs/{account}/CloudTrail-Digest/us-east-1/{day:%Y/%m/%d}/{name}"


class ReportingDisk(CrashDisk):
    """Reports the room that the test sets, and counts its listings."""

    room, size_of_disk, free_inodes, has_data, listings = 100 * GIB, 100 * GIB, Inodes(0, 0), False, 0

    def free(self, folder):
        return self.room

    def capacity(self, folder):
        return self.size_of_disk

    def inodes(self, folder):
        return self.free_inodes

    def device(self, folder):
        return int(folder == ROOT or self.has_data)

    def list(self, path):
        self.listings += 1
        return super().list(path)


def filled(*paths: Path, size: int = 1000) -> ReportingDisk:
    disk = ReportingDisk(1)
    for path in paths:
        disk.make_folder(path.parent)
        disk.create(path, bytes(size))
    return disk


def left(disk: CrashDisk) -> set[Path]:
    return {path for path in disk.files() if path.parent != NOTES.parent}


def removals(disk: CrashDisk) -> list[Removal]:
    return read_removals(disk.read(NOTES) or b"")


def retention_on(disk: Any, *, clock: Any = None, keep_days: int = 10, keep_bytes: int | None = None) -> Retention:
    return Retention(
        ROOT,
        owner="us-east-1_n1",
        disk=disk,
        clock=clock or Clock(),
        keep_days=keep_days,
        keep_bytes=keep_bytes,
        data=Path("/data"),
    )


async def test_files_go_by_age(autojump_clock: Any) -> None:
    """This covers all accounts, digests and metadata. A note records the removal, and empty directories go too."""
    days = [TODAY - timedelta(days=age) for age in range(15)]
    digests = [digest_path(day) for day in days]
    metadata = [path.with_name(path.name + ".metadata.json") for path in digests]
    logs = [log_path(day, account) for day in days for account in ACCOUNTS]
    disk = filled(*digests, *metadata, *logs)
    await retention_on(disk).sweep()
    kept = [f"{day:%Y/%m/%d}" for day in days[:11]]
    assert left(disk) == {path for path in (*digests, *metadata, *logs) if any(day in str(path) for day in kept)}
    assert [(one.reason, one.files, one.bytes, one.first, one.last) for one in removals(disk)] == [
        ("keep_days", 4, 4000, f"{day:%Y%m%d}T0405", f"{day:%Y%m%d}T0500") for day in reversed(days[11:])
    ]
    months = ROOT / f"AWSLogs/{ACCOUNTS[0]}/CloudTrail/us-east-1/2026/09"
    assert disk.list(months) == [f"{day:%d}" for day in reversed(days[:11])]


async def test_oldest_go_for_want_of_room(autojump_clock: Any) -> None:
    """Files are removed by minute, 5% more than needed. Accounts of equal size lose the same amount."""
    minutes = [f"{minute // 60:02}{minute % 60:02}" for minute in range(50)]
    files = [log_path(TODAY, account, minute) for minute in minutes for account in ACCOUNTS]
    disk = filled(*files)
    keeper = retention_on(disk, keep_bytes=80 * BLOCK)
    await keeper.sweep()
    assert left(disk) == set(files[24:])
    assert [(one.reason, one.account, one.files, one.last) for one in removals(disk)] == [
        ("keep_bytes", account, 12, "20260921T0011") for account in ACCOUNTS
    ]
    await keeper.sweep()
    assert len(removals(disk)) == 2


async def test_large_account_pushes_out_only_its_own_files(autojump_clock: Any) -> None:
    """This holds although the small account's files are the oldest."""
    small = [log_path(TODAY - timedelta(days=age), ACCOUNTS[0]) for age in (9, 8, 7)]
    large = [log_path(TODAY, ACCOUNTS[1], f"00{minute:02}") for minute in range(50)]
    disk = filled(*small, *large)
    await retention_on(disk, keep_bytes=20 * BLOCK).sweep()
    assert left(disk) == {*small, *large[34:]}
    assert [one.account for one in removals(disk)] == [ACCOUNTS[1]]


@given(st.lists(st.integers(0, 1000), min_size=1, max_size=8), st.integers(0, 5000))
def test_no_account_is_cut_below_an_equal_share(sizes: list[int], total: int) -> None:
    """The rest fits, and nothing more is removed than it takes."""
    fair = fair_size(sizes, total)
    assert sum(min(size, fair) for size in sizes) <= total
    assert fair >= min(max(sizes), total // len(sizes))
    assert fair == max(sizes) or sum(min(size, fair + 1) for size in sizes) > total


async def test_nothing_is_removed_until_it_can_be_signed(autojump_clock: Any, nursery: trio.Nursery) -> None:
    """Another region's files are never removed: its key isn't here."""
    new, old = log_path(TODAY), log_path(TODAY - timedelta(days=20))
    foreign = Path(str(old).replace("us-east-1", "eu-west-1"))
    disk, key = filled(new, old, foreign), None

    async def signing_key() -> Any:
        return key

    keeper = Retention(
        ROOT, owner="us-east-1_n1", disk=disk, clock=Clock(), keep_days=10, region="us-east-1", signing_key=signing_key
    )
    await nursery.start(keeper.run)
    await trio.sleep(retention.EVERY_S + 1)
    assert left(disk) == {new, old, foreign}
    key = await SignedRegion().maker().signing_key()
    await trio.sleep(retention.NO_KEY_S)
    assert left(disk) == {new, foreign}
    assert [one.key for one in removals(disk)] == [key.fingerprint]


async def test_each_accounts_last_note_is_kept(autojump_clock: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """It survives any number of later notes about other accounts."""
    monkeypatch.setattr(retention, "LINES_MAX", 2)
    disk = filled(*(log_path(TODAY, ACCOUNTS[0], f"00{minute:02}") for minute in range(5)))
    keeper = retention_on(disk, keep_bytes=4 * BLOCK)
    for minute in range(9):
        await keeper.sweep()
        path = log_path(TODAY, ACCOUNTS[1], f"01{minute:02}")
        disk.make_folder(path.parent)
        disk.create(path, bytes(BLOCK + 1))
    assert [one.account for one in removals(disk)] == [ACCOUNTS[0], ACCOUNTS[1], ACCOUNTS[1]]


async def test_what_other_nodes_removed_counts_no_more(autojump_clock: Any) -> None:
    """The nodes of `keycluster dev` share a directory."""
    files = [log_path(TODAY - timedelta(days=age)) for age in range(7)]
    disk = filled(*files)
    keeper = retention_on(disk, keep_bytes=7 * BLOCK)
    await keeper.sweep()
    for path in files[-2:]:
        disk.remove(path)
    disk.create(log_path(TODAY, minute="0406"), bytes(1500))
    await keeper.sweep()
    assert removals(disk) == []


def of_today(count: int) -> list[Path]:
    return [log_path(TODAY, minute=f"{minute // 60:02}{minute % 60:02}") for minute in range(count)]


@pytest.mark.parametrize(
    ("free_blocks", "free_inodes", "removed"),
    [
        (100, Inodes(0, 0), 0),
        (40, Inodes(40, 200), 0),
        (20, Inodes(0, 0), 24),
        (100, Inodes(20, 200), 24),
        (0, Inodes(0, 200), 43),
    ],
    ids=["half free", "the reserve is free", "short of blocks", "short of inodes", "full"],
)
async def test_files_go_early_only_if_the_disk_runs_short(autojump_clock, free_blocks, free_inodes, removed):
    """The trail has half of its disk. It gives up what the reserve of a fifth lacks, and a twentieth of the rest."""
    files = of_today(100)
    disk = filled(*files)
    disk.size_of_disk, disk.room, disk.free_inodes = 200 * BLOCK, free_blocks * BLOCK, free_inodes
    keeper = retention_on(disk)
    await keeper.sweep()
    assert left(disk) == set(files[removed:])
    assert (keeper.warning() is None) == (not removed)


async def test_other_files_cannot_push_the_trail_out(autojump_clock):
    files = of_today(20)
    disk = filled(*files)
    disk.size_of_disk, disk.room, disk.free_inodes = 200 * BLOCK, 0, Inodes(0, 200)
    await retention_on(disk).sweep()
    assert left(disk) == set(files)


async def test_the_trail_leaves_its_node_more_room_than_doctor_asks_for(autojump_clock):
    files = of_today(100)
    disk = filled(*files)
    disk.size_of_disk, disk.room = 200 * BLOCK, DISK_FREE_BYTES_MIN
    await retention_on(disk).sweep()
    assert left(disk) == set(files)
    disk.has_data = True
    await retention_on(disk).sweep()
    assert left(disk) == set(files[81:])


async def test_a_removal_for_a_former_limit_is_no_shortage(autojump_clock):
    disk = filled(*of_today(100))
    await retention_on(disk, keep_bytes=10 * BLOCK).sweep()
    unlimited = retention_on(disk)
    await unlimited.sweep()
    assert (len(left(disk)), unlimited.warning()) == (9, None)


async def test_an_early_removal_is_reported_for_a_month_unless_it_was_asked_for(autojump_clock):
    """The warning survives a restart."""
    disk, clock = filled(*of_today(100)), Clock()
    disk.size_of_disk, disk.room = 200 * BLOCK, 20 * BLOCK
    await retention_on(disk).sweep()
    disk.room = 100 * BLOCK
    restarted, limited = (retention_on(disk, clock=clock, keep_days=400, keep_bytes=limit) for limit in (None, GIB))
    for keeper in (restarted, limited):
        await keeper.sweep()
    assert "deleted up to 2026-09-21 00:23 UTC" in restarted.warning()
    assert limited.warning() is None
    clock.day += timedelta(days=31)
    assert restarted.warning() is None


async def test_new_files_count_although_old_days_are_not_measured_again(autojump_clock):
    days = [TODAY + timedelta(days=number) for number in range(-3, 6)]
    disk, clock = filled(*map(log_path, days[:4])), Clock()
    keeper = retention_on(disk, clock=clock, keep_bytes=8 * BLOCK)
    for clock.day in days[4:]:
        assert removals(disk) == []
        disk.make_folder(log_path(clock.day).parent)
        disk.create(log_path(clock.day), b"x")
        await keeper.sweep()
    assert left(disk) == set(map(log_path, days[2:]))


@pytest.mark.parametrize("keep_bytes", [None, GIB])
async def test_later_sweeps_do_not_list_old_days(autojump_clock, keep_bytes):
    async def cost(days):
        disk = filled(*(log_path(TODAY - timedelta(days=age)) for age in range(days)))
        keeper = retention_on(disk, keep_days=400, keep_bytes=keep_bytes)
        await keeper.sweep()
        disk.listings = 0
        await keeper.sweep()
        return disk.listings

    assert await cost(100) == await cost(5)


async def test_others_files_are_left_alone(autojump_clock: Any) -> None:
    """This holds even for files in the same directory."""
    old = date(2020, 1, 2)
    logs = log_path(old).parent
    others = [
        ROOT / "notes.txt",
        ROOT / "AWSLogs/notes.txt",
        ROOT / "AWSLogs/111122223333/notes.txt",
        ROOT / "AWSLogs/111122223333/CloudTrail/us-east-1/2020/13/40" / log_path(old).name,
        ROOT / "AWSLogs/111122223333/Config/us-east-1/2020/01/02" / log_path(old).name,
        ROOT / "AWSLogs/o-organisation" / log_path(old).relative_to(ROOT / "AWSLogs"),
        logs / "notes.txt",
        logs / f"{log_path(old).name}.old",
        logs / f"copy of {log_path(old).name}",
        logs / log_path(old).name.replace("CloudTrail", "Config"),
    ]
    disk = filled(*others, log_path(old), log_path(TODAY))
    await retention_on(disk, keep_bytes=1).sweep()
    assert left(disk) == set(others)


async def test_wrong_clock_removes_nothing(autojump_clock: Any) -> None:
    """Neither this machine's, nor the region's for a moment. Files of an unknown time have no age."""
    clock = Clock()
    timeless, recent = log_path(date(1970, 1, 1)), log_path(TODAY - timedelta(days=5))
    disk = filled(timeless, recent)
    clock.day = date(2090, 1, 1)
    await retention_on(disk, clock=clock).sweep()
    assert left(disk) == {timeless, recent}
    ahead = log_path(date(2090, 1, 1))
    disk.make_folder(ahead.parent)
    disk.create(ahead, bytes(100))
    clock.day = TODAY
    await retention_on(disk, clock=clock).sweep()
    assert left(disk) == {timeless, recent, ahead}
    await retention_on(disk, clock=clock, keep_bytes=2 * BLOCK - 1).sweep()
    assert left(disk) == {timeless}


async def test_a_fast_clock_that_has_dated_a_file_removes_nothing(autojump_clock: Any) -> None:
    fast = Clock()
    fast.day = date(2090, 1, 1)
    kept = {log_path(TODAY - timedelta(days=5)), log_path(fast.day)}
    disk = filled(*kept, log_path(TODAY - timedelta(days=11)))
    await Retention(ROOT, owner="n1", disk=disk, clock=fast, keep_days=10, proven_time=Clock().wall).sweep()
    assert left(disk) == kept


async def test_removal_is_noted_before_it_happens(autojump_clock: Any) -> None:
    """After a crash at any point, each file either exists or has a removal note."""
    files = [log_path(TODAY - timedelta(days=age)) for age in (0, 11, 12, 13, 14)]
    operations = 0
    while True:
        operations += 1
        disk = filled(*files)
        disk.crash_after(operations)
        try:
            await retention_on(disk).sweep()
        except OSError:
            disk.crash()
        else:
            break
        gone = {path.name.split("_")[3].removesuffix("Z") for path in set(files) - left(disk)}
        assert gone <= {one.last for one in removals(disk)}
        disk.close()
    assert operations > 10
    disk.close()


async def test_notes_stay_small(autojump_clock: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The newest lines are enough: they give the time up to which files were removed."""
    monkeypatch.setattr(retention, "LINES_MAX", 5)
    assert LINES_MAX >= 365
    files = [log_path(TODAY - timedelta(days=age)) for age in range(30)]
    disk = filled(*files)
    await retention_on(disk).sweep()
    days = [TODAY - timedelta(days=age) for age in range(15, 10, -1)]
    assert [one.last for one in removals(disk)] == [f"{day:%Y%m%d}T0405" for day in days]


async def test_failing_disk_ends_nothing(autojump_clock: Any, nursery: trio.Nursery) -> None:
    """Retention goes on once it can."""
    files = [log_path(TODAY - timedelta(days=age)) for age in (0, 20)]
    disk = filled(*files)
    disk.fails = True
    await nursery.start(retention_on(disk).run)
    await trio.sleep(1)
    assert left(disk) == set(files)
    disk.fails = False
    await trio.sleep(retention.EVERY_S)
    assert left(disk) == {files[0]}


async def test_folder_that_is_not_there_yet_is_fine(tmp_path: Path) -> None:
    """This is the case when a new node starts."""
    keeper = Retention(tmp_path / "objects", owner="n1", disk=RealDisk(), clock=Clock(), keep_days=1)
    await keeper.sweep()
    assert not (tmp_path / "objects").exists()


async def test_real_folders(tmp_path: Path) -> None:
    """Two nodes sweep the same directory, as in `keycluster dev`."""
    old, new = (tmp_path / log_path(day).relative_to(ROOT) for day in (date(2020, 1, 2), TODAY))
    for path in (old, new):
        path.parent.mkdir(parents=True)
        path.write_bytes(b"records")
    (tmp_path / "AWSLogs/444455556666").write_bytes(b"a file where a folder should be")
    async with trio.open_nursery() as nursery:
        for node in ("n1", "n2"):
            keeper = Retention(tmp_path, owner=node, disk=RealDisk(), clock=Clock(), keep_days=400, keep_bytes=None)
            nursery.start_soon(keeper.sweep)
    assert new.exists()
    assert os.listdir(old.parents[3]) == ["2026"]
    noted = [read_removals(path.read_bytes()) for path in (tmp_path / "removed").iterdir()]
    assert [one.files for lines in noted for one in lines] in ([1], [1, 1])


@pytest.mark.parametrize("limit", [{"keep_days": 1}, {"keep_bytes": 17 * BLOCK // 2}], ids=str)
async def test_summaries_go_with_their_files_and_are_in_no_note(autojump_clock, limit):
    def with_summaries(age):
        log = str(log_path(TODAY - timedelta(days=age)).relative_to(ROOT))
        of_day = f"{layout.day_summary_prefix([log])}0{layout.SUFFIX}"
        names = log, layout.file_summary_name(log), of_day, layout.section_name(of_day, "reads", "a" * 64)
        return [ROOT / name for name in names]

    old = with_summaries(2)
    kept = {*with_summaries(1), *with_summaries(0), old[1].with_name("notes.txt")}
    disk = filled(*old, *kept)
    await retention_on(disk, **limit).sweep()
    assert left(disk) == kept
    assert [(one.files, one.bytes, one.first) for one in removals(disk)] == [(1, 1000, "20260919T0405")]
