"""Finds the newest automatic backup of each HSM node, and merges these backups for a restore.

Records are merged by the same rules as in replication, so it doesn't matter which node wrote its backup last.

A backup's date can be wrong, so it is checked against the backup's contents. For example, the backup with the latest
date may be encrypted to a key that another backup shows to have been replaced. The restore then stops, and the officer
must choose which nodes' backups to use.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from keycluster.cluster.environment import ObjectStore, ObjectTooLarge
from keycluster.cluster.schema.key_stores.records import CLUSTER_ID_PATTERN
from keycluster.cluster.wire.hsm_facts import FactKind, MemberFact
from keycluster.node.common.hsm_protocol.facts import content_of, is_deleted, is_suspension, supersedes
from keycluster.node.hsm.custody.backup_format import BackupFile, BackupInvalid, OpenBackup, read_backup
from keycluster.node.hsm.custody.backup_store import generation_of, list_backups, member_directory, name_of
from keycluster.officer.member_records import MemberRecords
from keycluster.officer.restore import RESTORED_FROM
from keycluster.officer.suspension import describe_lacking

BACKUP_BYTES_MAX: Final = 2 << 30
NAMED_MAX: Final = 5
CHOOSE: Final = "choose the members whose backups count with --member, or give one backup's full name"


@dataclass(frozen=True, slots=True)
class FoundBackup:
    name: str
    file: BackupFile
    content: bytes = field(repr=False)


async def read_stored(store: ObjectStore, name: str) -> FoundBackup:
    """Reads a backup from a bucket or directory, and verifies its signatures.

    Raises `BackupInvalid` or `ObjectStoreFailed`.
    """
    try:
        stored = await store.read(name, bytes_max=BACKUP_BYTES_MAX)
    except ObjectTooLarge:
        raise BackupInvalid(f"it is larger than {BACKUP_BYTES_MAX >> 30} GiB") from None
    if stored is None:
        raise BackupInvalid("there is no such backup")
    return FoundBackup(name, read_backup(stored.content), stored.content)


async def newest_backups(
    store: ObjectStore, *, cluster_id: str = "", members: Collection[str] = ()
) -> list[FoundBackup]:
    """Returns the newest backup of each HSM node, newest first. Raises `BackupInvalid` or `ObjectStoreFailed`."""
    if not cluster_id:
        clusters = [each[:-1] for each in await store.folders("") if CLUSTER_ID_PATTERN.fullmatch(each[:-1])]
        if not clusters:
            raise BackupInvalid("it has no automatic backups: give the place that `hsm backup enable` was given")
        if len(clusters) > 1:
            raise BackupInvalid(f"it has backups of {', '.join(clusters)}: append /CLUSTER to choose one")
        [cluster_id] = clusters
    found = []
    for directory in [member_directory(cluster_id, node) for node in members] or await store.folders(f"{cluster_id}/"):
        listed = await list_backups(store, directory)
        if members and not listed:
            raise BackupInvalid(f"{directory} has no backups")
        for name, _, _ in listed[-1:]:
            try:
                found.append(await read_stored(store, name))
            except BackupInvalid as error:
                raise BackupInvalid(f"{name}: {error}; {CHOOSE}") from None
            if name_of(found[-1].file.header) != name:
                raise BackupInvalid(f"{name} was written under another name; {CHOOSE}")
    if not found:
        raise BackupInvalid(f"it has no automatic backups of {cluster_id}")
    return sorted(found, key=lambda each: each.file.header.created_at, reverse=True)


def for_last_recovery_key(found: Sequence[FoundBackup]) -> list[FoundBackup]:
    """Returns the backups that are encrypted to the same recovery key as the newest backup, `found[0]`.

    Raises `BackupInvalid` if an earlier-dated backup uses a newer recovery key than `found[0]`. That would show that
    the backups' dates are unreliable.
    """
    newest = found[0].file.header
    for other in found:
        header = other.file.header
        is_later = header.ca == newest.ca and supersedes(header.recovery_key, newest.recovery_key)
        if is_later or generation_of(header) > generation_of(newest):
            raise BackupInvalid(f"{found[0].name} is the newest, but {other.name} has a later recovery key; {CHOOSE}")
    return [each for each in found if each.file.header.recovery_key == newest.recovery_key]


def merge_backups(
    found: Sequence[FoundBackup], decrypt: Callable[[BackupFile], OpenBackup], *, are_chosen: bool = False
) -> tuple[OpenBackup, list[str]]:
    """Merges the HSM nodes' newest backups for a restore. Returns the result and the names of the backups used.

    `found` must begin with the newest backup. Backups are skipped if they use a different recovery key than the newest,
    or predate the cluster's last restore. So are the backups of removed nodes, unless `are_chosen` says that the
    officer selected the nodes explicitly.

    Raises `BackupInvalid` if the newest backup would be skipped, or if skipping one could lose data that the officer
    hasn't agreed to discard.
    """
    # Skip backups that are encrypted to a different recovery key than the newest backup.
    opened = {each.name: decrypt(each.file) for each in for_last_recovery_key(found)}
    newest = opened[found[0].name]

    # A removed member may be compromised, and its own backup needn't show the removal. So look in all backups.
    members = MemberRecords(
        record for each in opened.values() for record in each.records if record.kind is FactKind.MEMBER
    )
    removals = {each.name: each for each in members.facts.values() if content_of(each, MemberFact).is_removed}
    trusted = {
        name: each for name, each in opened.items() if are_chosen or each.file.header.member.name not in removals
    }
    # The result takes its header from the newest backup, so that one can't be skipped. If it lacks a restore that
    # another backup records, two copies of the cluster have written here, and only the officer can choose.
    if found[0].name not in trusted or not all(_restores(each) <= _restores(newest) for each in trusted.values()):
        raise BackupInvalid(
            f"{found[0].name} is the newest, but its member was removed, or another copy of the cluster has written "
            f"here too; {CHOOSE}. A suspended member may have keys that the others lack: name it too if you trust it"
        )

    # Skip backups from before an earlier restore. They could hold the deletion of a key that the restore brought back.
    used = {name: each for name, each in trusted.items() if _restores(each) == _restores(newest)}
    merged = MemberRecords(record for each in used.values() for record in each.records)
    for each in found:
        # Rule H4: the officer has given up a member's data only by a removal that didn't merely suspend it.
        removal = removals.get(each.file.header.member.name)
        if each.name not in used and (are_chosen or removal is None or is_suspension(removal)):
            _check_redundant(each, opened.get(each.name), merged)

    records = [record for record in merged.facts.values() if not is_deleted(record, merged.get)]
    masking_keys = max((each.masking_keys for each in used.values()), key=len)  # They are only ever added.
    return replace(newest, records=records, masking_keys=masking_keys), list(used)


def _check_redundant(backup: FoundBackup, opened: OpenBackup | None, merged: MemberRecords) -> None:
    """Raises `BackupInvalid` if leaving `backup` out of a restore could lose a key or an update.

    `opened`, the decrypted backup, is compared with `merged`, the records that will be restored. If the backup is
    encrypted to an earlier recovery key and couldn't be decrypted, `opened` is None and the check always fails.
    """
    give_up = "To restore without it, name only the other members with --member"
    if opened is None:
        raise BackupInvalid(
            f"{backup.name} may have keys that the other backups lack, but only the shares of the earlier recovery key "
            f"{backup.file.recovery_key_id} open it, as a separate cluster. {give_up}"
        )
    if lacking := describe_lacking(MemberRecords(opened.records), merged):
        raise BackupInvalid(
            f"{backup.name} is of a former member, and has keys or updates that the other backups lack "
            f"({len(lacking):,}, such as {'; '.join(lacking[:NAMED_MAX])}). If that member was suspended and you trust "
            f"it, name it and the others with --member. A backup from before a restore opens only as a separate "
            f"cluster. {give_up}"
        )


def _restores(backup: OpenBackup) -> set[bytes]:
    return {
        each.name for each in backup.records if each.kind is FactKind.OBJECT and each.name.startswith(RESTORED_FROM)
    }
