"""The disk model: the states in which a power cut can leave a directory, and the data that it can't lose."""

from pathlib import Path
from random import Random

import pytest

from tests.support.region.power_cuts.disk import CutDisk, Folder, Step


def left_by(*calls, tmp_path):
    """Returns the files that each of many power cuts leaves after these calls. The first cut loses the most."""
    disk = CutDisk(Folder())
    for call in calls:
        disk.take(call)
    found = []
    for seed in range(60):
        place = tmp_path / str(seed)
        place.mkdir()
        disk.leave(place, Random(seed), loses_all=seed == 0)
        files = {path.relative_to(place).as_posix(): path for path in place.rglob("*")}
        found.append({name: None if path.is_dir() else path.read_bytes() for name, path in files.items()})
    return found


def step(call, path, more=b"", number=0):
    return Step(call, Path(path), number, more)


NEW = (step("create", "new"), step("write", "new", b"whole"), step("sync", "new"))


def test_synced_file_in_a_synced_folder_stays(tmp_path):
    """Its content is neither lost nor torn."""
    assert left_by(*NEW, step("sync", "."), tmp_path=tmp_path) == [{"new": b"whole"}] * 60


@pytest.mark.parametrize("call", [NEW, (step("folder", "new"), step("create", "new/file"), step("sync", "new"))])
def test_name_in_an_unsynced_folder_may_be_missing(call, tmp_path):
    """A missing directory takes its contents with it, even if they were synced."""
    found = left_by(*call, tmp_path=tmp_path)
    assert found[0] == {}
    assert any(found)


def test_renamed_file_may_have_either_content(tmp_path):
    """Until the directory is synced, the old name may also still exist."""
    old = (step("create", "file"), step("write", "file", b"old"), step("sync", "file"), step("sync", "."))
    found = left_by(*old, *NEW, step("rename", "new", b"/folder/file"), tmp_path=tmp_path)
    assert found[0] == {"file": b"old"}
    assert {files["file"] for files in found} == {b"old", b"whole"}


def test_unsynced_write_is_torn_by_sectors(tmp_path):
    """Each sector of 512 bytes has its old content or the new one."""
    old = (step("create", "file"), step("write", "file", bytes(1024)), step("sync", "file"), step("sync", "."))
    found = left_by(*old, step("write", "file", b"x" * 1024), tmp_path=tmp_path)
    assert found[0] == {"file": bytes(1024)}
    sectors = {(files["file"][:512], files["file"][512:]) for files in found}
    assert sectors == {(a, b) for a in (bytes(512), b"x" * 512) for b in (bytes(512), b"x" * 512)}
