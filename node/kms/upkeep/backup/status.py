"""Reports whether the region could be restored: its recovery key and its newest verified backup."""

from keycluster.cluster.crypto.recovery_key_id import recovery_key_id
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.backups import load_current_backup, load_recovery_key
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.admin import ArchiveStatus, BackupExposure, BackupStatus, KeyStoreProtection


def backup_status(
    state: StateReader,
    archive: ArchiveStatus | None = None,
    exposure: BackupExposure | None = None,
    key_stores: tuple[KeyStoreProtection, ...] | None = None,
) -> BackupStatus:
    """Returns the region's recovery key and the time of its last verified backup."""
    key, last = load_recovery_key(state), load_current_backup(state)
    key_id = None if key is None else recovery_key_id(key.public_key)
    return BackupStatus(
        recovery_key=key_id,
        recovery_key_created=None if key is None else key.created / SECOND,
        records_backups=True,
        last_backup=None if last is None else last.taken / SECOND,
        archive=archive,
        exposure=exposure,
        key_stores=key_stores,
    )
