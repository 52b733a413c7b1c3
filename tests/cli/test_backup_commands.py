"""`backup verify` and `restore` as an operator types them, with a backup created without a running node."""

import json
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

import pytest

from keycluster.cli.backup import backup_commands
from keycluster.cli.main import main
from keycluster.cli.region import node_commands
from keycluster.cluster.schema.region.backups import load_recovery_key
from keycluster.cluster.state_machine.apply import apply_entry
from keycluster.cluster.types import ClusterTime, LogIndex
from keycluster.node.common.identity.recovery_key import RecoveryKey
from keycluster.node.common.system.environment import real_environment
from keycluster.node.kms.upkeep.backup.format import begin_backup
from keycluster.node.kms.upkeep.data_directory import open_stores
from keycluster.node.kms.upkeep.identity.recovery_wraps import open_authentication_key
from tests.support.node.kms.region_on_disk import node_config, secrets_on_disk

PORTS = {"peer": 7710, "native": 7720, "aws": 7730}


@dataclass(frozen=True)
class Operator:
    """An operator in a directory that has a region's backup and its shares."""

    folder: Path
    output: pytest.CaptureFixture[str]

    def run(self, *words: str, shares: tuple[int, ...] = (), status: int = 0) -> str:
        """Runs a command. Returns its standard output, or its error if it fails."""
        files = [word for number in shares for word in ("--shares-file", f"shares/share-{number}.txt")]
        assert main([*words, *files]) == status
        said = self.output.readouterr()
        return said.err if status else said.out

    def restore(self, source: str, *, shares: tuple[int, ...], status: int = 0, endpoints: str = "new.json") -> str:
        words = ("region", "restore", source, "--config", "new/node.toml", "--endpoints", endpoints)
        return self.run(*words, shares=shares, status=status)


@pytest.fixture
def operator(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Operator:
    """An operator who has run `init --shares-to` and backed up the new region."""
    for module in (backup_commands, node_commands):  # It would lock the memory of all tests.
        monkeypatch.setattr(module, "hardened", lambda: None)
    monkeypatch.chdir(tmp_path)
    for name in ("old", "new"):
        write_config(tmp_path / name, name)
    made = Operator(tmp_path, capsys)
    assert "is created" in made.run(
        "region", "init", "--config", "old/node.toml", "--endpoints", "old.json", "--shares-to", "shares"
    )
    write_backup(tmp_path)
    return made


def write_config(folder: Path, node: str) -> None:
    folder.mkdir()
    addresses = "".join(f'[{name}]\nlisten = "127.0.0.1:{port}"\n' for name, port in PORTS.items())
    (folder / "node.toml").write_text(
        f'region = "us-east-1"\nnode = "{node}"\naz = "a"\nrole = "voter"\ndata = "../{node}-data"\n'
        f'[seal]\nkind = "key-file"\npath = "../seals/{node}"\n{addresses}'
    )


def write_backup(folder: Path) -> None:
    """Writes a backup as `keycluster backup create` would from a running node."""
    config, environment = node_config(folder, "old", data=folder / "old-data"), real_environment()
    secrets = secrets_on_disk(config, environment)
    stores = open_stores(config, secrets, environment=environment)
    log, state = stores.log, stores.state
    state.apply(log.entries(log.first_index, LogIndex(log.last_index + 1), 1 << 20), apply_entry)
    state.refresh()
    record = load_recovery_key(state.view)
    assert record is not None
    snapshot = state.write_snapshot(folder / "snapshot")
    log.close()
    state.close()
    content = (folder / "snapshot").read_bytes()
    beginning, cipher = begin_backup(
        RecoveryKey(record.public_key, open_authentication_key(record, secrets.keyring())),
        region="us-east-1",
        version=2,
        taken=ClusterTime(1_800_000_000 * 10**9),
        snapshot=snapshot,
        snapshot_bytes=len(content),
        generations=secrets.generations,
        entropy=environment.entropy,
    )
    whole = beginning + cipher.seal(0, content)
    (folder / "backup").write_bytes(whole + sha256(whole).digest())


@pytest.mark.slow
def test_verify_says_what_a_backup_is(operator: Operator) -> None:
    """Given the shares, it also checks that the backup opens."""
    assert "is intact: a backup of region us-east-1\nas of 2027-01-15" in operator.run("backup", "verify", "backup")
    assert "authentic" in operator.run("backup", "verify", "backup", "--decrypt", shares=(4, 1, 5))
    content = (operator.folder / "backup").read_bytes()
    (operator.folder / "damaged").write_bytes(content[:3000] + bytes(8) + content[3008:])
    (operator.folder / "cut").write_bytes(content[:-1])
    assert "damaged: it is damaged" in operator.run("backup", "verify", "damaged", status=1)
    assert "is incomplete" in operator.run("backup", "verify", "cut", status=1)
    assert "not a region backup" in operator.run("backup", "verify", "old.json", status=1)
    assert "expected `backup create FILE`" in operator.run("backup", "create", status=2)


@pytest.mark.slow
def test_restore_takes_enough_shares_and_an_empty_folder(operator: Operator) -> None:
    """Every failure gives one line, and leaves no file that looks like a region's."""
    for shares, text in (((1, 2), "3 shares are needed, and there are 2"), ((1, 1, 2), "already entered")):
        complaint = operator.restore("backup", shares=shares, status=1)
        assert text in complaint
        assert len(complaint.splitlines()) == 1
        assert not (operator.folder / "new.json").exists()
    said = operator.restore("backup", shares=(3, 1, 2))
    assert "is restored" in said
    assert "it contains no writes after" in said
    old, new = (json.loads((operator.folder / f"{name}.json").read_text()) for name in ("old", "new"))
    assert old["access_key_id"] != new["access_key_id"]
    assert (operator.folder / "old.ca.pem").read_text() == (operator.folder / "new.ca.pem").read_text()
    assert "new.json exists" in operator.restore("backup", shares=(3, 1, 2), status=1)
    assert "holds a node already" in operator.restore("backup", shares=(1, 2, 3), status=1, endpoints="more.json")


@pytest.mark.slow
def test_restore_from_the_disk_of_a_node_without_its_seal(operator: Operator) -> None:
    (operator.folder / "seals" / "old").unlink()
    assert "is restored" in operator.restore("old-data", shares=(5, 4, 3))
    assert "not a node's data directory" in operator.restore(
        "shares", shares=(5, 4, 3), status=1, endpoints="more.json"
    )
