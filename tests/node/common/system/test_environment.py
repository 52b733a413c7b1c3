"""The real clock, entropy and disk meet the contracts of their interfaces."""

import os
import stat
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
import trio

from keycluster.cluster.environment import FolderInUse, HelperFailed, WrapError, WrapKeyPair
from keycluster.node.common.system.environment import (
    DISK_THREADS_MAX,
    RealClock,
    RealDisk,
    RealEntropy,
    real_environment,
)
from keycluster.node.common.system.helpers import SMALL_QUESTION_BYTES, RealHelpers

INFO = b"region and node"


@pytest.fixture
def entropy() -> RealEntropy:
    return RealEntropy()


@pytest.fixture
def disk() -> RealDisk:
    return RealDisk()


def test_clock_counts_suspend() -> None:
    """The monotonic clock is CLOCK_BOOTTIME, in nanoseconds."""
    before = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
    now = RealClock().now()
    assert before <= now <= time.clock_gettime_ns(time.CLOCK_BOOTTIME)
    assert abs(RealClock().wall() - time.time_ns()) < 1_000_000_000


def test_random_bytes_are_fresh_each_time(entropy: RealEntropy) -> None:
    """No two calls give the same, and jitter generators don't share a seed."""
    assert len({entropy.random_bytes(16) for _ in range(100)}) == 100
    assert entropy.jitter().random() != entropy.jitter().random()


@pytest.mark.parametrize("hybrid", [False, True])
def test_wrap_opens_for_its_key_and_info_alone(entropy: RealEntropy, hybrid: bool) -> None:
    """HPKE binds the wrap to one key pair and one info; every failure is the same error."""
    pair, other = entropy.new_wrap_key_pair(hybrid=hybrid), entropy.new_wrap_key_pair(hybrid=hybrid)
    wrapped = entropy.wrap(b"domain key", to=pair.public, info=INFO)
    assert entropy.unwrap(wrapped, key_pair=pair, info=INFO) == b"domain key"
    altered = bytes([wrapped[0] ^ 1]) + wrapped[1:]
    for attempt, key_pair, info in (
        (wrapped, other, INFO),
        (wrapped, pair, b"another info"),
        (altered, pair, INFO),
        (wrapped[:-1], pair, INFO),
        (b"", pair, INFO),
    ):
        with pytest.raises(WrapError, match="does not open"):
            entropy.unwrap(attempt, key_pair=key_pair, info=info)


@pytest.mark.parametrize("public", [b"", bytes(32), b"x" * 31, b"x" * 33, b"x" * 1215, bytes(1216)])
def test_wrap_to_what_is_no_key_is_refused(entropy: RealEntropy, public: bytes) -> None:
    """A joiner's key of the wrong length, or of small order, is refused and not used."""
    with pytest.raises(WrapError):
        entropy.wrap(b"domain key", to=public, info=INFO)


def test_wrap_key_pair_hides_its_private_half(entropy: RealEntropy) -> None:
    """A `repr` in a log shows no key."""
    pair = entropy.new_wrap_key_pair()
    assert pair.private.hex() not in repr(pair)
    assert repr(pair.private) not in repr(pair)
    assert isinstance(pair, WrapKeyPair)


def test_replaced_file_is_whole_and_private(disk: RealDisk, tmp_path: Path) -> None:
    """The file has the new content and mode 0600, and nothing else is left in the directory."""
    path = tmp_path / "file"
    for content in (b"first", b"", b"third" * 10_000):
        disk.replace(path, content)
        assert disk.read(path) == content
        assert disk.size(path) == len(content)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert disk.list(tmp_path) == ["file"]


def test_replace_survives_the_remains_of_a_crash(disk: RealDisk, tmp_path: Path) -> None:
    """An unfinished file that a crash left behind doesn't stop the next one."""
    (tmp_path / "file.new").write_bytes(b"half")
    disk.replace(tmp_path / "file", b"whole")
    assert disk.read(tmp_path / "file") == b"whole"
    assert disk.list(tmp_path) == ["file"]


def test_replace_that_fails_keeps_the_old_file(disk: RealDisk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """When the new content can't be synced the old one is still there, untouched."""
    path = tmp_path / "file"
    disk.replace(path, b"old")

    def fail(descriptor: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="No space"):
        disk.replace(path, b"new")
    assert disk.read(path) == b"old"


def test_created_file_replaces_none(disk: RealDisk, tmp_path: Path) -> None:
    """It is complete and private from the start, and nothing else is left in the directory."""
    path = tmp_path / "file"
    disk.create(path, b"first" * 10_000)
    with pytest.raises(FileExistsError):
        disk.create(path, b"second")
    assert disk.read(path) == b"first" * 10_000
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert disk.list(tmp_path) == ["file"]
    with pytest.raises(FileNotFoundError):
        disk.create(tmp_path / "absent" / "file", b"")


def test_create_syncs_file_before_name_and_folder_after(
    disk: RealDisk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a power cut there is all of it or nothing."""
    steps: list[str] = []
    link = os.link
    monkeypatch.setattr(
        os, "fsync", lambda file: steps.append("folder" if stat.S_ISDIR(os.fstat(file).st_mode) else "file")
    )
    monkeypatch.setattr(os, "link", lambda *names: (steps.append("link"), link(*names)))
    disk.create(tmp_path / "file", b"content")
    assert steps == ["file", "link", "folder"]


def test_only_empty_folders_are_removed(disk: RealDisk, tmp_path: Path) -> None:
    (tmp_path / "full" / "empty").mkdir(parents=True)
    for folder in ("full", "absent", "full/empty"):
        disk.remove_folder(tmp_path / folder)
    assert disk.list(tmp_path) == ["full"]
    assert disk.list(tmp_path / "full") == []


def test_capacity_is_more_than_what_is_free(disk: RealDisk, tmp_path: Path) -> None:
    assert disk.capacity(tmp_path) > disk.free(tmp_path) > 0


async def test_helpers_get_no_secret(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """A node's environment may have a bucket's credentials."""
    (tmp_path / "tells.py").write_text("import os\nprint(sorted(os.environ))")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    told = await RealHelpers().run("tells", bytes(SMALL_QUESTION_BYTES + 1))
    assert b"PYTHONPATH" in told
    assert b"AWS" not in told


@pytest.mark.parametrize("size", [1, SMALL_QUESTION_BYTES + 1])
async def test_helpers_that_fail_say_so(size: int) -> None:
    """This holds in a thread and in a separate process."""
    with pytest.raises(HelperFailed, match="packing"):
        await RealHelpers().run("keycluster.node.kms.audit.packing", b"x" * size)


def test_replace_syncs_file_before_name_and_folder_after(
    disk: RealDisk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a power cut the name leads to the old content or to all of the new one."""
    steps: list[str] = []
    sync, rename = os.fsync, Path.rename

    def note_sync(descriptor: int) -> None:
        steps.append("folder" if stat.S_ISDIR(os.fstat(descriptor).st_mode) else "file")
        sync(descriptor)

    def note_rename(path: Path, target: Path) -> Path:
        steps.append("rename")
        return rename(path, target)

    monkeypatch.setattr(os, "fsync", note_sync)
    monkeypatch.setattr(Path, "rename", note_rename)
    disk.replace(tmp_path / "file", b"content")
    assert steps == ["file", "rename", "folder"]


def test_changes_of_a_killed_process_become_durable(
    disk: RealDisk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may have died before syncing them. A later caller that finds the change already made syncs it."""
    synced: set[str] = set()
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.add(os.readlink(f"/proc/self/fd/{descriptor}")))
    folder = tmp_path / "made"
    folder.mkdir()
    disk.make_folder(folder)
    assert synced == {str(tmp_path), str(folder)}
    synced.clear()
    disk.make_folder(folder / "a" / "b")
    assert synced == {str(tmp_path), str(folder), str(folder / "a")}
    synced.clear()
    disk.remove(folder / "removed")
    assert synced == {str(folder)}


def test_parts_of_a_file(disk: RealDisk, tmp_path: Path) -> None:
    """Parts are written at their offsets, offset 0 restarts the file, and reads stop at the end."""
    path = tmp_path / "snapshot"
    disk.write_at(path, 0, b"0123456789")
    disk.write_at(path, 4, b"abcdefgh")
    assert disk.read_at(path, 2, 100) == b"23abcdefgh"
    assert disk.read_at(path, 3, 2) == b"3a"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    disk.write_at(path, 0, b"new")
    assert disk.read(path) == b"new"
    disk.rename(path, tmp_path / "other")
    assert disk.list(tmp_path) == ["other"]


def test_what_is_missing(disk: RealDisk, tmp_path: Path) -> None:
    """Missing files and directories are reported as the interface specifies. Removing one isn't an error."""
    absent = tmp_path / "absent"
    assert disk.read(absent) is None
    assert disk.size(absent) == 0
    assert disk.list(absent) == []
    disk.remove(absent)


def test_folders_are_private(disk: RealDisk, tmp_path: Path) -> None:
    """Each created directory is 0700, including parents."""
    disk.make_folder(tmp_path / "a" / "b")
    disk.make_folder(tmp_path / "a" / "b")
    for folder in (tmp_path / "a", tmp_path / "a" / "b"):
        assert stat.S_IMODE(folder.stat().st_mode) == 0o700


def test_lock_is_for_one_at_a_time(disk: RealDisk, tmp_path: Path) -> None:
    """A second holder is refused until the first gives the lock back."""
    path = tmp_path / "lock"
    unlock = disk.lock(path)
    with pytest.raises(FolderInUse, match="in use by another"):
        disk.lock(path)
    unlock()
    disk.lock(path)()


def test_lock_given_back_is_free_whoever_was_forked_meanwhile(disk: RealDisk, tmp_path: Path) -> None:
    """A child between fork and exec holds all descriptors; the lock must not be its any more."""
    path = tmp_path / "lock"
    unlock = disk.lock(path)
    wait, release = os.pipe()
    child = os.fork()
    if child == 0:
        os.close(release)
        os.read(wait, 1)
        os._exit(0)
    try:
        unlock()
        disk.lock(path)()
    finally:
        os.close(release)
        os.close(wait)
        os.waitpid(child, 0)


@pytest.mark.slow
def test_lock_ends_with_its_process(disk: RealDisk, tmp_path: Path) -> None:
    """A process that is killed leaves nothing that stops the next one."""
    path = tmp_path / "lock"
    code = (
        "import sys, time; from pathlib import Path; from keycluster.node.common.system.environment import RealDisk\n"
        "unlock = RealDisk().lock(Path(sys.argv[1])); print('locked', flush=True); time.sleep(60)"
    )
    child = subprocess.Popen([sys.executable, "-c", code, str(path)], stdout=subprocess.PIPE)
    try:
        assert child.stdout is not None
        assert child.stdout.readline() == b"locked\n"
        with pytest.raises(FolderInUse):
            disk.lock(path)
    finally:
        child.kill()
        child.communicate()
    disk.lock(path)()


async def test_disk_work_is_never_abandoned(disk: RealDisk) -> None:
    """A cancelled caller waits for its blocking work: nothing writes behind the node's back."""
    finished = False

    def work() -> None:
        nonlocal finished
        time.sleep(0.05)
        finished = True

    with trio.move_on_after(0.001):
        await disk.run(work)
    assert finished
    assert disk.statistics().borrowed_tokens == 0


async def test_disk_work_of_its_own_is_abandoned() -> None:
    """If nothing else writes the files, a cancelled caller continues immediately."""
    disk, go_on = RealDisk(abandons=True), threading.Event()
    with trio.fail_after(5):
        with trio.move_on_after(0.01):
            await disk.run(go_on.wait)
        assert disk.statistics().borrowed_tokens == 1
        go_on.set()
        while disk.statistics().borrowed_tokens:  # noqa: ASYNC110  # Only the thread knows.
            await trio.sleep(0.001)


async def test_disk_work_has_its_outcome(disk: RealDisk) -> None:
    """It returns its result or error, also for concurrent identical work and more calls than threads."""
    done: list[int] = []

    def work() -> int:
        time.sleep(0.001)
        done.append(1)
        return len(done)

    def fail() -> None:
        raise OSError(5, "broken")

    async with trio.open_nursery() as nursery:
        for _ in range(2 * DISK_THREADS_MAX):
            nursery.start_soon(disk.run, work)
    assert await disk.run(work) == 2 * DISK_THREADS_MAX + 1
    with pytest.raises(OSError, match="broken"):
        await disk.run(fail)
    with trio.CancelScope() as scope:
        scope.cancel()
        await disk.run(work)
    assert len(done) == 2 * DISK_THREADS_MAX + 1  # A caller who is cancelled already has nothing done.


async def test_disk_work_without_a_thread_is_told(disk: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    """It also takes no other work's slot."""

    def refuse(*_: object) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patched:
        patched.setattr(trio.lowlevel, "start_thread_soon", refuse)
        for _ in range(DISK_THREADS_MAX + 1):
            with pytest.raises(RuntimeError, match="new thread"):
                await disk.run(time.time)
    assert await disk.run(lambda: 1) == 1


async def test_real_world_has_all_seams() -> None:
    """One call returns everything with which a node is wired."""
    environment = real_environment()
    assert environment.disk.vfs is None
    assert len(environment.entropy.random_bytes(3)) == 3
