"""Scheduled backups: a new one is created when due, the oldest are removed, and nothing else is touched."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import pytest

from keycluster.cli.backup import destinations
from keycluster.cli.backup.destinations import (
    BucketDestination,
    DirectoryDestination,
    backups_of,
    keep_backups,
    local_copy,
)
from keycluster.cli.common.output import CommandFailed, Output
from keycluster.cluster.environment import Bucket
from keycluster.cluster.versions import encode
from keycluster.node.kms.upkeep.backup.format import MAGIC, BackupHead, BackupOrigin
from tests.support.node.common.system.s3_server import CREDENTIALS, moto_server, s3_client, without_proxies

DAY = timedelta(days=1)
OUTPUT = Output(json=False)


class EndOfTest(Exception):
    """Raised to stop a schedule, which otherwise runs forever."""


class Clock:
    """A clock that advances only while the schedule sleeps."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *, days: int) -> None:
        self.now = self.begin = datetime(2026, 12, 20, 3, tzinfo=UTC)
        self.slept: list[timedelta] = []
        self._end = self.now + days * DAY
        monkeypatch.setattr(destinations, "_now", lambda: self.now)
        monkeypatch.setattr(destinations, "_sleep", self.sleep)

    def sleep(self, length: timedelta) -> None:
        self.slept.append(length)
        self.now += length
        if self.now >= self._end:
            raise EndOfTest


def write(path: Path, *, region_id: str = "ours", recovery_key: str = "key", padding: int = 0) -> None:
    """Writes a backup's header, with the region and time from the file's name. The schedule reads no further."""
    region, _, stamp = path.name.partition(".")[0].rpartition("-")
    taken = int(datetime.strptime(stamp, destinations.STAMP).replace(tzinfo=UTC).timestamp())
    head = encode(BackupHead(region, 3, taken, 1, 1, recovery_key, b"", region_id))
    path.write_bytes(MAGIC + len(head).to_bytes(4) + head + bytes(padding))


def test_the_oldest_are_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It creates one a day, and removes only this region's backups."""
    others = ["on-prem-1-notes.txt", "on-prem-10-20200101T000000Z.kcbackup", "on-prem-1-20200101T000000Z.kcbackup.asc"]
    for name in others:
        (tmp_path / name).touch()
    clock = Clock(monkeypatch, days=5)
    with pytest.raises(EndOfTest):
        keep_backups(DirectoryDestination(tmp_path), "on-prem-1", write, keep=3, every=DAY, output=OUTPUT)
    left = {path.name for path in tmp_path.iterdir()} - set(others)
    assert left == {f"on-prem-1-202612{day}T030000Z.kcbackup" for day in (22, 23, 24)}
    assert all((tmp_path / name).exists() for name in others)
    assert clock.slept == [timedelta(), *[DAY] * 5]


def test_a_restart_makes_no_backup_before_its_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a program in a restart loop would push out all the good backups."""
    write(tmp_path / "r-20261219T200000Z.kcbackup")
    clock = Clock(monkeypatch, days=1)
    with pytest.raises(EndOfTest):
        keep_backups(DirectoryDestination(tmp_path), "r", write, keep=1, every=DAY, output=OUTPUT)
    assert clock.slept == [timedelta(hours=17), DAY]


def test_a_failure_removes_nothing_and_is_tried_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The failure is reported in one line."""
    old = tmp_path / "r-20200101T000000Z.kcbackup"
    write(old)
    tries = 0

    def fail_once(path: Path) -> None:
        nonlocal tries
        tries += 1
        if tries == 1:
            raise CommandFailed("no node answers")
        write(path)

    clock = Clock(monkeypatch, days=1)
    with pytest.raises(EndOfTest):
        keep_backups(DirectoryDestination(tmp_path), "r", fail_once, keep=1, every=DAY, output=OUTPUT)
    assert capsys.readouterr().err == "keycluster: no node answers\n"
    assert clock.slept[1] == timedelta(minutes=10)
    assert not old.exists()
    tries = 0
    with pytest.raises(CommandFailed):
        keep_backups(DirectoryDestination(tmp_path), "r", fail_once, keep=1, every=None, output=OUTPUT)
    assert len(backups_of("r", DirectoryDestination(tmp_path).names())) == 1


def test_only_backups_that_are_provably_this_regions_are_removed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The region id proves it, or the recovery key if there is no id. Other backups don't count towards N."""
    paths = [tmp_path / f"r-202001{day:02}T000000Z.kcbackup" for day in range(1, 9)]
    write(paths[0], recovery_key="replaced")
    write(paths[1], region_id="")
    write(paths[2])
    write(paths[3], region_id="theirs")
    write(paths[4], region_id="", recovery_key="theirs")
    paths[5].write_bytes(b"not a backup")
    paths[6].write_bytes(MAGIC + bytes([0, 0, 1, 0]))
    paths[7].mkdir()
    keep_backups(DirectoryDestination(tmp_path), "r", write, keep=2, every=None, output=OUTPUT)
    assert [path.exists() for path in paths] == [False, False, *[True] * 6]
    warnings = capsys.readouterr().err
    assert [path.name in warnings for path in paths[3:7]] == [True] * 4
    assert "the region r with id theirs" in warnings


def test_the_new_backup_stays_and_replaces_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """That holds even if one is dated later, and another region has taken this second's file name."""
    Clock(monkeypatch, days=1)
    write(tmp_path / "r-20990101T000000Z.kcbackup")
    write(tmp_path / "r-20261220T030000Z.kcbackup", region_id="theirs")
    keep_backups(DirectoryDestination(tmp_path), "r", write, keep=1, every=None, output=OUTPUT)
    assert sorted(DirectoryDestination(tmp_path).names()) == [
        "r-20261220T030000Z.kcbackup",
        "r-20261220T030001Z.kcbackup",
    ]


def test_another_regions_backup_does_not_postpone_ours(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(tmp_path / "r-20261220T020000Z.kcbackup", region_id="theirs")
    clock, ours = Clock(monkeypatch, days=1), BackupOrigin("r", "ours", "key")
    with pytest.raises(EndOfTest):
        keep_backups(DirectoryDestination(tmp_path), "r", write, keep=1, every=DAY, output=OUTPUT, origin=lambda: ours)
    assert clock.slept == [timedelta(), DAY]


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with pytest.MonkeyPatch.context() as monkeypatch:
        without_proxies(monkeypatch)
        with moto_server("backups", "versioned") as address:
            for name, value in {**CREDENTIALS, "AWS_ENDPOINT_URL_S3": address}.items():
                monkeypatch.setenv(name, value)
            s3_client(address).put_bucket_versioning(Bucket="versioned", VersioningConfiguration={"Status": "Enabled"})
            yield address


@pytest.mark.slow
@pytest.mark.parametrize("padding", [0, 9 << 20], ids=["one request", "in parts"])
@pytest.mark.parametrize("bucket", ["backups", "versioned"])
def test_a_bucket_keeps_backups_like_a_directory(
    address: str, bucket: str, padding: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """It also warns if removed backups remain as object versions."""
    place, clock = BucketDestination(Bucket(bucket, f"kms/{padding}")), Clock(monkeypatch, days=9)
    for _ in range(2):
        keep_backups(place, "r", partial(write, padding=padding), keep=1, every=None, output=OUTPUT)
        clock.sleep(DAY)
    name = "r-20261221T030000Z.kcbackup"
    assert place.names() == [name]
    assert ("remain as old versions" in capsys.readouterr().err) == (bucket == "versioned")
    stored = s3_client(address).get_object(Bucket=bucket, Key=f"kms/{padding}/{name}")["Body"].read()
    with local_copy(Bucket(bucket, f"kms/{padding}/{name}"), OUTPUT) as path:
        assert path.read_bytes() == stored
        assert len(stored) > padding
    assert not path.exists()
    with (
        pytest.raises(CommandFailed, match="no such object") as caught,
        local_copy(Bucket(bucket, f"kms/{padding}"), OUTPUT),
    ):
        pass
    assert caught.value.hint.endswith(f"s3://{bucket}/kms/{padding}/{name}")


@pytest.mark.slow
@pytest.mark.usefixtures("address")
def test_a_missing_bucket_is_named() -> None:
    with pytest.raises(CommandFailed, match="s3://none"):
        BucketDestination(Bucket("none")).names()
