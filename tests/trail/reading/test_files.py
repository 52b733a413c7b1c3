"""Selecting the files to read, and handling damaged ones."""

import gzip
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keycluster.simulations.benchmarks.trail_search import deliver
from keycluster.trail.reading import files, parts
from keycluster.trail.reading.events import split_records
from keycluster.trail.reading.files import ALWAYS, DamagedFile, Period, list_files, newest_in, unpack
from keycluster.trail.reading.sources import DirectorySource
from tests.support.trail.reading.delivered import ACCOUNT, OTHER, moment, record


def test_only_files_that_can_have_the_time_are_read(tmp_path: Path) -> None:
    """Files are selected by name. A file's records may be older than its name, but by less than a day."""
    for number, time in enumerate(("2026-12-01T10:00", "2026-12-02T10:00", "2026-12-03T10:00", "2026-12-05T10:00"), 1):
        deliver(tmp_path, [record(number, time)], segment=number)

    def days(period: Period) -> list[str]:
        return [f"{file.newest:%d}" for file in list_files([DirectorySource(tmp_path)], period=period)]

    assert days(ALWAYS) == ["01", "02", "03", "05"]
    assert days(Period(moment("2026-12-02T10:00:59"), ALWAYS.end)) == ["02", "03", "05"]
    assert days(Period(moment("2026-12-02T10:01"), ALWAYS.end)) == ["03", "05"]
    assert days(Period(moment("2026-12-02"), moment("2026-12-02T12:00"))) == ["02", "03"]


def test_folders_are_read_as_one(tmp_path: Path) -> None:
    """Reading covers all accounts or one. Digests and incomplete files are skipped."""
    deliver(tmp_path / "n1", [record(1, "2026-12-01T10:00"), record(1, "2026-12-01T10:00", account=OTHER)])
    deliver(tmp_path / "n2", [record(1, "2026-12-01T09:00")], node="n2", incarnation="b")
    sources = [DirectorySource(tmp_path / "n1"), DirectorySource(tmp_path / "n2")]
    assert [file.source for file in list_files(sources)] == [sources[1], sources[0], sources[0]]
    own = list_files(sources, account=ACCOUNT)
    assert [file.name.split("/")[1] for file in own] == [ACCOUNT, ACCOUNT]
    folder = (tmp_path / "n1" / own[-1].name).parent
    digest = f"{ACCOUNT}_CloudTrail-Digest_us-east-1_trail_us-east-1_20261201T100000Z.json.gz"
    for name in (digest, f".{Path(own[-1].name).name}.new", "notes.json.gz"):
        (folder / name).write_bytes(b"")
    assert list_files(sources, account=ACCOUNT) == own


def test_no_folder_is_left_out_silently(tmp_path: Path) -> None:
    """Linked ones are read. One that can't be listed is an error; only one that isn't there has no files."""
    deliver(tmp_path / "there", [record(1, "2026-12-01T10:00")])
    (tmp_path / "here").mkdir()
    (tmp_path / "here/AWSLogs").symlink_to(tmp_path / "there/AWSLogs")
    assert len(list_files([DirectorySource(tmp_path / "here")])) == 1
    assert list_files([DirectorySource(tmp_path / "nowhere")]) == []
    (tmp_path / "file").mkdir()
    (tmp_path / "file/AWSLogs").write_bytes(b"")
    with pytest.raises(NotADirectoryError):
        list_files([DirectorySource(tmp_path / "file")])


@pytest.mark.parametrize("minute", ["20261301T0000Z", "20260230T0000Z", "19691231T2359Z", "20261201T2460Z"])
def test_a_name_needs_a_time(minute: str) -> None:
    """Nodes write no others."""
    assert newest_in(f"AWSLogs/x/{ACCOUNT}_CloudTrail_us-east-1_{minute}_A.json.gz") is None


CONTENT = bytes(range(256)) * 20
PACKED = gzip.compress(CONTENT, mtime=0)


@given(st.integers(0, len(PACKED) - 1), st.integers(0, 255))
def test_no_damage_goes_unnoticed(place: int, value: int) -> None:
    """A changed byte, or a missing end. Only the header has bytes that don't matter."""
    changed = PACKED[:place] + bytes([value]) + PACKED[place + 1 :]
    for content in (changed, PACKED[:place]):
        try:
            assert unpack(content) in (CONTENT, b"")
        except DamagedFile:
            continue
        assert content in (b"", PACKED) or place < 10


def test_other_tools_compress_in_several_members() -> None:
    """`cat a.gz b.gz` produces such files."""
    assert unpack(PACKED + gzip.compress(b"more")) == CONTENT + b"more"


def test_files_have_a_largest_size(monkeypatch: pytest.MonkeyPatch) -> None:
    """Few bytes can be unpacked to any number."""
    monkeypatch.setattr(files, "FILE_BYTES_MAX", len(CONTENT))
    assert unpack(PACKED) == CONTENT
    for content in (gzip.compress(CONTENT + b"x"), PACKED + gzip.compress(b"x"), b"x" * (len(CONTENT) + 1)):
        with pytest.raises(DamagedFile, match="more than 5,120 bytes"):
            unpack(content)


@pytest.mark.parametrize("size", [1, 7, 50, 200])
def test_parts_keep_each_record_whole_and_a_corrupt_file_has_none(tmp_path, monkeypatch, size):
    for module, limit in ((parts, "WHOLE_BYTES_MAX"), (parts, "PART_BYTES"), (files, "BLOCK_BYTES_MAX")):
        monkeypatch.setattr(module, limit, size)
    records = [b'{"additionalEventData":"1.11"}', b'{"additionalEventData":1,"a":[{},{"additionalEventData":2}]}'] * 30
    packed = gzip.compress(b'{"Records":[%s]}' % b",".join(records))
    file = files.TrailFile(DirectorySource(tmp_path), "file", ALWAYS.end)
    (tmp_path / "file").write_bytes(packed)
    found = list(file.parts())
    assert len(found) > 1
    assert [bytes(text) for part in found for text in split_records(part)] == records
    (tmp_path / "file").write_bytes(packed[:-8] + bytes(4) + packed[-4:])
    with pytest.raises(DamagedFile):
        file.parts()


@pytest.mark.parametrize(("fault", "passes"), [("none", 1), ("no directory", 3), ("too large", 3)])
def test_a_large_file_is_decompressed_once_if_a_temporary_file_can_hold_it(tmp_path, monkeypatch, fault, passes):
    monkeypatch.setattr(parts, "WHOLE_BYTES_MAX", 15)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "absent" if fault == "no directory" else tmp_path))
    monkeypatch.setattr(parts, "TEMPORARY_BYTES_MAX", 29 if fault == "too large" else 30)
    blocks, calls = [b"a" * 10, b"b" * 10, b"c" * 10], []
    file = parts.FileParts(lambda: calls.append(1) or iter(blocks), damaged=DamagedFile)
    assert list(file) == list(file) == [b"".join(blocks)]
    assert len(calls) == passes
    assert not list(tmp_path.iterdir())


def test_a_padded_file_is_damaged(tmp_path):
    (tmp_path / "file").write_bytes(gzip.compress(b" " * (1 << 20)) * 400)
    with pytest.raises(DamagedFile, match="more than 67,108,864 bytes in a row"):
        files.TrailFile(DirectorySource(tmp_path), "file", ALWAYS.end).parts()


def test_false_boundaries_do_not_lift_the_limit_of_a_part(monkeypatch):
    monkeypatch.setattr(parts, "PART_BYTES_MAX", 4 << 20)
    block = b',{"additionalEventData":'.ljust(1 << 18)
    with pytest.raises(DamagedFile, match="bytes in a row"):
        list(parts.FileParts(lambda: iter([block] * 20), damaged=DamagedFile))
