"""The KMS plugin's socket: its permissions, and the files that it may replace."""

import os
import socket
import stat
from pathlib import Path

import pytest

from keycluster.kubernetes.errors import SetupError
from keycluster.kubernetes.unix_socket import listening_socket

PATH = Path("kms.sock")


@pytest.fixture(autouse=True)
def _short_paths(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def refusal(path=PATH):
    with pytest.raises(SetupError) as raised, listening_socket(path, group=None):
        pass
    return raised.value.message


@pytest.mark.parametrize(("group", "mode"), [(None, 0o600), (os.getgid(), 0o660)])
def test_only_the_owner_and_the_group_may_connect(group, mode):
    with listening_socket(PATH, group=group):
        assert stat.S_IMODE(PATH.stat().st_mode) == mode
    assert not PATH.exists()


def test_a_stale_socket_is_replaced_but_not_one_in_use():
    with socket.socket(socket.AF_UNIX) as crashed:
        crashed.bind(str(PATH))
    with listening_socket(PATH, group=None), socket.socket(socket.AF_UNIX) as client:
        assert "another process is listening" in refusal()
        client.connect(str(PATH))


def test_other_files_stay():
    PATH.write_text("mine")
    Path("link").symlink_to("nowhere")
    assert "is not a socket" in refusal()
    assert "is not a socket" in refusal(Path("link"))
    assert PATH.read_text() == "mine"


def test_a_successors_socket_is_not_removed():
    with socket.socket(socket.AF_UNIX) as successor, listening_socket(PATH, group=None):
        PATH.unlink()
        successor.bind(str(PATH))
    assert PATH.exists()


def test_unusable_paths_are_explained(tmp_path):
    assert "at most 107 bytes" in refusal(Path("x" * 108))
    assert "missing/kms.sock: No such file" in refusal("missing" / PATH)
    tmp_path.chmod(0o1777)
    assert "every user can write" in refusal()
