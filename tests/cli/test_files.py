"""Commands write files atomically, whatever is already at the path and however the process exits."""

import errno
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from keycluster.cli.common.files import written
from keycluster.cli.common.output import CommandFailed


@pytest.fixture(params=["unnamed", "named"])
def either(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Runs the test with O_TMPFILE, and again as on a file system without it."""
    if request.param == "named":
        monkeypatch.delattr(os, "O_TMPFILE")
    return str(request.param)


@pytest.mark.parametrize("before", [None, b"old"])
def test_a_file_appears_when_it_is_whole(either: str, tmp_path: Path, before: bytes | None) -> None:
    """The old file stays until then. After an error it is still there, and nothing else is left."""
    target = tmp_path / ("議" * 85)  # 255 bytes, the most that a name may have.
    if before is not None:
        target.write_bytes(before)
    with pytest.raises(ZeroDivisionError), written(target) as file:  # noqa: PT012
        file.write(b"half")
        raise ZeroDivisionError
    assert [path.read_bytes() for path in tmp_path.iterdir()] == ([] if before is None else [before])
    with written(target) as file:
        file.write(b"new")
        assert target.exists() is (before is not None)
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [b"new"]
    assert target.stat().st_mode & 0o777 == 0o600


def test_a_link_stays_and_its_target_is_replaced(either: str, tmp_path: Path) -> None:
    """That also works through several links, and in a directory that is a link."""
    (tmp_path / "folder").mkdir()
    (tmp_path / "shortcut").symlink_to("folder")
    (tmp_path / "link").symlink_to("shortcut/file")
    with written(tmp_path / "link") as file:
        file.write(b"x")
    assert (tmp_path / "link").is_symlink()
    assert (tmp_path / "folder" / "file").read_bytes() == b"x"


def test_a_check_decides_again_when_the_file_is_whole(either: str, tmp_path: Path) -> None:
    """Another process may have created the file in the meantime."""

    def refuse(path: Path) -> None:
        raise CommandFailed(f"{path} is there")

    target = tmp_path / "x"
    with pytest.raises(CommandFailed), written(target, check=refuse) as file:  # noqa: PT012
        file.write(b"ours")
        target.write_bytes(b"theirs")
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [b"theirs"]
    with pytest.raises(CommandFailed), written(target, check=refuse):
        pytest.fail("the block must not begin")


def test_a_pipe_is_written_to(tmp_path: Path) -> None:
    """It is still a pipe afterwards."""
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    got: list[bytes] = []
    reader = threading.Thread(target=lambda: got.append(pipe.read_bytes()))
    reader.start()
    with written(pipe) as file:
        file.write(b"through")
    reader.join(10)
    assert got == [b"through"]
    assert pipe.is_fifo()


@pytest.mark.parametrize("name", ["/dev/stdout", "/dev/fd/1", "/proc/self/fd/1", "link"])
def test_an_open_file_is_appended_to(name: str, tmp_path: Path) -> None:
    """`… /dev/stdout >> notes.txt` must not overwrite the notes."""
    notes = tmp_path / "notes.txt"
    notes.write_bytes(b"notes, ")
    (tmp_path / "link").symlink_to("/dev/stdout")
    program = (
        "import sys; from pathlib import Path; from keycluster.cli.common.files import written\n"
        "with written(Path(sys.argv[1])) as file: file.write(b'more'); assert file.is_standard_output"
    )
    with notes.open("ab") as output:
        subprocess.run([sys.executable, "-c", program, name], stdout=output, check=True, cwd=tmp_path)
    assert notes.read_bytes() == b"notes, more"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGALRM])
@pytest.mark.parametrize("unnamed", [True, False])
def test_a_signal_leaves_nothing_behind(number: signal.Signals, unnamed: bool, tmp_path: Path) -> None:
    """The partial output is plaintext. The process dies by the signal, as its parent expects."""
    program = (
        "import signal, sys, time; from pathlib import Path; from keycluster.cli.common import files\n"
        "signal.signal(signal.SIGHUP, signal.SIG_DFL)\n"  # Under nohup, it would inherit an ignored one.
        "if sys.argv[2] == 'False': del files.os.O_TMPFILE\n"
        "with files.written(Path(sys.argv[1])) as file:\n"
        "    file.write(b'secret'); print('ready', flush=True)\n"
        "    for _ in range(600): time.sleep(0.1)"  # A signal just before a sleep is handled only after it.
    )
    process = subprocess.Popen(
        [sys.executable, "-c", program, str(tmp_path / "x"), str(unnamed)], stdout=subprocess.PIPE, cwd="/"
    )
    assert process.stdout is not None
    assert process.stdout.readline() == b"ready\n"
    process.send_signal(number)
    assert process.wait(10) == -number
    process.stdout.close()
    assert list(tmp_path.iterdir()) == []


def test_an_ignored_signal_stays_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`nohup` relies on this."""
    monkeypatch.delattr(os, "O_TMPFILE")
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with written(tmp_path / "x") as file:
            os.kill(os.getpid(), signal.SIGHUP)
            file.write(b"x")
        assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    finally:
        signal.signal(signal.SIGHUP, before)
    assert (tmp_path / "x").read_bytes() == b"x"


def test_errors_name_the_users_file(tmp_path: Path) -> None:
    """They never name a hidden temporary file."""
    with pytest.raises(OSError, match="No space left") as full, written(Path("/dev/full")) as file:
        file.write(b"x")
    assert (full.value.errno, full.value.filename) == (errno.ENOSPC, "/dev/full")
    with pytest.raises(FileNotFoundError) as missing, written(tmp_path / "no" / "x"):
        pytest.fail("the block must not begin")
    assert missing.value.filename == str(tmp_path / "no" / "x")
