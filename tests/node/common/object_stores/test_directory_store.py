"""A directory as an object store: objects are written atomically and never overwritten."""

import json
import stat
from pathlib import Path
from typing import Any

import pytest
import trio

from keycluster.cluster.environment import ObjectStoreFailed, ObjectTaken
from keycluster.node.common.object_stores.directory_store import DirectoryStore, metadata_path
from keycluster.node.common.system.environment import RealDisk
from keycluster.simulations.disk import CrashDisk

NAME = "AWSLogs/111122223333/CloudTrail/us-east-1/2026/09/21/log.json.gz"
SIGNED = {"signature": "ab12", "signature-algorithm": "SHA256withRSA"}


async def test_objects_are_files(tmp_path: Path) -> None:
    """The files are private, and have only their metadata beside them."""
    store = DirectoryStore(tmp_path, RealDisk())
    await store.create(NAME, b"content")
    await store.create(f"{NAME}2", b"signed", metadata=SIGNED)
    path = tmp_path / NAME
    assert path.read_bytes() == b"content"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert {file.name for file in path.parent.iterdir()} == {
        "log.json.gz", "log.json.gz2", "log.json.gz2.metadata.json"
    }  # fmt: skip
    assert json.loads(metadata_path(tmp_path / f"{NAME}2").read_bytes()) == SIGNED


async def test_the_same_again_is_fine_and_another_is_refused(tmp_path: Path) -> None:
    """A node that died before it forgot a segment delivers it again."""
    store = DirectoryStore(tmp_path, RealDisk())
    await store.create(NAME, b"content", metadata=SIGNED)
    await DirectoryStore(tmp_path, RealDisk()).create(NAME, b"content", metadata=SIGNED)
    for content, metadata in ((b"another", SIGNED), (b"CONTENT", SIGNED), (b"content", {}), (b"content", {"a": "b"})):
        with pytest.raises(ObjectTaken):
            await store.create(NAME, content, metadata=metadata)
    assert (tmp_path / NAME).read_bytes() == b"content"
    assert json.loads(metadata_path(tmp_path / NAME).read_bytes()) == SIGNED


async def test_one_of_many_creates_it(tmp_path: Path) -> None:
    """The nodes of `keycluster dev` share a directory. All but the first writer get an error."""
    taken = []

    async def create(number: int) -> None:
        try:
            await DirectoryStore(tmp_path, RealDisk()).create(NAME, b"%d" % number)
        except ObjectTaken:
            taken.append(number)

    async with trio.open_nursery() as nursery:
        for number in range(16):
            nursery.start_soon(create, number)
    assert len(taken) == 15
    assert int((tmp_path / NAME).read_bytes()) not in taken
    assert len(list((tmp_path / NAME).parent.iterdir())) == 1


async def test_folder_that_was_removed_is_made_again(tmp_path: Path) -> None:
    """Retention removes empty ones."""
    store = DirectoryStore(tmp_path, RealDisk())
    await store.create(NAME, b"content")
    (tmp_path / NAME).unlink()
    (tmp_path / NAME).parent.rmdir()
    await store.create(NAME, b"content")
    assert (tmp_path / NAME).read_bytes() == b"content"


async def test_disk_s_refusal_is_told(tmp_path: Path) -> None:
    """The error is a message, without a traceback."""
    (tmp_path / "AWSLogs").write_bytes(b"a file where a folder should be")
    with pytest.raises(ObjectStoreFailed, match="Not a directory"):
        await DirectoryStore(tmp_path, RealDisk()).create(NAME, b"content")
    disk = CrashDisk(1)
    disk.bytes_max = 3
    with pytest.raises(ObjectStoreFailed, match="No space left"):
        await DirectoryStore(Path("/objects"), disk).create(NAME, b"content")


async def test_what_was_created_outlives_a_crash(autojump_clock: Any) -> None:
    """An object whose write was interrupted is either absent or complete."""
    for operations in range(1, 12):
        disk = CrashDisk(operations)
        disk.crash_after(operations)
        created = True
        try:
            await DirectoryStore(Path("/objects"), disk).create(NAME, b"content" * 1000, metadata=SIGNED)
        except ObjectStoreFailed:
            created = False
        disk.crash()
        found = disk.read(Path("/objects") / NAME)
        assert found in ((b"content" * 1000,) if created else (None, b"content" * 1000))
        await DirectoryStore(Path("/objects"), disk).create(NAME, b"content" * 1000, metadata=SIGNED)
        disk.close()


async def test_folder_that_hangs_keeps_nobody(tmp_path: Path) -> None:
    """The directory may be on a network file system. Cancellation abandons the thread."""
    disk, resumed = RealDisk(abandons=True), trio.Event()
    token = trio.lowlevel.current_trio_token()

    def hang() -> None:
        trio.from_thread.run(resumed.wait, trio_token=token)

    with trio.move_on_after(0.05) as scope:
        await disk.run(hang)
    assert scope.cancelled_caught
    assert disk.statistics().borrowed_tokens == 1
    resumed.set()
    while disk.statistics().borrowed_tokens:
        await trio.lowlevel.checkpoint()
