"""The region's record of its newest verified backup."""

from hashlib import sha256
from typing import Final

from keycluster.cluster.schema.records import ONLY_ROW, Record, StateReader, Table, load
from keycluster.cluster.types import ClusterTime

RECOVERY_KEY_ID_BYTES: Final = 8


class LastBackupRecord(Record, frozen=True):
    """The newest backup that a client has reported as stored and verified."""

    taken: ClusterTime  # The backup has the state as of this time.
    recovery_key: str  # The id of the recovery key that decrypts it.


def recovery_key_id(public_key: bytes) -> str:
    """The 16 hexadecimal digits by which shares, backups and `status` name a recovery key."""
    return sha256(public_key).digest()[:RECOVERY_KEY_ID_BYTES].hex()


def load_last_backup(state: StateReader) -> LastBackupRecord | None:
    return load(state, Table.LAST_BACKUP, ONLY_ROW, LastBackupRecord)
