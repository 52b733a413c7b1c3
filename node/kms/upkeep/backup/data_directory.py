"""Uses the region's recovery key to open the data directory of a node whose seal is lost.

The directory holds everything that its node had applied, and no write is acknowledged until every node that may serve
has applied it. So if the node served until the end, its directory has every acknowledged write, which no backup can
guarantee.
"""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import msgspec

from keycluster.cluster.crypto.hierarchy import GenerationUnknown, Keyring
from keycluster.cluster.crypto.token import TokenInvalid
from keycluster.cluster.environment import Disk, Environment, WrapError
from keycluster.cluster.schema.records import ONLY_ROW, Table, decode_record
from keycluster.cluster.schema.region.backups import RecoveryKeyRecord
from keycluster.cluster.store.state import StateStore, read_unverified
from keycluster.node.common.identity.recovery_key import OpenRecoveryKey
from keycluster.node.kms.upkeep.backup.format import BackupRefused, OpenedBackup
from keycluster.node.kms.upkeep.backup.state_files import snapshot_as_backup
from keycluster.node.kms.upkeep.data_directory import BACKUP_NAME, STATE_FOLDER, lock_data
from keycluster.node.kms.upkeep.identity.recovery_wraps import open_authentication_key, open_generations


def read_recovery_key(data: Path, disk: Disk) -> RecoveryKeyRecord:
    """Reads which recovery key opens the data directory. The record is not authenticated yet.

    Blocking. Raises `BackupRefused` or `StoreError`.
    """
    if not StateStore.exists(disk, data / STATE_FOLDER):
        raise BackupRefused("it is not a node's data directory")
    row = read_unverified(disk, data / STATE_FOLDER, Table.RECOVERY_KEY, ONLY_ROW)
    if row is None:
        raise BackupRefused("the region had no recovery key: only the node's own seal opens this directory")
    try:
        return decode_record(row, RecoveryKeyRecord)
    except msgspec.MsgspecError, UnicodeDecodeError:
        raise BackupRefused("its state is damaged") from None


@contextmanager
def opened_folder(data: Path, key: OpenRecoveryKey, *, region: str, environment: Environment) -> Iterator[OpenedBackup]:
    """Verifies the directory's state and writes a temporary snapshot next to it. The node must be stopped.

    Blocking. Raises `BackupRefused`, `FolderInUse` or `StoreError`.
    """
    disk, copy = environment.disk, data / BACKUP_NAME
    unlock = lock_data(data, disk)
    try:
        record = read_recovery_key(data, disk)
        try:
            generations = open_generations(record, key, region=region, entropy=environment.entropy)
            keyring = Keyring(region, dict(generations), generations[-1][0])
            is_authentic = open_authentication_key(record, keyring) == key.authentication_key
        except WrapError, TokenInvalid, GenerationUnknown, ValueError, IndexError:
            is_authentic = False
        if not is_authentic:
            raise BackupRefused(f"it can't be decrypted: it was modified, or doesn't belong to region {region}")
        with closing(StateStore.open(disk, data / STATE_FOLDER, keyring.state_keys(keyring.newest))) as state:
            backup = snapshot_as_backup(state, copy, region, generations, disk)
        yield backup
    finally:
        disk.remove(copy)
        unlock()
