"""A user's mistake gives a one-line error, never a traceback. Unusual but valid input works."""

import os
import pty
import re
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

import keycluster

ENCRYPT_FILE = """
import sys
from types import SimpleNamespace
from keycluster.cli import main
from keycluster.cli.keys import data_commands
data_commands.with_client = lambda options, act: SimpleNamespace(key_id="k")  # The region has done its part.
raise SystemExit(main.main(["data", "encrypt-file", "--key", "k", *sys.argv[1:]]))
"""

CONFIG = """
region = "us-east-1"
node = "n1"
az = "a"
data = "data"
seal = {kind = "passphrase"}
peer = {listen = "127.0.0.1:7710"}
native = {listen = "127.0.0.1:7720"}
aws = {listen = "127.0.0.1:7730"}
"""


def init(folder: Path, endpoints: str) -> list[str]:
    (folder / "node.toml").write_text(CONFIG)
    return [
        sys.executable,
        "-m",
        "keycluster",
        "region",
        "init",
        "--config",
        str(folder / "node.toml"),
        "--endpoints",
        endpoints,
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("endpoints", "redirection", "said"),
    [(".", "</dev/null", "is a directory"), ("region.json", "<&-", "standard input is closed")],
)
def test_init_with_a_mistake(tmp_path: Path, endpoints: str, redirection: str, said: str) -> None:
    """Covers a directory in place of a file, and no standard input for the passphrase."""
    command = ["sh", "-c", f'exec "$@" {redirection}', "sh", *init(tmp_path, endpoints)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert said in done.stderr
    assert len(done.stderr.splitlines()) == 1


@pytest.mark.slow
def test_end_of_input_instead_of_a_passphrase(tmp_path: Path) -> None:
    """Ctrl-D at the prompt."""
    command = init(tmp_path, str(tmp_path / "region.json"))
    child, terminal = pty.fork()
    if child == 0:
        os.execv(command[0], command)
    said = b""
    while b"Passphrase" not in said:
        said += os.read(terminal, 1_000)
    os.write(terminal, b"\x04")
    try:
        while more := os.read(terminal, 1_000):
            said += more
    except OSError:  # On a terminal, this is the end of the output.
        pass
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 1
    assert b"Traceback" not in said


def test_file_with_any_name_is_encrypted(tmp_path: Path) -> None:
    """A Latin-1 name in a UTF-8 locale."""
    source = os.fsencode(tmp_path) + b"/caf\xe9.txt"
    Path(os.fsdecode(source)).write_bytes(b"x")
    done = subprocess.run(
        [sys.executable, "-c", ENCRYPT_FILE, source, source + b".enc"],
        env=os.environ | {"PYTHONIOENCODING": "utf-8:strict"},  # The setting in any locale but C.
        capture_output=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, b"")


@pytest.mark.parametrize(("changes", "status"), [(2, -signal.SIGINT), (3, 130)], ids=["modules load", "afterwards"])
def test_ctrl_c_is_quiet_from_the_start(changes: int, status: int, tmp_path: Path) -> None:
    """Python handles it first, then no handler while modules load, then the command."""
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    command = [sys.executable, "-m", "keycluster", "data", "encrypt", "--key", "k", "--in", str(pipe)]
    process = subprocess.Popen(command, stderr=subprocess.PIPE, stdout=subprocess.PIPE)
    is_caught = False
    while changes:
        if catches_ctrl_c(process.pid) is not is_caught:
            is_caught, changes = not is_caught, changes - 1
    with ExitStack() as waiting:
        if is_caught:  # Wait until it reads: during a late import, Ctrl-C may end it by the signal instead.
            waiting.enter_context(pipe.open("wb"))
        process.send_signal(signal.SIGINT)
        assert process.communicate(timeout=60) == (b"", b"")
    assert process.returncode == status


def test_nothing_is_imported_before_ctrl_c_is_quiet() -> None:
    """During any import before `main` runs, Ctrl-C would print a traceback."""
    code = "import sys; old = set(sys.modules); import keycluster.__main__; print(*sorted(set(sys.modules) - old))"
    root = Path(keycluster.__file__).parent.parent
    done = subprocess.run([sys.executable, "-S", "-c", code], cwd=root, capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["keycluster", "keycluster.__main__"]


@pytest.mark.parametrize(
    "body",
    [
        "type('Finalized', (), {'__del__': interrupt})()",
        "type('Owner', (), {'field': type('Field', (), {'__set_name__': interrupt})()})",
        "output.error = interrupt; raise CommandFailed('x')",
    ],
    ids=["in a finalizer", "wrapped in another error", "while an error is reported"],
)
def test_ctrl_c_is_quiet_in_odd_places(body: str) -> None:
    code = f"""
import signal, sys
from keycluster import __main__
from keycluster.cli.region import admin_commands
from keycluster.cli.common.output import CommandFailed
def interrupt(*_): signal.raise_signal(signal.SIGINT)
def command(options, output): {body}
admin_commands._status = command
sys.exit(__main__.main())
"""
    done = subprocess.run([sys.executable, "-c", code, "status"], capture_output=True, check=False)
    assert done.stderr == b""
    assert done.returncode in (130, -signal.SIGINT)


def catches_ctrl_c(pid: int) -> bool:
    """Whether the process has a handler for SIGINT."""
    caught = re.findall(r"SigCgt:\s*([0-9a-f]+)", Path(f"/proc/{pid}/status").read_text())[0]
    return bool(int(caught, 16) >> (signal.SIGINT - 1) & 1)


def test_help_on_a_terminal_that_knows_ascii_alone() -> None:
    """Some help texts have non-ASCII characters."""
    done = subprocess.run(
        [sys.executable, "-m", "keycluster", "help", "test", "simulate"],
        env=os.environ | {"PYTHONIOENCODING": "ascii"},
        capture_output=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, b"")


def test_a_join_token_is_read_as_people_save_it(tmp_path: Path) -> None:
    """Accepts any Unicode encoding, and the output of `node create-token --json`. Errors name their cause."""
    from keycluster.cli.common.output import CommandFailed
    from keycluster.cli.region.join_tokens import read_token

    file, answer = tmp_path / "token", '{\n  "Token": "kc-join-x",\n  "Expires": 1.0\n}\n'
    for content in (b"kc-join-x", "kc-join-x\r\n".encode("utf-8-sig"), answer.encode(), answer.encode("utf-16")):
        file.write_bytes(content)
        assert read_token(file) == "kc-join-x"
    for content in (b"", b"{}"):
        file.write_bytes(content)
        with pytest.raises(CommandFailed, match="has no join token"):
            read_token(file)
    piped = (
        "import os; from keycluster.cli.region.join_tokens import read_token; print(read_token(None), os.read(0, 99))"
    )
    for given in ("kc-join-x\npassphrase", answer + "passphrase"):
        done = subprocess.run([sys.executable, "-c", piped], input=given, capture_output=True, text=True, check=True)
        assert done.stdout == "kc-join-x b'passphrase'\n"
