"""`keycluster config check` reports each problem in a configuration on its own line."""

import json
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from keycluster.cli.common.environment_file import read_environment_file
from keycluster.cli.common.output import CommandFailed
from keycluster.cli.main import main
from keycluster.cli.region.config_check import check_config
from keycluster.node.common.settings.toml_file import ConfigError
from tests.support.ports import free_port
from tests.support.region.hosts import Hosts

HSM = """
node = "hsm-a"
az = "a"
data = "data"
seal = {kind = "key-file", path = "seal.key"}
token = {kind = "pkcs11", module = "no-module.so"}
link = {listen = "127.0.0.1:%d"}
kmip = {listen = "127.0.0.1:%d"}
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """A valid configuration for a node that doesn't exist yet."""
    peer, native, aws = [free_port() for _ in range(3)]
    path = tmp_path / "node.toml"
    path.write_text(
        'region = "r"\nnode = "n1"\naz = "a"\ndata = "data"\n\n[seal]\nkind = "key-file"\npath = "seal.key"\n\n'
        f'[peer]\nlisten = "127.0.0.1:{peer}"\n\n[native]\nlisten = "127.0.0.1:{native}"\n\n'
        f'[aws]\nlisten = "127.0.0.1:{aws}"\n'
    )
    path.chmod(0o644)
    return path


def said(path: Path) -> dict[str, bool]:
    """Maps each finding's message to whether it is an error."""
    return {finding.text: finding.is_error for finding in check_config(path) if not finding.is_skipped}


def change(path: Path, old: str, new: str) -> None:
    text = path.read_text()
    assert old in text
    path.write_text(text.replace(old, new))


@pytest.mark.slow
def test_good_file_has_nothing_wrong(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The status is 0, with --json too, and nothing is created."""
    assert main(["config", "check", str(file)]) == 0
    skipped, verdict = capsys.readouterr().out.splitlines()
    assert f"{file.parent / 'data'} holds no node yet" in skipped
    assert verdict == f"{file}: nothing is wrong in the checks that ran"
    assert main(["config", "check", str(file), "--json"]) == 0
    lists = {"Errors": [], "Warnings": [], "Skipped": [skipped.removeprefix("skipped: ")]}
    assert json.loads(capsys.readouterr().out) == {"File": str(file), **lists}
    assert [path.name for path in file.parent.iterdir()] == ["node.toml"]


def test_all_errors_of_a_file_are_said_at_once(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A starting node would stop at the first one."""
    change(file, 'region = "r"', 'region = "R"\ncolour = "red"')
    change(file, 'az = "a"', "az = 1")
    change(file, "[peer]\nlisten", "[peer]\nlissten")
    change(file, 'kind = "key-file"', 'kind = "card"')
    change(file, "[aws]", "[timing]\nlease_ms = 1\n\n[aws]")
    assert main(["config", "check", str(file)]) == 1
    *lines, last = capsys.readouterr().out.splitlines()
    assert last.startswith("skipped: the addresses, directories, seals and buckets")
    assert all(line.startswith("error: ") for line in lines)
    for expected in (
        "colour",
        "'lissten'",
        "region: 'R'",
        "`az`",
        "`listen` - at `peer`",
        "seal.kind",
        "timing.lease_ms",
    ):
        assert sum(expected in line for line in lines) == 1, (expected, lines)
    assert len(lines) == 7


def test_file_that_cannot_be_read_is_one_line(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A missing or invalid TOML file gives status 1 and a line on stderr."""
    for text in (None, "region = "):
        file.unlink() if text is None else file.write_text(text)
        with pytest.raises(ConfigError, match=r"node\.toml: "):
            check_config(file)
        assert main(["config", "check", str(file)]) == 1
        printed = capsys.readouterr()
        assert (printed.out, len(printed.err.splitlines())) == ("", 1)


def test_addresses(file: Path) -> None:
    """Covers an address that is in use, not local, duplicated, or unreachable for others."""
    peer, native, aws = (
        int(line.rpartition(":")[2][:-1]) for line in file.read_text().splitlines() if "listen" in line
    )
    with socket.create_server(("127.0.0.1", aws)):
        assert said(file) == {f"aws.listen: can't listen at 127.0.0.1:{aws}: Address already in use": True}
    change(file, f'"127.0.0.1:{peer}"', f'"192.0.2.1:{peer}"')
    assert said(file) == {f"peer.listen: can't listen at 192.0.2.1:{peer}: Cannot assign requested address": True}
    change(file, f'"192.0.2.1:{peer}"', f'"0.0.0.0:{native}"\nadvertised = "127.0.0.1:{peer}"')
    assert said(file) == {
        f"peer.listen and native.listen are the same address: 127.0.0.1:{native}": True,
        f"peer.advertised: other machines can't reach 127.0.0.1:{peer}": False,
    }
    change(file, f'"0.0.0.0:{native}"\nadvertised = "127.0.0.1:{peer}"', f'"127.0.0.1:{peer}"\nadvertised = "a:{aws}"')
    change(file, "[aws]", f'[aws]\nadvertised = "a:{aws}"')
    assert said(file) == {f"peer.advertised and aws.advertised are the same address: a:{aws}": True}


def test_files_that_others_can_read(file: Path) -> None:
    """Covers the seal's key file, the data directory, and a configuration that others can modify."""
    seal, data = file.parent / "seal.key", file.parent / "data"
    seal.write_bytes(bytes(32))
    data.mkdir()
    for path in (seal, data, file):
        path.chmod(0o777)
    assert said(file) == {
        f"others on this machine can change the configuration: chmod go-w {file}": False,
        f"data: other users on this machine can access it: chmod 700 {data}": False,
        f"seal.path: others on this machine can read the seal's key file: chmod 600 {seal}": False,
    }
    seal.write_bytes(b"short")
    assert f"seal: {seal}: not a seal: a key file must have 32 bytes" in said(file)


def test_passphrase_comes_from_a_pipe(file: Path) -> None:
    """A node would refuse a regular file."""
    change(file, 'kind = "key-file"', 'kind = "passphrase"')
    pipe = file.parent / "seal.key"
    assert said(file) == {f"seal.path: a passphrase is read from a named pipe, and {pipe} isn't one": True}
    os.mkfifo(pipe)
    assert said(file) == {}


def test_things_in_the_way(file: Path) -> None:
    """Covers a file in place of the data directory or the audit directory."""
    change(file, "[aws]", '[audit]\nobjects = "taken/objects"\n\n[aws]')
    for name in ("data", "taken"):
        (file.parent / name).touch()
    found = said(file)
    assert found.pop(f"data: {file.parent / 'data'} is not a directory")
    [(text, is_error)] = found.items()
    assert text.endswith(f"can't write to {file.parent / 'taken/objects'}")
    assert is_error


def test_hsm_node(tmp_path: Path) -> None:
    """Its configuration is recognised by its tables. One error doesn't hide the others."""
    link, kmip = [free_port() for _ in range(2)]
    path = tmp_path / "hsm.toml"
    path.write_text(HSM % (link, kmip))
    assert said(path) == {f"token.module: {tmp_path / 'no-module.so'} is not there": True}
    change(path, ', module = "no-module.so"', "")
    change(path, 'az = "a"', 'az = "a b"')
    errors = list(said(path))
    assert len(errors) == 2
    assert errors[0].startswith("az: ")
    assert errors[1].startswith("token.module: ")


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    """Directories for nodes."""
    made = Hosts(tmp_path)
    yield made
    made.end()


@pytest.mark.slow
def test_a_node_that_is_made(hosts: Hosts) -> None:
    """A running node's ports aren't reported as taken. Its directory opens only with its own name and seal."""
    hosts.configure("a1", az="room-a")
    hosts.init("a1")
    path = hosts.folder / "a1" / "node.toml"
    assert said(path) == {}
    hosts.start("a1")
    hosts.until_serves("a1", "voter")
    assert said(path) == {}
    hosts.stop("a1")
    change(path, 'node = "a1"', 'node = "b1"')
    [(text, is_error)] = said(path).items()
    assert "belongs to node 'a1' of region 'on-prem-1'" in text
    assert is_error
    change(path, 'node = "b1"', 'node = "a1"')
    (path.parent / "seal.key").unlink()
    [(text, is_error)] = said(path).items()
    assert "the seal's key file is missing" in text
    assert is_error
    change(path, 'kind = "key-file"\npath = "seal.key"', 'kind = "passphrase"')
    [(text, is_error)] = said(path).items()
    assert "was sealed with a key file" in text
    assert is_error


def test_a_bucket_without_credentials(file: Path, monkeypatch: pytest.MonkeyPatch, capsys) -> None:
    """This shell may lack them, which is reported. The service's own file must have them."""
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.delenv(name, raising=False)
    change(file, "[aws]", '[audit]\nobjects = "s3://trail"\n\n[aws]')
    finding, _ = check_config(file)
    assert (finding.kind, "s3://trail" in finding.text) == ("skipped", True)
    (environment := file.parent / "environment").write_text("# None yet.\n")
    assert main(["config", "check", str(file), "--env-file", str(environment)]) == 1
    assert "error: audit.objects: s3://trail needs AWS_ACCESS_KEY_ID" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("script", "error"),
    [
        (f"echo {'0123456789abcdef' * 2}", ""),
        ("exit 3", "status 3"),
        ("head -c 32 /dev/urandom", "two different secrets"),
    ],
)
def test_a_new_seal_is_used_and_nothing_is_created(file: Path, script: str, error: str) -> None:
    change(file, 'kind = "key-file"\npath = "seal.key"', f'kind = "command"\ncommand = ["sh", "-c", "{script}"]')
    assert [error in text and is_error for text, is_error in said(file).items()] == [True] * bool(error)
    assert list(file.parent.iterdir()) == [file]


@pytest.mark.needs_host
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_runs_no_program_from_a_file_that_another_user_can_edit(file: Path) -> None:
    change(file, 'kind = "key-file"\npath = "seal.key"', 'kind = "command"\ncommand = ["touch", "ran"]')
    os.chown(file, 12345, 12345)
    assert [finding.kind for finding in check_config(file)] == ["skipped", "skipped"]
    assert list(file.parent.iterdir()) == [file]


def test_an_environment_file_may_be_written_for_systemd_or_a_shell(tmp_path: Path) -> None:
    (path := tmp_path / "environment").write_text('; note\nA=b c\n B = \'d\\"\' \nC="e\\"\\n"\nD=\n')
    assert read_environment_file(path) == {"A": "b c", "B": 'd\\"', "C": 'e"\\n', "D": ""}
    path.write_text("export A=b#c  # note\nB='d # e' # note\nC= # note\n")
    assert read_environment_file(path) == {"A": "b#c", "B": "d # e", "C": ""}
    path.write_text("A=b\nset SECRET=hidden\n")
    with pytest.raises(CommandFailed, match="line 2 isn't NAME=VALUE") as failure:
        read_environment_file(path)
    assert "hidden" not in str(failure.value).replace(str(path), "")
