"""A `command` seal's program is bounded in time and output, and gets and reveals no secret."""

import os
import signal
import subprocess

import psutil
import pytest

from keycluster.node.common.seals.programs import command_secret
from keycluster.node.common.seals.sealing import SealError, SealUnavailable
from keycluster.node.common.settings.seals import SealConfig, SealKind

SECRET = "0123456789abcdef" * 4


def seal(script, **settings):
    return SealConfig(SealKind.COMMAND, command=("sh", "-c", script), **settings)


def test_the_line_break_is_not_part_of_the_secret():
    assert command_secret(seal(f"echo {SECRET}")) == command_secret(seal(f"printf {SECRET}")) == SECRET.encode()


@pytest.mark.parametrize(
    ("script", "kind", "message"),
    [
        ("echo one >&2; echo server is down >&2; exit 3", SealUnavailable, "sh exited with status 3: server is down"),
        ("true", SealUnavailable, "sh printed nothing"),
        ("kill -9 $$", SealUnavailable, "sh was killed by signal 9"),
        ("echo short", SealError, "sh printed too little: the secret needs at least 32 bytes"),
        ("yes", SealError, "sh printed more than 4096 bytes"),
        (f"echo {SECRET} >&2", SealUnavailable, "sh printed nothing: [hidden]"),
        ("echo a b c; echo a b c >&2; exit 1", SealUnavailable, "sh exited with status 1"),
        (r"printf '\033[2J' >&2; exit 1", SealUnavailable, "sh exited with status 1"),
    ],
)
def test_a_failure_is_explained_without_the_secret(script, kind, message):
    with pytest.raises(SealError) as raised:
        command_secret(seal(script))
    assert (raised.type, str(raised.value)) == (kind, message)


def test_the_longest_secret_is_accepted():
    assert len(command_secret(seal("head -c 4096 /dev/zero"))) == 4096


def test_a_missing_program_is_not_retried():
    with pytest.raises(SealError, match="no-such-program can't be run") as raised:
        command_secret(SealConfig(SealKind.COMMAND, command=("no-such-program",)))
    assert raised.type is SealError


def test_the_program_inherits_no_secret(monkeypatch):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "hush")
    monkeypatch.delenv("CREDENTIALS_DIRECTORY", raising=False)
    printed = command_secret(SealConfig(SealKind.COMMAND, command=("env",), variables=(("TCTI", SECRET),)))
    assert printed.decode().splitlines() == [f"PATH={os.environ['PATH']}", f"TCTI={SECRET}"]


@pytest.mark.slow
@pytest.mark.parametrize("then", ["wait", "exec >&- 2>&-; wait", "yes >&2"])
def test_a_program_that_hangs_is_killed_with_its_children(tmp_path, then):
    with pytest.raises(SealUnavailable, match="didn't finish within 1 s"):
        command_secret(seal(f"sleep 60 >&- 2>&- & echo $! > pid; {then}", timeout_seconds=1, directory=tmp_path))
    pid = int((tmp_path / "pid").read_text())
    assert not psutil.pid_exists(pid) or has_exited(pid)


def test_a_signal_during_the_programs_start_leaves_no_process(monkeypatch):
    """On a busy machine, the program runs before `Popen` has returned."""
    started = []

    class Interrupted(subprocess.Popen):
        def __init__(self, *arguments, **keywords):
            super().__init__(*arguments, **keywords)
            started.append(self.pid)
            signal.raise_signal(signal.SIGTERM)

    monkeypatch.setattr(subprocess, "Popen", Interrupted)
    previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            command_secret(seal("exec sleep 20", timeout_seconds=600))
    finally:
        signal.signal(signal.SIGTERM, previous)
    assert not psutil.pid_exists(*started)


def has_exited(pid):
    try:
        psutil.Process(pid).wait(2)
    except psutil.TimeoutExpired:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        pass
    return True


def test_a_child_that_keeps_the_pipe_open_does_not_delay_the_result():
    assert command_secret(seal(f"sleep 600 & echo {SECRET}", timeout_seconds=600)) == SECRET.encode()
