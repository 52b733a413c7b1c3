"""`keycluster seal change` on real files, at a terminal."""

import json
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from keycluster.cli.main import main
from keycluster.cli.region.config_check import check_config
from keycluster.node.config import SealConfig, SealKind, load_config
from keycluster.node.data_directory import lock_data
from keycluster.node.identity.seal_source import new_seal, opens
from keycluster.node.identity.sealing import write_secrets
from tests.support.node.identity.seals import BY_KEY_FILE, DISK, ENTROPY, SECRETS, TEXT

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
    assert "stop the node first" in fails("--key-file", "new.key")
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
    about_seal = [finding for finding in check_config(FILE) if finding.text.startswith("seal")]
    assert [(finding.is_error, "interrupted" in finding.text) for finding in about_seal] == [(False, True)]
