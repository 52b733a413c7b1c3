"""Finds each member's newest automatic backup, and merges them for a restore.

The records merge as they do between members, so it doesn't matter which member wrote last. Clocks never choose the
records: if they contradict the choice, the officer must decide.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from keycluster.cluster.environment import ObjectStore, ObjectTooLarge
from keycluster.cluster.schema.key_stores.records import CLUSTER_ID_PATTERN
from keycluster.cluster.wire.hsm_facts import Fact, FactKind, MemberFact
from keycluster.node.hsm.custody.backup_format import BackupFile, BackupInvalid, OpenBackup, read_backup
from keycluster.node.hsm.custody.backup_store import generation_of, list_backups, member_directory, name_of
from keycluster.node.hsm.facts import content_of, has_key, is_deleted, is_suspension, merge, supersedes
from keycluster.node.hsm.officer.member_records import MemberRecords
from keycluster.node.hsm.officer.restore import RESTORED_FROM
from keycluster.node.hsm.state.set_aside import describe_key, new_keys

BACKUP_BYTES_MAX: Final = 2 << 30
KEYS_NAMED_MAX: Final = 5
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
    """Returns the newest backup of each member, newest first. Raises `BackupInvalid` or `ObjectStoreFailed`."""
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
    """Returns those backups that have the same recovery key as the newest.

    Raises `BackupInvalid` if an older one has a later key.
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
    """Merges the members' backups into one, and returns it with the names of those used. Raises `BackupInvalid`.

    Backups from before a restore don't count, because the restore may have undone a deletion. A removed member's backup
    adds only keys, and only if the officer has named the members (`are_chosen`).
    """
    opened = {each.name: decrypt(each.file) for each in found}
    newest = opened[found[0].name]
    if len(opened) == 1:
        return newest, list(opened)
    members = (record for each in opened.values() for record in each.records if record.kind is FactKind.MEMBER)
    removed = {record.name for record in members if content_of(record, MemberFact).is_removed}
    current = {name: each for name, each in opened.items() if each.file.header.member.name not in removed}
    if found[0].name not in current or not all(_restores(each) <= _restores(newest) for each in current.values()):
        raise BackupInvalid(
            f"{found[0].name} is the newest, but its member was removed, or another copy of the cluster has written "
            f"here too; {CHOOSE}"
        )
    used = {name: each for name, each in current.items() if _restores(each) == _restores(newest)}
    merged = MemberRecords(record for each in used.values() for record in each.records)
    former = {
        name: each for name, each in opened.items() if name not in current and _restores(each) == _restores(newest)
    }
    if are_chosen:
        merge(merged.facts, _further_keys(former.values(), merged))
        used |= former
    else:
        _check_suspended(former.values(), merged)
    records = [record for record in merged.facts.values() if not is_deleted(record, merged.get)]
    masking_keys = max((each.masking_keys for each in used.values()), key=len)  # They are only ever added.
    return replace(newest, records=records, masking_keys=masking_keys), list(used)


def _further_keys(backups: Iterable[OpenBackup], known: MemberRecords) -> list[Fact]:
    """Returns the records of the undeleted keys that `known` lacks, and of any unknown members that signed them."""
    theirs = MemberRecords(record for each in backups for record in each.records)
    keys = new_keys(
        [each for each in theirs.facts.values() if known.lacks(each) and not is_deleted(each, theirs.get)], known.get
    )
    signers = {(FactKind.MEMBER, record.origin.encode()) for record in keys} - known.facts.keys()
    return [*keys, *(theirs.facts[name] for name in sorted(signers))]


def _check_suspended(of_removed: Iterable[OpenBackup], known: MemberRecords) -> None:
    """Raises `BackupInvalid` if a key is only in the backups of members that were removed while they were down."""
    # Rule H4: nobody has compared such a member with the others, so leaving its backup out may lose a key. But it may
    # also be compromised, so its keys don't spread unless the officer says so.
    suspended = {name for (kind, name), each in known.facts.items() if kind is FactKind.MEMBER and is_suspension(each)}
    backups = {each.file.header.member.name: each for each in of_removed if each.file.header.member.name in suspended}
    further = MemberRecords(_further_keys(backups.values(), known))
    if keys := [describe_key(record, further.get) for record in further.facts.values() if has_key(record)]:
        raise BackupInvalid(
            f"the suspended members {b', '.join(sorted(backups)).decode()} have backed up keys that the others lack "
            f"({len(keys):,}, such as {'; '.join(keys[:KEYS_NAMED_MAX])}). To restore those too, name every member "
            "with --member. To lose them, name only the others"
        )


def _restores(backup: OpenBackup) -> set[bytes]:
    return {
        each.name for each in backup.records if each.kind is FactKind.OBJECT and each.name.startswith(RESTORED_FROM)
    }
