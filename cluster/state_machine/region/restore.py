"""Applies the commands for a restore from a backup, and for a rollback to old disks.

The restored region has the old one's keys, accounts and policies. It drops the state that only made sense between the
old nodes and their clients: members, join tokens, sessions and stored request outcomes.

Anything that was revoked after the backup is valid again in the restored state. Older access keys are therefore
rejected, and no key is destroyed, until an operator confirms that those revocations have been repeated.
"""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, load_access_key
from keycluster.cluster.schema.iam.groups import GroupRecord
from keycluster.cluster.schema.iam.identities import RoleRecord, UserRecord, parse_session_end_row
from keycluster.cluster.schema.key_stores.records import ConnectionState, KeyStoreRecord
from keycluster.cluster.schema.multi_region.records import note_resumed
from keycluster.cluster.schema.records import ONLY_ROW, SCAN_ROWS, StateWriter, Table, decode_record, delete_rows, store
from keycluster.cluster.schema.region.archive import load_archive
from keycluster.cluster.schema.region.operators import BindingRecord
from keycluster.cluster.schema.region.restore import ConfirmRestore, NoteRollback, RestoreRegion
from keycluster.cluster.schema.region.rotation import change_rotation
from keycluster.cluster.schema.region.settings import RecordSettings
from keycluster.cluster.state_machine.audit.spools import note_confirmed_restore
from keycluster.cluster.state_machine.iam.issuers import drop_discovered_keys
from keycluster.cluster.state_machine.iam.session_rows import drop_session
from keycluster.cluster.state_machine.multi_region.links import hold_links
from keycluster.cluster.state_machine.region.archive import OUTDATED, discard_chain, leave_timeline
from keycluster.cluster.state_machine.region.clock import held_for_a_day, held_until_confirmed
from keycluster.cluster.state_machine.region.copies import note_former_archive, note_lost_history, note_replaced_nodes
from keycluster.cluster.state_machine.region.custody import end_approvals
from keycluster.cluster.state_machine.region.founding import check_first, store_first
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import ConflictException, ValidationException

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
    Table.ARCHIVE,
    Table.SCRUBS,
)
"""The tables that a restore empties."""
_DATED: Final[dict[Table, type[AccessKeyRecord | UserRecord | RoleRecord | GroupRecord | BindingRecord]]] = {
    Table.ACCESS_KEYS: AccessKeyRecord,
    Table.USERS: UserRecord,
    Table.ROLES: RoleRecord,
    Table.GROUPS: GroupRecord,
    Table.OPERATOR_BINDINGS: BindingRecord,
}


def restore_region(transition: Transition, body: RestoreRegion) -> None:
    if body.after + 1 != transition.index:
        raise ValidationException("A region is only restored by the first command after a backup's state")
    check_first(body.member, body.access_key)
    state = transition.state
    leave_timeline(transition, after=body.after)
    note_replaced_nodes(transition)
    if (archive := load_archive(state)) is not None:
        note_former_archive(transition, archive)
    for table in OLD_REGIONS:
        delete_rows(state, table)
    if not body.keeps_public_address:  # After a restore drill it would send clients to the original region.
        delete_rows(state, Table.PUBLIC_ADDRESS)
    transition.region = replace(
        transition.region, operators=transition.region.operators + 1, has_archive=False, rollback=None
    )
    _await_confirmation(transition, body.backup_time, from_archive=body.from_archive)
    store_first(state, transition.now, body.member, body.access_key)


def note_rollback(transition: Transition, body: NoteRollback) -> None:
    archive, region = load_archive(transition.state), transition.region
    needs_archive = transition.version < features.RECOVERY_AS_ROLLBACK.since
    if (archive is None and needs_archive) or body.timeline != ("" if archive is None else archive.timeline):
        raise ConflictException(OUTDATED)
    # The timeline stays contested after the confirmation, which brings no lost key back.
    transition.region = replace(region, contested_timeline=body.timeline, rollback=(transition.index, transition.now))
    leave_timeline(transition, after=body.after)
    discard_chain(transition, needs_timeline=True)
    delete_rows(transition.state, Table.JOIN_TOKENS)
    # If the disks are from before a restore's confirmation, the replay must begin at that restore's backup.
    _await_confirmation(transition, region.backup_time if region.held_before else body.backup_time, from_archive=True)


def _await_confirmation(transition: Transition, backup_time: ClusterTime, *, from_archive: bool) -> None:
    """Makes the region not ready for applications, and ends all that the lost writes may have revoked for good."""
    state = transition.state
    _end_all_sessions(transition)
    end_approvals(state)  # Custody rule C5: the lost writes may have used them.
    _disconnect_key_stores(state)
    drop_discovered_keys(transition)
    hold_links(state)
    note_lost_history(transition)
    if transition.clock.era:
        _backdate_identities(state, ClusterTime(transition.now - 1))
    region = replace(transition.region, held_before=transition.now, backup_time=backup_time, from_archive=from_archive)
    if transition.version >= features.DISABLED_MATERIAL.since:  # The uses since the backup are lost.
        region = replace(region, material_uses_since=transition.now)
    store(state, Table.REGION, ONLY_ROW, region)
    store(state, Table.CLOCK, ONLY_ROW, held_until_confirmed(transition.clock))
    change_rotation(state, generation_due=True)  # Other machines still have the domain key, and may be anywhere.


def confirm_restore(transition: Transition, body: ConfirmRestore) -> admin.ConfirmRestoreResponse:
    """Lifts the hold on older access keys after a restore. Idempotent."""
    if transition.region.held_before:
        note_confirmed_restore(transition.state, transition.region.held_before)
        store(transition.state, Table.REGION, ONLY_ROW, replace(transition.region, held_before=ClusterTime(0)))
        note_resumed(transition.state, transition.now)
        store(transition.state, Table.CLOCK, ONLY_ROW, held_for_a_day(transition.clock))
    return admin.ConfirmRestoreResponse()


def record_settings(transition: Transition, body: RecordSettings) -> None:
    store(transition.state, Table.SETTINGS, ONLY_ROW, body.record)


def _end_all_sessions(transition: Transition) -> None:
    while ends := transition.state.scan(Table.SESSION_ENDS, limit=SCAN_ROWS):
        for row, _ in ends:
            session = load_access_key(transition.state, parse_session_end_row(row)[1])
            if session is None:
                transition.state.delete(Table.SESSION_ENDS, row)
            else:
                drop_session(transition, session)


def _backdate_identities(state: StateWriter, latest: ClusterTime) -> None:
    """Keeps access keys, identities and bindings that fast clocks dated from passing for newer than the restore."""
    for table, kind in _DATED.items():
        after: bytes | None = None
        while rows := state.scan(table, after=after, limit=SCAN_ROWS):
            for row, stored in rows:
                record = decode_record(stored, kind)
                if record.created > latest:
                    store(state, table, row, replace(record, created=latest))
            after = rows[-1][0]


def _disconnect_key_stores(state: StateWriter) -> None:
    after: bytes | None = None
    while rows := state.scan(Table.KEY_STORES, after=after, limit=SCAN_ROWS):
        for row, stored in rows:
            key_store = decode_record(stored, KeyStoreRecord)
            if key_store.state is not ConnectionState.DISCONNECTED:
                store(state, Table.KEY_STORES, row, replace(key_store, state=ConnectionState.DISCONNECTED, error=None))
        after = rows[-1][0]


HANDLERS: Final[Handlers] = {
    ConfirmRestore: confirm_restore,
    RestoreRegion: restore_region,
    NoteRollback: note_rollback,
    RecordSettings: record_settings,
}
