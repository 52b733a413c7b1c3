"""Restoring a node from a backup in real directories: rejected and interrupted restores."""

import tracemalloc
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from msgspec.structs import replace as changed

from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import FolderInUse
from keycluster.cluster.raft.messages import Entry, EntryKind, SnapshotMeta
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.backups import load_recovery_key
from keycluster.cluster.schema.region.members import MemberRole, load_members
from keycluster.cluster.schema.region.records import region_version
from keycluster.cluster.state_machine.apply import apply_entry
from keycluster.cluster.store.errors import SnapshotRefused
from keycluster.cluster.types import LogIndex
from keycluster.node.common.identity.recovery_key import NewRecoveryKey, derive_recovery_key
from keycluster.node.common.settings.toml_file import ConfigError
from keycluster.node.common.system.environment import RealDisk, real_environment
from keycluster.node.kms.config import NodeConfig
from keycluster.node.kms.upkeep.backup.data_directory import opened_folder, read_recovery_key
from keycluster.node.kms.upkeep.backup.format import BackupRefused, OpenedBackup
from keycluster.node.kms.upkeep.backup.state_files import install_backup, snapshot_as_backup
from keycluster.node.kms.upkeep.data_directory import DirectoryTaken, holds_node, open_stores
from keycluster.node.kms.upkeep.identity.access_keys import AccessKeySecret
from keycluster.node.kms.upkeep.identity.recovery_wraps import open_authentication_key
from keycluster.node.kms.upkeep.membership.bootstrap import found_region
from keycluster.node.kms.upkeep.membership.restoring import RestoredRegion, RestoreFailed, restore_region
from tests.support.node.kms.region_on_disk import ACCOUNT, node_config, secrets_on_disk

KEY = derive_recovery_key(b"\1" * 32)
ACCESS_KEY = AccessKeySecret("AKIANEWEXAMPLE123456", "anothersecretanothersecret")
ENVIRONMENT = real_environment()


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory in which `backup` creates the old region's node."""
    return tmp_path_factory.mktemp("old")


@pytest.fixture(scope="module")
def backup(old: Path) -> OpenedBackup:
    """A backup of a region in version 2 that was founded with a recovery key and has never run."""
    folder = old
    config, handed_out = node_config(folder, "n1"), []
    recovery = NewRecoveryKey(KEY.for_nodes, lambda: handed_out.append(holds_node(config.data, ENVIRONMENT.disk)))
    found_region(config, account=ACCOUNT, access_key=None, environment=ENVIRONMENT, recovery=recovery, version=2)
    assert handed_out == [False]  # Shares are out before the region counts as founded.
    secrets = secrets_on_disk(config, ENVIRONMENT)
    stores = open_stores(config, secrets, environment=ENVIRONMENT)
    log, state = stores.log, stores.state
    outcomes = state.apply(log.entries(log.first_index, LogIndex(log.last_index + 1), 1 << 20), apply_entry).results
    assert all(outcome is not None and outcome.error() is None for outcome in outcomes)
    state.refresh()
    record = load_recovery_key(state.view)
    assert region_version(state.view) == 2
    assert record is not None
    assert open_authentication_key(record, secrets.keyring()) == KEY.authentication_key
    meta = state.write_snapshot(folder / "snapshot")
    log.close()
    state.close()
    content = (folder / "snapshot").read_bytes()
    return OpenedBackup("us-east-1", meta, len(content), secrets.generations, lambda: [content[:5000], content[5000:]])


def restore(config: NodeConfig, backup: OpenedBackup) -> RestoredRegion:
    return restore_region(config, backup, account=ACCOUNT, access_key=ACCESS_KEY, environment=ENVIRONMENT)


def test_an_interrupted_restore_is_done_again(tmp_path: Path, backup: OpenedBackup) -> None:
    """A crash leaves no node. Nothing of the first try is in the way of the second, nor of the node's start."""

    def cut_off() -> Iterator[bytes]:
        yield next(iter(backup.content()))
        raise KeyboardInterrupt

    config = node_config(tmp_path, "m1")
    with pytest.raises(KeyboardInterrupt):
        restore(config, replace(backup, content=cut_off))
    assert not holds_node(config.data, ENVIRONMENT.disk)
    restored = restore(config, backup)
    assert restored.access_key == ACCESS_KEY
    stores = open_stores(config, secrets_on_disk(config, ENVIRONMENT), environment=ENVIRONMENT)
    assert [member.node for member in load_members(stores.state.view)] == ["m1"]
    assert stores.state.view.membership.voters == ("m1",)
    assert not any(path.exists() for path in stores.leftovers)
    stores.log.close()
    stores.state.close()
    with pytest.raises(DirectoryTaken, match="holds a node already"):
        restore(config, backup)


@pytest.mark.slow
def test_a_restore_does_not_hold_the_deleted_request_outcomes_in_memory(tmp_path: Path, backup: OpenedBackup) -> None:
    count, outcome = 4_000, bytes(4_000)
    disk, copy = ENVIRONMENT.disk, tmp_path / "copy"
    keyring = Keyring(backup.region, dict(backup.generations), backup.generations[-1][0])
    entry = Entry(backup.snapshot.term, LogIndex(backup.snapshot.index + 1), EntryKind.COMMAND, b"")
    with closing(install_backup(backup, keyring, copy, tmp_path / "busy", disk)) as state:
        state.apply([entry], lambda tx, _: [tx.put(Table.REQUESTS, b"%d" % row, outcome) for row in range(count)])
        busy = snapshot_as_backup(state, copy, backup.region, backup.generations, disk)
    restore(node_config(tmp_path, "m1"), backup)  # Builds the decoders, which would count otherwise.
    tracemalloc.start()
    try:
        restore(node_config(tmp_path, "m2"), busy)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < count * len(outcome) / 2


def test_a_restore_that_makes_no_sense_is_refused(
    tmp_path: Path, backup: OpenedBackup, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is rejected before a node is created."""
    config = node_config(tmp_path, "m1")
    with pytest.raises(ConfigError, match="us-east-1"):
        restore(node_config(tmp_path, "m1", region="us-east-2"), backup)
    with pytest.raises(ConfigError, match="voter"):
        restore(replace(config, role=MemberRole.LEARNER), backup)
    changed_content = bytearray(b"".join(backup.content()))
    changed_content[9000] ^= 1
    with pytest.raises(SnapshotRefused):
        restore(config, replace(backup, content=lambda: [bytes(changed_content)]))
    other: SnapshotMeta = changed(backup.snapshot, index=LogIndex(backup.snapshot.index + 1))
    with pytest.raises(SnapshotRefused):
        restore(config, replace(backup, snapshot=other))
    monkeypatch.setattr(RealDisk, "free", lambda *_: backup.snapshot_bytes)
    with pytest.raises(RestoreFailed, match="MiB are free"):
        restore(config, backup)
    assert not holds_node(config.data, ENVIRONMENT.disk)


@pytest.mark.usefixtures("backup")
def test_a_node_without_its_seal_opens_with_the_recovery_key(tmp_path: Path, old: Path) -> None:
    """The new region has the state of the old node's disk, which is left as it was."""
    data, config = old / "n1", node_config(tmp_path, "m1")
    (old / "seals" / "n1").rename(tmp_path / "lost")
    try:
        assert read_recovery_key(data, ENVIRONMENT.disk).public_key == KEY.key_pair.public
        names = sorted(path.name for path in data.iterdir())
        with opened_folder(data, KEY, region="us-east-1", environment=ENVIRONMENT) as backup:
            with pytest.raises(FolderInUse), opened_folder(data, KEY, region="us-east-1", environment=ENVIRONMENT):
                pass
            restore(config, backup)
        assert sorted(path.name for path in data.iterdir()) == names
        assert holds_node(config.data, ENVIRONMENT.disk)
        other = derive_recovery_key(b"\2" * 32)
        for key, region in ((other, "us-east-1"), (KEY, "us-east-2")):
            opening = opened_folder(data, key, region=region, environment=ENVIRONMENT)
            with pytest.raises(BackupRefused, match="can't be decrypted"), opening:
                pass
        with pytest.raises(BackupRefused, match="not a node's data directory"):
            read_recovery_key(tmp_path, ENVIRONMENT.disk)
    finally:
        (tmp_path / "lost").rename(old / "seals" / "n1")
