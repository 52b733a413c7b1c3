"""`keycluster seal change` on real files, at a terminal."""

import json
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from keycluster.cli.main import main
from keycluster.cli.region.config_check import check_config
from keycluster.node.common.seals.sealing import write_secrets
from keycluster.node.common.seals.source import new_seal, opens
from keycluster.node.common.settings.seals import SealConfig, SealKind
from keycluster.node.kms.config import load_config
from keycluster.node.kms.upkeep.data_directory import lock_data
from tests.support.node.common.seals import BY_KEY_FILE, DISK, ENTROPY, SECRETS, TEXT, command_seal, key_file_seal

FILE = Path("node.toml")
CHANGE = ("seal", "change", "--config", str(FILE))


@pytest.fixture
def typed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Creates a node with a key file in the working directory. Returns the lines that its operator will type."""
    lines: list[str] = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("keycluster.cli.region.seal_command.hardened", lambda: None)
    monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr("getpass.getpass", lambda _: lines.pop(0))
    FILE.write_text(TEXT % BY_KEY_FILE)
    config = load_config(FILE)
    config.data.mkdir()
    write_secrets(SECRETS, new_seal(config, disk=DISK, entropy=ENTROPY), data=config.data, disk=DISK, entropy=ENTROPY)
    return lines


@pytest.mark.slow
def test_from_a_key_file_by_two_passphrases_to_another(typed: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    """The pipe that a service reads from stays in the configuration, and the command doesn't wait for it."""
    os.mkfifo("pipe")
    typed += ["the first passphrase"] * 3 + ["the second passphrase"] * 3
    assert main([*CHANGE, "--passphrase", "--pipe", "pipe"]) == 0
    assert "old.key and its copies" in capsys.readouterr().out
    assert main([*CHANGE, "--passphrase"]) == 0
    assert load_config(FILE).seal == SealConfig(SealKind.PASSPHRASE, Path("pipe").absolute())
    capsys.readouterr()
    for is_changed in (True, False):
        assert main([*CHANGE, "--key-file", "new.key", "--json"]) == 0
        assert json.loads(capsys.readouterr().out)["Changed"] is is_changed
    assert Path("new.key").stat().st_mode & 0o777 == 0o600
    assert opens(load_config(FILE), b"", disk=DISK)


@pytest.mark.slow
def test_mistakes_are_one_line(
    typed: list[str], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fails(*words: str, status: int = 1) -> str:
        assert main([*CHANGE, *words]) == status
        assert FILE.read_text() == TEXT % BY_KEY_FILE
        [line] = capsys.readouterr().err.splitlines()
        return line

    typed += ["a long passphrase", "a long passprhase"]
    assert "differ" in fails("--passphrase")
    assert "mkfifo" in fails("--passphrase", "--pipe", "none")
    assert "--pipe" in fails("--key-file", "new.key", "--pipe", "none", status=2)
    unlock = lock_data(Path("data"), DISK)
    assert "Stop a serving node only if" in fails("--key-file", "new.key")
    unlock()
    Path("old.key").write_bytes(bytes(32))
    assert "does not open" in fails("--key-file", "new.key")
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    assert "as the user who owns" in fails("--key-file", "new.key")
    assert not Path("new.key").exists()


def test_config_check_finds_no_error_in_a_change_that_lacks_its_last_step(typed: list[str]) -> None:
    """Such a node starts."""
    sealed = load_config(FILE).data / "node.sealed"
    old = sealed.read_bytes()
    assert main([*CHANGE, "--key-file", "new.key"]) == 0
    sealed.rename(sealed.with_suffix(".resealed"))
    sealed.write_bytes(old)
    about_seal = [
        finding for finding in check_config(FILE) if finding.text.startswith("seal") and not finding.is_skipped
    ]
    assert [(finding.is_error, "interrupted" in finding.text) for finding in about_seal] == [(False, True)]


def listed(capsys: pytest.CaptureFixture[str]) -> dict[str, str]:
    capsys.readouterr()
    assert main(["seal", "list", "--config", str(FILE), "--json"]) == 0
    return {seal["Name"]: seal["State"] for seal in json.loads(capsys.readouterr().out)["Seals"]}


def add(tables: str, *words: str) -> int:
    Path("add.toml").write_text(tables)
    return main([*CHANGE, "--add", "add.toml", *words])


@pytest.mark.slow
def test_seals_are_added_tested_and_removed(typed: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    Path("secret").write_text("0123456789abcdef" * 2)
    typed += ["the spare passphrase"] * 2
    assert add(command_seal("tang", "cat secret") + '[[seal]]\nkind = "passphrase"\n') == 0
    assert listed(capsys) == dict.fromkeys(("key-file", "tang", "passphrase"), "enrolled")
    assert all(comment in FILE.read_text() for comment in ("# under the stairs", "# Open in the firewall.\n[peer]"))

    Path("secret").unlink()
    unlock = lock_data(Path("data"), DISK)
    assert main(["seal", "test", "--config", str(FILE)]) == 1
    assert capsys.readouterr().out.splitlines() == [
        "key-file: ok",
        "tang: failed: sh exited with status 1: cat: secret: No such file or directory",
        "passphrase: skipped: name it to enter the passphrase",
    ]
    typed += ["the spare passphrase"]
    assert main(["seal", "test", "--config", str(FILE), "passphrase"]) == 0
    unlock()

    before = FILE.read_text(), Path("data/node.sealed").read_bytes()
    typed += ["a mistyped passphrase"]
    for words, complaint in (
        (("--remove", "key-file"), "seal tang: sh exited"),
        (("--remove", "tang"), "wrong passphrase"),
        (("--remove", "tnag"), "no seal named 'tnag'"),
        (("--remove", "tang", "--remove", "key-file", "--remove", "passphrase"), "no seal would be left"),
        (("--key-file", "new.key"), "several seals"),
    ):
        assert main([*CHANGE, *words]) == 1
        assert complaint in capsys.readouterr().err
        assert (FILE.read_text(), Path("data/node.sealed").read_bytes()) == before

    assert main([*CHANGE, "--remove", "tang", "--remove", "passphrase"]) == 0
    assert FILE.read_text() == TEXT % BY_KEY_FILE
    assert opens(load_config(FILE), b"", disk=DISK)


@pytest.mark.slow
def test_an_edited_configuration_is_applied_by_sync(typed: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    old = '[[seal]]\nkind = "key-file"\npath = "old.key"\n'
    for tables, states in (
        (old + key_file_seal("b"), {"key-file": "enrolled", "b": "not enrolled"}),
        (old + key_file_seal("b").replace("b.key", "c.key"), {"key-file": "enrolled", "b": "edited"}),
        (old, {"key-file": "enrolled", "b": "not configured"}),
    ):
        FILE.write_text(TEXT % tables)
        assert listed(capsys) == states
        assert [finding.is_error for finding in check_config(FILE) if "--sync" in finding.text] == [False]
        for is_changed in (True, False):
            assert main([*CHANGE, "--sync", "--json"]) == 0
            assert json.loads(capsys.readouterr().out)["Changed"] is is_changed
        assert set(listed(capsys).values()) == {"enrolled"}
        assert FILE.read_text() == TEXT % tables


@pytest.mark.slow
def test_config_check_fails_only_if_no_seal_can_work(typed: list[str]) -> None:
    def about_seals() -> list[bool]:
        return [finding.is_error for finding in check_config(FILE) if finding.text.startswith("seal")]

    Path("unseal").write_text(f"#!/bin/sh\necho {'0123456789abcdef' * 2}\n")
    Path("unseal").chmod(0o700)
    assert add('[seal]\nkind = "command"\ncommand = ["./unseal"]\n[seal.variables]\nA = "b"\n') == 0
    assert about_seals() == []
    Path("unseal").unlink()
    assert about_seals() == [False]
    Path("old.key").unlink()
    assert about_seals() == [True, True]
