"""Applies the commands on the recovery key, and turns a backup's state into that of a new region.

The restored region has the old one's keys, accounts and policies. It drops the state that only made sense between the
old nodes and their clients: members, join tokens, sessions and stored request outcomes.

Anything that was revoked after the backup is valid again in the restored state. Older access keys are therefore
rejected, and no key is destroyed, until an operator confirms that those revocations have been repeated.
"""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema import commands
from keycluster.cluster.schema.backups import LastBackupRecord, load_last_backup, recovery_key_id
from keycluster.cluster.schema.identities import parse_session_end_row
from keycluster.cluster.schema.key_stores import ConnectionState, KeyStoreRecord
from keycluster.cluster.schema.records import (
    ONLY_ROW,
    SCAN_ROWS,
    RecoveryKeyRecord,
    StateWriter,
    Table,
    decode_record,
    delete_rows,
    load_access_key,
    load_recovery_key,
    store,
)
from keycluster.cluster.schema.rotation import WRAPPED_BYTES, change_rotation, load_generations
from keycluster.cluster.state_machine.apply_issuers import drop_discovered_keys
from keycluster.cluster.state_machine.apply_links import hold_links
from keycluster.cluster.state_machine.apply_region import HYBRID_KEY_BYTES, check_first, store_first
from keycluster.cluster.state_machine.apply_spools import note_confirmed_restore
from keycluster.cluster.state_machine.session_rows import drop_session
from keycluster.cluster.state_machine.timekeeping import held_for_a_day, held_until_confirmed
from keycluster.cluster.state_machine.transition import Transition
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import ConflictException, KMSInternalException, ValidationException

OLD_REGIONS: Final = (
    Table.MEMBERS,
    Table.WRAPS,
    Table.JOIN_TOKENS,
    Table.REQUESTS,
    Table.REQUEST_ORDER,
    Table.PRINCIPALS,
    Table.FORGOTTEN,
    Table.AUDIT_SPOOLS,
    Table.LAST_BACKUP,
)
"""The tables that a restore empties."""


def set_recovery_key(transition: Transition, body: commands.SetRecoveryKey) -> admin.SetRecoveryKeyResponse:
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
    record = RecoveryKeyRecord(body.public_key, body.authentication_sealed, transition.now, body.wraps)
    store(transition.state, Table.RECOVERY_KEY, ONLY_ROW, record)
    return admin.SetRecoveryKeyResponse()


def record_backup(transition: Transition, body: commands.RecordBackup) -> admin.RecordBackupResponse:
    """Records a verified backup, if it is the newest one for the current recovery key."""
    key = load_recovery_key(transition.state)
    if key is None or recovery_key_id(key.public_key) != body.recovery_key:
        raise ConflictException("The backup isn't encrypted to the region's current recovery key")
    if body.taken > transition.now:  # A future time would silence the alert for stale backups.
        raise ValidationException("The backup's time is later than the region's")
    last = load_last_backup(transition.state)
    if last is None or last.recovery_key != body.recovery_key or last.taken < body.taken:
        store(transition.state, Table.LAST_BACKUP, ONLY_ROW, LastBackupRecord(body.taken, body.recovery_key))
    return admin.RecordBackupResponse()


def restore_region(transition: Transition, body: commands.RestoreRegion) -> None:
    if body.after + 1 != transition.index:
        raise ValidationException("A region is only restored by the first command after a backup's state")
    check_first(body.member, body.access_key)
    state = transition.state
    _end_all_sessions(transition)
    for table in OLD_REGIONS:
        delete_rows(state, table)
    _disconnect_key_stores(state)
    drop_discovered_keys(transition)
    hold_links(state)
    store_first(state, transition.now, body.member, body.access_key)
    region = replace(transition.region, operators=transition.region.operators + 1, held_before=transition.now)
    store(state, Table.REGION, ONLY_ROW, replace(region, backup_time=body.backup_time))
    store(state, Table.CLOCK, ONLY_ROW, held_until_confirmed(transition.clock))
    change_rotation(state, generation_due=True)  # The old machines still have the domain key, and may be anywhere.


def confirm_restore(transition: Transition, body: commands.ConfirmRestore) -> admin.ConfirmRestoreResponse:
    """Lifts the hold on older access keys after a restore. Idempotent."""
    if transition.region.held_before:
        note_confirmed_restore(transition.state, transition.region.held_before)
        store(transition.state, Table.REGION, ONLY_ROW, replace(transition.region, held_before=ClusterTime(0)))
        store(transition.state, Table.CLOCK, ONLY_ROW, held_for_a_day(transition.clock))
    return admin.ConfirmRestoreResponse()


def _end_all_sessions(transition: Transition) -> None:
    while ends := transition.state.scan(Table.SESSION_ENDS, limit=SCAN_ROWS):
        for row, _ in ends:
            session = load_access_key(transition.state, parse_session_end_row(row)[1])
            if session is None:
                transition.state.delete(Table.SESSION_ENDS, row)
            else:
                drop_session(transition, session)


def _disconnect_key_stores(state: StateWriter) -> None:
    after: bytes | None = None
    while rows := state.scan(Table.KEY_STORES, after=after, limit=SCAN_ROWS):
        for row, stored in rows:
            key_store = decode_record(stored, KeyStoreRecord)
            if key_store.state is not ConnectionState.DISCONNECTED:
                store(state, Table.KEY_STORES, row, replace(key_store, state=ConnectionState.DISCONNECTED, error=None))
        after = rows[-1][0]
