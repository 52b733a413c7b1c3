"""A command that creates a secret either delivers it or revokes it."""

import errno
import os
import resource
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from keycluster import KeyClient
from keycluster.cli.common.files import Target
from keycluster.cli.common.output import Output
from tests.support.region.cli_shell import CommandLine
from tests.support.region.dev_region import DevRegion, dev_region

OPERATORS_KEY = "access-key create --account 123456789012 --operator"
USERS_KEY = "iam access-key create --user alice"


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevRegion]:
    with dev_region(tmp_path_factory.mktemp("region") / "region", "--nodes", "1") as running:
        yield running


@pytest.fixture
def cli(
    region: DevRegion, tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> CommandLine:
    cli = CommandLine(region, tmp_path, capfd, monkeypatch)
    cli.run("iam user create alice")
    return cli


def access_keys(cli: CommandLine) -> dict[str, bool]:
    return {key["AccessKeyId"]: key["Active"] for key in cli.json("access-key list")["AccessKeys"]}


def active(cli: CommandLine) -> set[str]:
    return {key for key, is_active in access_keys(cli).items() if is_active}


def process(line: str, **options: Any) -> str:
    """Runs a command that must fail in a separate process, and returns its error."""
    command = [sys.executable, "-m", "keycluster", *line.split()]
    done = subprocess.run(command, stderr=subprocess.PIPE, text=True, timeout=60, check=False, **options)
    assert done.returncode == 1, done.stderr
    assert "Traceback" not in done.stderr
    assert "Exception ignored" not in done.stderr
    return done.stderr


def full_disk(*_: object, **__: object) -> None:
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def test_no_key_is_created_without_a_place_for_it(cli: CommandLine) -> None:
    """Covers a full disk and a closed standard output."""
    before = access_keys(cli)
    said = process(f"{OPERATORS_KEY} --save new", preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0)))
    assert "new: File too large" in said
    for line in (OPERATORS_KEY, "node create-token --az a"):
        assert "nothing was created" in process(line, preexec_fn=lambda: os.close(1))
    assert access_keys(cli) == before
    assert list(Path().iterdir()) == []


@pytest.mark.parametrize("line", [OPERATORS_KEY, f"{USERS_KEY} --json", "service create objects"])
def test_a_key_that_cannot_be_printed_is_revoked(cli: CommandLine, line: str) -> None:
    before = active(cli)
    with Path("/dev/full").open("w") as full:
        assert "wasn't delivered and has been revoked" in process(line, stdout=full)
    assert active(cli) == before


def test_a_session_that_cannot_be_saved_is_revoked(cli: CommandLine) -> None:
    cli.ok("iam user create carol")
    cli.ok("iam policy put p --user carol --allow sts:AssumeRole --on '*'")
    cli.ok("iam access-key create --user carol --save carol.json")
    cli.ok("iam role create deploy --trusts user/carol")
    assert "has been revoked" in cli.fails("iam assume-role deploy --endpoints carol.json --save-env /dev/full")
    assert "ASIA" not in cli.ok("iam session list")
    cli.ok("iam assume-role deploy --endpoints carol.json")
    assert "ASIA" in cli.ok("iam session list")


@pytest.mark.parametrize("step", ["write", "fsync", "link"])
@pytest.mark.parametrize("line", [f"{OPERATORS_KEY} --save new", f"{USERS_KEY} --save-env new"])
def test_a_key_that_cannot_be_saved_is_revoked(cli: CommandLine, line: str, step: str) -> None:
    before = active(cli)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(Target if step == "write" else os, step, full_disk)
        assert "new: No space left on device; access key" in cli.fails(line)
    assert active(cli) == before
    assert list(Path().iterdir()) == []


def test_a_key_that_cannot_be_revoked_is_named(cli: CommandLine) -> None:
    """The command that the message gives works."""
    cli.ok("iam user create bob")
    cli.ok("iam policy put p --user bob --allow iam:CreateAccessKey --on '*'")
    cli.ok("iam access-key create --user bob --save bob.json")
    before = active(cli)
    said = cli.fails("iam access-key create --user bob --endpoints bob.json --save /dev/full")
    [left] = active(cli) - before
    assert f"{left} wasn't delivered and is STILL VALID" in said
    cli.ok(said.split("`")[1].removeprefix("keycluster "))
    assert active(cli) == before


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=["SIGINT", "SIGTERM"])
def test_a_signal_waits_until_the_key_is_saved(cli: CommandLine, number: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The signal arrives at the worst moment: after the region creates the key, and before the response."""
    create = KeyClient.create_access_key

    async def interrupted(client: KeyClient, **request: Any) -> Any:
        response = await create(client, **request)
        signal.raise_signal(number)
        return response

    monkeypatch.setattr(KeyClient, "create_access_key", interrupted)
    handler = signal.signal(number, signal.default_int_handler)
    try:
        assert cli.run(f"{OPERATORS_KEY} --save new.json")[0] == 130
    finally:
        signal.signal(number, handler)
    cli.ok("access-key list --endpoints new.json")


def test_a_join_token_that_cannot_be_printed_admits_nobody(cli: CommandLine, region: DevRegion) -> None:
    def lose(_: Output, issued: Any, **__: object) -> None:
        Path("token").write_text(issued.token)
        raise OSError(errno.EPIPE, os.strerror(errno.EPIPE), "a pipe")

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(Output, "result", lose)
        assert "the join token wasn't delivered and has been revoked" in cli.fails(
            "node create-token --az b --node-role learner"
        )
    Path("n9.toml").write_text(
        'region = "us-east-1"\nnode = "n9"\naz = "b"\nrole = "learner"\ndata = "data"\n'
        '[seal]\nkind = "key-file"\npath = "seal.key"\n'
        '[peer]\nlisten = "127.0.0.1:7710"\n[native]\nlisten = "127.0.0.1:7720"\n[aws]\nlisten = "127.0.0.1:7730"\n'
    )
    assert "token" in cli.fails("node join --config n9.toml --token-file token")
    assert "n9" not in cli.ok("status")
