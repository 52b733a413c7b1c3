"""The rows, commands and operations for backups and the recovery key."""

from hashlib import sha256
from typing import Annotated, Any, ClassVar, Final, override

from keycluster.cluster import features
from keycluster.cluster.crypto.recovery_key_id import recovery_key_id
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    SentBy,
    no_details,
    read,
    size_only,
    unlogged_write,
    write,
)
from keycluster.cluster.schema.operation import Scope, operator_operation
from keycluster.cluster.schema.records import ONLY_ROW, Record, StateReader, Table, load
from keycluster.cluster.types import ClusterTime, LogIndex
from keycluster.cluster.versions import Since


class RecoveryKeyRecord(Record, frozen=True):
    """The key that backups are encrypted to, which also unlocks the disk of a node whose seal is lost.

    Its private half exists only as shares held by people.
    """

    public_key: bytes  # The same kind of key as a member's `hybrid_key`.
    authentication_sealed: bytes  # Purpose RECOVERY, owner = SHA-256 of `public_key`. Authenticates backups.
    created: ClusterTime
    wraps: tuple[tuple[int, bytes], ...]  # Each domain key generation, wrapped to `public_key`.

    @override
    def __repr__(self) -> str:
        return f"RecoveryKeyRecord(created={self.created})"


def load_recovery_key(state: StateReader) -> RecoveryKeyRecord | None:
    return load(state, Table.RECOVERY_KEY, ONLY_ROW, RecoveryKeyRecord)


class FormerRecoveryKey(Record, frozen=True):
    """A recovery key that the region has replaced."""

    fingerprint: bytes  # It covers the authentication key. Empty if unknown: then the key can't be set again.


class LastBackupRecord(Record, frozen=True):
    """The newest backup that a client has reported as stored and verified."""

    taken: ClusterTime  # The backup has the state as of this time.
    recovery_key: str  # The id of the recovery key that decrypts it.
    index: Annotated[LogIndex, Since(4)] = LogIndex(0)  # Its last log entry, or 0 if the client didn't say.


def load_last_backup(state: StateReader) -> LastBackupRecord | None:
    return load(state, Table.LAST_BACKUP, ONLY_ROW, LastBackupRecord)


def load_current_backup(state: StateReader) -> LastBackupRecord | None:
    """Returns the last backup, unless its recovery key was replaced: that key's shares may have been destroyed."""
    key, last = load_recovery_key(state), load_last_backup(state)
    is_current = key is not None and last is not None and last.recovery_key == recovery_key_id(key.public_key)
    return last if is_current else None


class SetRecoveryKey(Body, frozen=True, tag=160):
    """Sets the recovery key, to which all later backups are encrypted."""

    since: ClassVar[int] = features.RESTORES.since

    public_key: bytes
    authentication_sealed: bytes
    wraps: tuple[tuple[int, bytes], ...]  # Each domain key generation, wrapped to the public key.
    replaces: bytes  # The current recovery public key, or empty if there is none.
    # `RecoveryKey.fingerprint` of the new key and of the replaced one. `apply` can't unseal their authentication keys.
    fingerprint: Annotated[bytes, Since(5)] = b""
    replaced_fingerprint: Annotated[bytes, Since(5)] = b""

    @override
    def __repr__(self) -> str:
        return f"SetRecoveryKey(public key of {len(self.public_key)} bytes)"


class RecordBackup(Body, frozen=True, tag=163):
    """A client has stored and verified a backup. The fields are from the backup's header."""

    since: ClassVar[int] = features.BACKUP_RECORDS.since

    taken: ClusterTime
    recovery_key: str
    index: Annotated[LogIndex, Since(4)] = LogIndex(0)
    era: Annotated[int, Since(4)] = 0


def recovery_key_details(public_key: bytes) -> dict[str, Any]:
    return {"PublicKeySha256": sha256(public_key).hexdigest()}


DECLARATIONS: Final = (
    unlogged_write(
        operator_operation(
            "CreateBackup",
            "Creates an encrypted backup on one node. Download it with `read_backup`.",
            custody=False,
            scopes=(Scope.BACKUP,),
            shown=("BackupId", "NodeId"),
        ),
        recorded=(),
        restore=AfterRestore(Effect.NEITHER, has_steps=False),
    ),
    read(
        operator_operation(
            "ReadBackup",
            "Returns part of a backup. Call it on the node that created it, with `client.at(node)`.",
            custody=False,
            scopes=(Scope.BACKUP,),
            shown=(),
        ),
        recorded=("backup_id", "number"),
        resources=(),
    ),
    write(
        RecordBackup,
        operator_operation(
            "RecordBackup",
            "Records that a backup was stored and verified, for `status` and metrics.",
            custody=False,
            scopes=(Scope.BACKUP,),
            shown=(),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={
            "taken": lambda body: body.taken,
            "recovery_key": lambda body: body.recovery_key,
            "index": lambda body: body.index or None,
            "era": lambda body: body.era or None,
        },
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False),
    ),
    # No limited scope: with a recovery key of their own, the holder of a backup key could open backups.
    write(
        SetRecoveryKey,
        operator_operation(
            "SetRecoveryKey",
            "Sets the recovery key, to which backups are encrypted.",
            custody=True,
            scopes=(),
            shown=(),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"replace": lambda body: bool(body.replaces)},
        resources=(),
        details=lambda body: recovery_key_details(body.public_key),
        restore=AfterRestore(
            Effect.BOTH,
            has_steps=False,
            advice="the old shares open new backups again: run `keycluster recovery-key create --replace --shares M/N`",
        ),
    ),
)
