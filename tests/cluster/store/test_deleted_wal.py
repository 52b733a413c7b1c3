"""A store puts its write-ahead log back if somebody deletes it, so that a crash loses nothing."""

import errno
import shutil
import subprocess
import sys
from contextlib import closing

import pytest

from keycluster.cluster.store.errors import DiskFull
from keycluster.cluster.store.state import FILE_NAME, StateStore
from keycluster.node.common.system.environment import RealDisk
from tests.support.cluster.store.applier import KEYS, MEMBERS, TABLE, Applier, put

FOLLOWER = """
import sys
from pathlib import Path
from keycluster.cluster.store.shared_view import SharedView
from keycluster.node.common.system.environment import RealDisk
from tests.support.cluster.store.applier import KEYS, TABLE
view = SharedView(RealDisk(), Path(sys.argv[1]), KEYS)
for line in sys.stdin:
    print(view.move_to(int(line)), view.get(TABLE, b"k").decode(), flush=True)
"""


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "state"


@pytest.fixture
def apply(folder):
    with closing(StateStore.create(RealDisk(), folder, KEYS, membership=MEMBERS)) as store:
        applier = Applier(store)
        applier(put(b"k", b"1"))
        yield applier


def after_a_crash(folder):
    """Opens the files as they are now."""
    copy = shutil.copytree(folder, folder.with_name("crashed"))
    with closing(StateStore.open(RealDisk(), copy, KEYS)) as store:
        return store.view.get(TABLE, b"k")


@pytest.mark.parametrize("slip", ["deleted", "moved", "deleted twice"])
def test_writes_from_before_and_after_survive(folder, apply, slip):
    wal = folder / f"{FILE_NAME}-wal"
    for value in (b"2", b"3")[: 1 + (slip == "deleted twice")]:
        wal.rename(folder.parent / "moved") if slip == "moved" else wal.unlink()
        apply(put(b"k", value))
    assert after_a_crash(folder) == apply.store.view.get(TABLE, b"k") == value
    assert wal.stat().st_mode & 0o777 == 0o600


def test_a_verification_finds_no_damage_and_restores_it(folder, apply):
    (folder / f"{FILE_NAME}-wal").unlink()
    list(apply.store.verification())
    assert after_a_crash(folder) == b"1"


def test_a_full_disk_delays_the_next_write(folder, apply, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    (folder / f"{FILE_NAME}-wal").unlink()
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "copyfileobj", full)
        with pytest.raises(DiskFull):
            apply(put(b"k", b"2"))
        assert not list(folder.glob("*.new"))  # It would take all the space that is left.
    apply(put(b"k", b"2"))
    assert after_a_crash(folder) == b"2"


def test_a_copy_of_the_directory_keeps_its_own_log(folder, apply):
    shutil.copytree(folder.rename(folder.with_name("old")), folder)
    apply(put(b"k", b"2"))
    assert after_a_crash(folder) == b"1"


def test_a_directory_moved_behind_a_link_is_not_restored_for_ever(folder, apply):
    folder.symlink_to(folder.rename(folder.with_name("moved")))
    apply(put(b"k", b"2"))
    assert not apply.store.database.wal.is_lost()
    assert after_a_crash(folder) == b"2"


@pytest.mark.slow
def test_another_process_follows(folder, apply):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    with subprocess.Popen([sys.executable, "-c", FOLLOWER, folder], **pipes) as follower:
        for index in (1, 2, 3):
            print(index, file=follower.stdin)
            assert follower.stdout.readline() == f"True {index}\n"
            (folder / f"{FILE_NAME}-wal").unlink()
            apply(put(b"k", b"%d" % (index + 1)))
