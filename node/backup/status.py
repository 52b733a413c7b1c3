"""Reports whether the region could be restored: its recovery key and its newest verified backup."""

from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.backups import RecordBackup, load_last_backup, load_recovery_key, recovery_key_id
from keycluster.cluster.schema.region.records import region_version
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.admin import ArchiveStatus, BackupStatus


def backup_status(state: StateReader, archive: ArchiveStatus | None = None) -> BackupStatus:
    """Returns the region's recovery key and the time of its last verified backup.

    A backup for a replaced recovery key doesn't count: that key's shares may have been destroyed.
    """
    key, last = load_recovery_key(state), load_last_backup(state)
    key_id = None if key is None else recovery_key_id(key.public_key)
    return BackupStatus(
        recovery_key=key_id,
        recovery_key_created=None if key is None else key.created / SECOND,
        records_backups=region_version(state) >= RecordBackup.since,
        last_backup=last.taken / SECOND if last is not None and last.recovery_key == key_id else None,
        archive=archive,
    )
