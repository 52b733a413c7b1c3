"""The argument parser: every command exists, has help, and rejects unknown arguments."""

import argparse
import json
import shutil
import subprocess

import pytest

from keycluster.cli.common.output import CommandFailed
from keycluster.cli.main import main
from keycluster.cli.parser import all_commands
from keycluster.cli.tree import build_parser

COMMANDS = sorted(tuple(name.split()) for name, _ in all_commands(build_parser()))


@pytest.mark.slow
@pytest.mark.parametrize("words", COMMANDS, ids=" ".join)
def test_every_command_explains_itself(words: tuple[str, ...], capsys: pytest.CaptureFixture[str]) -> None:
    """--help describes the command and each option, and --json is always available."""
    with pytest.raises(SystemExit) as ended:
        main([*words, "--help"])
    assert ended.value.code == 0
    text = capsys.readouterr().out
    assert text.startswith(f"usage: keycluster {' '.join(words)}")
    assert "--json" in text


@pytest.mark.slow
@pytest.mark.parametrize("words", [(), ("key",), ("alias",), ("access-key",), ("nonsense",), ("key", "list", "--what")])
@pytest.mark.parametrize("json_form", [False, True])
def test_a_wrong_command_line_is_status_2(
    words: tuple[str, ...], json_form: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    """One line names the problem and points to the help. With --json it is an object."""
    with pytest.raises(SystemExit) as ended:
        main([*words, "--json"] if json_form else list(words))
    assert ended.value.code == 2
    printed, complaints = capsys.readouterr()
    assert printed == ""
    if json_form:
        assert json.loads(complaints)["error"]
    else:
        assert complaints.startswith("keycluster: ")
        assert "--help`" in complaints.splitlines()[1]


@pytest.mark.parametrize("text", ["0", "-1", "nan", "inf", "1e9", "soon"])
def test_a_timeout_is_a_time(text: str, capsys: pytest.CaptureFixture[str]) -> None:
    """It must be positive, finite, and shorter than days."""
    with pytest.raises(SystemExit):
        main(["status", "--timeout", text])
    assert "--timeout" in capsys.readouterr().err


def test_interrupts_and_faults(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    """Ctrl-C exits silently with status 130, even from a nursery. System errors are one line."""
    for error in (KeyboardInterrupt(), BaseExceptionGroup("nursery", [KeyboardInterrupt()])):
        assert run_raising(error, monkeypatch) == 130
        assert capsys.readouterr() == ("", "")
    assert run_raising(PermissionError(13, "Permission denied", "/etc/keycluster/x"), monkeypatch) == 1
    assert capsys.readouterr().err == "keycluster: /etc/keycluster/x: Permission denied\n"


@pytest.mark.slow
def test_where_1_is_a_result_a_failure_is_2(monkeypatch: pytest.MonkeyPatch) -> None:
    """A command that failed must be distinguishable from one that found something."""
    for error in (CommandFailed("x"), PermissionError(13, "x")):
        assert run_raising(error, monkeypatch) == 1
        assert run_raising(error, monkeypatch, failed=2) == 2
    assert run_raising(CommandFailed("x", status=1), monkeypatch, failed=2) == 1
    for command in ("test simulate", "test torture --dir x"):
        assert build_parser().parse_args(command.split()).failed == 2


def run_raising(error: BaseException, monkeypatch: pytest.MonkeyPatch, *, failed: int = 1) -> int:
    """Runs a command that raises `error`, and returns its exit status."""

    def fail(options: argparse.Namespace, output: object) -> None:
        raise error

    options = argparse.Namespace(run=fail, json=False, failed=failed)
    with monkeypatch.context() as patched:
        patched.setattr(argparse.ArgumentParser, "parse_args", lambda *_: options)
        patched.setattr("keycluster.cli.main._discard_output", lambda: None)
        return main([])


@pytest.mark.slow
def test_help_and_version_in_the_words_that_people_try(capsys: pytest.CaptureFixture[str]) -> None:
    """`help`, `help COMMAND`, `version` and `-V` are equivalent to the options."""
    printed = {}
    for words in (
        ["--help"],
        ["help"],
        ["key", "list", "--help"],
        ["help", "key", "list"],
        ["--version"],
        ["version"],
        ["-V"],
    ):
        with pytest.raises(SystemExit) as ended:
            main(words)
        assert ended.value.code == 0
        printed[" ".join(words)] = capsys.readouterr().out
    assert printed["help"] == printed["--help"]
    assert printed["help key list"] == printed["key list --help"]
    assert printed["version"] == printed["-V"] == printed["--version"]


def test_help_keeps_tests_apart_from_operations(capsys: pytest.CaptureFixture[str]) -> None:
    """An operator doesn't need `torture`. Every command is in some group."""
    with pytest.raises(SystemExit):
        main(["--help"])
    text = capsys.readouterr().out
    tests = text.index("tests and benchmarks")
    assert {words[0] for words in COMMANDS if text.index(f"\n  {words[0]} ") > tests} == {"test"}


@pytest.mark.parametrize("shell", ["bash", "zsh"])
def test_completion_is_a_script_that_the_shell_takes(shell: str, capsys: pytest.CaptureFixture[str]) -> None:
    """The script covers every command."""
    assert main(["completion", shell]) == 0
    script = capsys.readouterr().out
    assert all(word in script for words in COMMANDS for word in words)
    if shutil.which(shell):
        assert subprocess.run([shell, "-n"], input=script, text=True, check=False, capture_output=True).stderr == ""
