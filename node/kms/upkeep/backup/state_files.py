"""Converts between an opened backup and a state store."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from keycluster.cluster.crypto.hierarchy import Generations, Keyring
from keycluster.cluster.environment import Disk
from keycluster.cluster.raft.messages import Membership
from keycluster.cluster.store.state import StateStore
from keycluster.node.kms.upkeep.backup.format import BackupRefused, OpenedBackup

READ_BYTES: Final = 1 << 20


def install_backup(backup: OpenedBackup, keyring: Keyring, copy: Path, folder: Path, disk: Disk) -> StateStore:
    """Creates a store in `folder` with the backup's state, by way of the temporary file `copy`. Blocking.

    Raises `StoreError`, OSError, and any exception from `backup.content`.
    """
    disk.remove(copy)
    offset = 0
    for part in backup.content():
        disk.write_at(copy, offset, part)
        offset += len(part)
    state = StateStore.create(disk, folder, keyring.state_keys(keyring.newest), membership=Membership(voters=()))
    try:
        state.install_snapshot(copy, backup.snapshot)
        state.refresh()
        disk.remove(copy)
    except BaseException:
        state.close()
        raise
    return state


def snapshot_as_backup(
    state: StateStore, copy: Path, region: str, generations: Generations, disk: Disk
) -> OpenedBackup:
    """Writes a snapshot to `copy`, which the caller removes. Blocking. Raises `BackupRefused` or `StoreError`."""
    if not state.fits_copy(copy.parent):
        raise BackupRefused("its disk has too little free space for a copy of the state")
    snapshot = state.write_snapshot(copy)

    def content() -> Iterator[bytes]:
        for offset in range(0, disk.size(copy), READ_BYTES):
            yield disk.read_at(copy, offset, READ_BYTES)

    return OpenedBackup(region, snapshot, disk.size(copy), generations, content)
