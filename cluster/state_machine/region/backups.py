"""Applies the commands for backups and the recovery key."""

from typing import Final

from keycluster.cluster import features
from keycluster.cluster.crypto.recovery_key_id import recovery_key_id
from keycluster.cluster.schema.records import ONLY_ROW, Table, load, store
from keycluster.cluster.schema.region.backups import (
    FormerRecoveryKey,
    LastBackupRecord,
    RecordBackup,
    RecoveryKeyRecord,
    SetRecoveryKey,
    load_last_backup,
    load_recovery_key,
)
from keycluster.cluster.schema.region.rotation import WRAPPED_BYTES, load_generations
from keycluster.cluster.state_machine.region.archive import discard_chain
from keycluster.cluster.state_machine.region.members import HYBRID_KEY_BYTES
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import ConflictException, KMSInternalException, ValidationException


def set_recovery_key(transition: Transition, body: SetRecoveryKey) -> admin.SetRecoveryKeyResponse:
    """Sets the recovery key, unless the current one differs from the one that the proposer saw.

    It must not be replaced by accident, because older backups can only be opened with its shares.
    """
    if len(body.public_key) != HYBRID_KEY_BYTES:
        raise ValidationException("The command's recovery key is malformed")
    if [number for number, _ in body.wraps] != [generation.number for generation in load_generations(transition.state)]:
        raise KMSInternalException("The domain keys have changed since the request was made: try again")
    if any(len(wrapped) != WRAPPED_BYTES for _, wrapped in body.wraps):
        raise ValidationException("The command's wrapped domain keys are malformed")
    transition.check_sealed(body.authentication_sealed, "authentication key")
    present = load_recovery_key(transition.state)
    if (b"" if present is None else present.public_key) != body.replaces:
        raise ConflictException("The region has a recovery key already")
    if transition.version >= features.RECOVERY_KEY_HISTORY.since:
        _check_history(transition, body)
    record = RecoveryKeyRecord(body.public_key, body.authentication_sealed, transition.now, body.wraps)
    store(transition.state, Table.RECOVERY_KEY, ONLY_ROW, record)
    discard_chain(transition)  # The old shares must open no later write.
    return admin.SetRecoveryKeyResponse()


def _check_history(transition: Transition, body: SetRecoveryKey) -> None:
    """Remembers the replaced recovery key, and rejects a new one that has only the id of a former one.

    An id covers only the public key, which is no secret. If a thief set the custodians' public key with another
    authentication key, backups would name the custodians' key, and their shares would open none (custody rule C6).
    """
    state, name = transition.state, recovery_key_id(body.public_key)
    if body.replaces:
        replaced = FormerRecoveryKey(body.replaced_fingerprint)
        store(state, Table.FORMER_RECOVERY_KEYS, recovery_key_id(body.replaces).encode(), replaced)
    former = load(state, Table.FORMER_RECOVERY_KEYS, name.encode(), FormerRecoveryKey)
    if former is not None and (not former.fingerprint or former.fingerprint != body.fingerprint):
        raise ConflictException(f"The shares of recovery key {name} wouldn't open backups with this authentication key")


def record_backup(transition: Transition, body: RecordBackup) -> admin.RecordBackupResponse:
    """Records a verified backup, if it is the newest one for the current recovery key."""
    key = load_recovery_key(transition.state)
    if key is None or recovery_key_id(key.public_key) != body.recovery_key:
        raise ConflictException("The backup isn't encrypted to the region's current recovery key")
    if body.taken > transition.now:  # A future time would silence the alert for stale backups.
        raise ValidationException("The backup's time is later than the region's")
    is_restored = body.era == transition.clock.backup_era and body.taken <= transition.region.backup_time
    if body.index and body.era != transition.clock.era and not is_restored:  # Its indexes may name other writes.
        raise ConflictException("The backup is of another copy of the region, or precedes a time correction")
    if body.index >= transition.index:  # Keys that don't exist yet would count as backed up.
        raise ValidationException("The backup's log index is later than the region's")
    last = load_last_backup(transition.state)
    if last is None or last.recovery_key != body.recovery_key or (last.taken, last.index) < (body.taken, body.index):
        record = LastBackupRecord(body.taken, body.recovery_key, body.index)
        store(transition.state, Table.LAST_BACKUP, ONLY_ROW, record)
    return admin.RecordBackupResponse()


HANDLERS: Final[Handlers] = {RecordBackup: record_backup, SetRecoveryKey: set_recovery_key}
