"""The officer's local journal of backups, revocations and deletions: one JSON object per line.

Restoring a backup would undo all later revocations and deletions. So the restore reads this journal, repeats the
revocations, and reports which deleted keys are back. The file needs no signature, because a forged entry could only
take access away, or choose among the keys in the tenant's own devices.

The table `EFFECTS` says which entry, if any, each of the officer's requests adds to the journal. It must list every
type of request, so that a new command can't be left out by mistake.
"""

from collections.abc import Callable, Sequence
from enum import StrEnum
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import Struct

from keycluster.cluster.crypto.recovery_key_id import recovery_key_id
from keycluster.cluster.environment import Disk
from keycluster.cluster.invariant import require
from keycluster.cluster.wire import hsm, hsm_applications, hsm_custody, hsm_officer, hsm_rotation
from keycluster.cluster.wire.approvals import Quorum
from keycluster.cluster.wire.hsm import HsmRequest, HsmRole
from keycluster.cluster.wire.hsm_device_keys import AdoptDeviceKey, DeviceKey, ReadDeviceKey
from keycluster.cluster.wire.hsm_facts import Fact
from keycluster.node.common.hsm_protocol.facts import content_of

JOURNAL_NAME: Final = "journal.jsonl"


class Event(StrEnum):
    BACKUP = "backup"
    PARTIAL_BACKUP = "partial-backup"
    """A backup at which a member didn't respond, or lacked a revocation. This backup or a later one may lack it too."""
    USER_RESET = "user-reset"
    USER_DELETED = "user-deleted"
    CRYPTO_USER_RESET = "crypto-user-reset"
    CRYPTO_USER_DELETED = "crypto-user-deleted"
    CERTIFICATE_REVOKED = "certificate-revoked"
    KEY_DELETED = "key-deleted"
    OBJECT_DELETED = "object-deleted"
    USER_OPTION_SET = "user-option-set"
    """A crypto user's option was changed. The entry's subject is `USER/OPTION on` or `USER/OPTION off`."""
    RECOVERY_KEY_SET = "recovery-key-set"
    ROTATED = "rotated"
    """The CA was rotated, which also replaces the recovery key. The entry's subject is the id of the new CA."""
    QUORUM_SET = "quorum-set"
    """The quorum of approving officers was changed. The entry's subject is the `Quorum` in JSON."""
    DEVICE_KEY_ADOPTED = "device-key-adopted"
    """The entry's subject is the `DeviceKey` in JSON."""


class JournalEntry(Struct, frozen=True, omit_defaults=True):
    time: int
    """The time of the event, in seconds since 1970."""
    event: Event
    subject: str
    concurrent: int = 0
    """The number of entries that were added while this entry's backup ran. The backup may lack those."""


Effect = tuple[Event, Callable[[Any], str]]
"""The journal event for a kind of request, and the function that gets the entry's subject from the request."""

_READS: Final = (
    hsm.ListKeys, hsm_applications.ListCryptoUsers, hsm_applications.ListObjects, hsm_custody.BeginBackup,
    hsm_custody.ReadBackup, hsm_custody.ReadCustody, hsm_custody.RequestChallenge, hsm_custody.SubmitApprovals,
    hsm_officer.DescribeKeys, hsm_officer.ReadAccessRecords, hsm_officer.ReadFacts, hsm_officer.ReadLog,
    hsm_officer.ReadStatus, hsm_rotation.ReadRotation, ReadDeviceKey,
)  # fmt: skip
_GRANTS: Final = (
    hsm_applications.EnableApplications,
    hsm_officer.RecordCertificate,
    hsm_officer.WrapMaskingKey,
    hsm_rotation.KeepSuspendedKeys,
)
"""The requests that grant access. They need no journal entry, because undoing them only takes access away."""
_KNOWN_OTHERWISE: Final = (
    hsm_custody.ConfirmBackup,
    hsm_custody.SetBackupStore,  # A restore turns automatic backups off.
    hsm_officer.ChangeMember,  # A restore removes every member.
    hsm_officer.RelayAccessRecords,  # The command that caused the records has its own entry.
    hsm_rotation.BeginRotation,  # It gets its entry only once a member has accepted it.
    hsm_rotation.ContinueRotation,
    hsm_rotation.SettleSetAsideKeys,  # No backup has keys that are set aside.
)

EFFECTS: Final[dict[type[HsmRequest], Effect | None]] = {
    **dict.fromkeys((*_READS, *_GRANTS, *_KNOWN_OTHERWISE)),
    hsm.DeleteKey: (Event.KEY_DELETED, lambda request: request.key.hex()),
    hsm_applications.DeleteCryptoUser: (Event.CRYPTO_USER_DELETED, lambda request: request.user),
    hsm_applications.DeleteObject: (Event.OBJECT_DELETED, lambda request: request.name.hex()),
    hsm_applications.SetCryptoUser: (Event.CRYPTO_USER_RESET, lambda request: request.user),
    hsm_applications.SetUserOption: (
        Event.USER_OPTION_SET,
        lambda request: f"{request.user}/{request.option} {'on' if request.is_allowed else 'off'}",
    ),
    hsm_custody.SetQuorum: (Event.QUORUM_SET, lambda request: msgspec.json.encode(request.quorum).decode()),
    hsm_custody.SetRecoveryKey: (Event.RECOVERY_KEY_SET, lambda request: _key_id(request.fact)),
    AdoptDeviceKey: (Event.DEVICE_KEY_ADOPTED, lambda request: msgspec.json.encode(request.key).decode()),
    hsm_officer.DeleteUser: (Event.USER_DELETED, lambda request: request.user),
    hsm_officer.RevokeCertificate: (Event.CERTIFICATE_REVOKED, lambda request: request.serial),
    hsm_officer.SetPassword: (Event.USER_RESET, lambda request: request.user),
}
require(
    EFFECTS.keys() == {kind for kind in hsm_officer.ALL_ANSWERS if HsmRole.OFFICER in kind.roles},
    "the journal knows every request of the officer",
)


def entry_for(request: HsmRequest, now_s: int) -> JournalEntry | None:
    """Returns the journal entry for an officer's request, or None if the request is irrelevant to restores.

    A restore uses the journal to repeat revocations that followed the backup. So call this for every request that may
    have taken effect, even if no response arrived.
    """
    if isinstance(request, hsm_applications.SetCryptoUser) and request.is_new:  # It revokes no password.
        return None
    effect = EFFECTS.get(type(request))
    return None if effect is None else JournalEntry(now_s, effect[0], effect[1](request))


def _key_id(record: Fact) -> str:
    return recovery_key_id(content_of(record, hsm_custody.RecoveryKeyFact).file_public_key)


def quorums_in(entries: Sequence[JournalEntry]) -> list[Quorum]:
    subjects = (entry.subject for entry in entries if entry.event is Event.QUORUM_SET)
    return [msgspec.json.decode(subject, type=Quorum) for subject in subjects]


def device_keys_in(entries: Sequence[JournalEntry]) -> list[DeviceKey]:
    subjects = (entry.subject for entry in entries if entry.event is Event.DEVICE_KEY_ADOPTED)
    return [msgspec.json.decode(subject, type=DeviceKey) for subject in subjects]


def append_entry(tenant: Path, entry: JournalEntry, *, disk: Disk) -> None:
    """Appends an entry to the officer's journal of backups, revocations and deletions.

    The caller must lock `tenant`, the directory that holds the journal. Blocking. Raises `OSError`.
    """
    path = tenant / JOURNAL_NAME
    known = disk.read(path) or b""
    disk.replace(path, b"\n".join([*known.splitlines(), msgspec.json.encode(entry), b""]))


def copy_journal(source: Path, target: Path, *, disk: Disk) -> None:
    """Copies the officer's journal of backups, revocations and deletions to another directory.

    Blocking. Raises `OSError`.
    """
    disk.replace(target / JOURNAL_NAME, disk.read(source / JOURNAL_NAME) or b"")


def read_journal(tenant: Path, *, disk: Disk) -> list[JournalEntry]:
    """Reads the officer's journal of backups, revocations and deletions.

    `tenant` is the directory that holds the journal. Blocking. Raises `ValueError`, with a message for the officer, if
    a line is malformed.
    """
    path, entries = tenant / JOURNAL_NAME, []
    for number, line in enumerate((disk.read(path) or b"").splitlines(), start=1):
        try:
            entries += [msgspec.json.decode(line, type=JournalEntry)] if line.strip() else []
            quorums_in(entries[-1:])
            device_keys_in(entries[-1:])
        except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
            raise ValueError(f"line {number} of {path} is malformed: correct or delete it") from None
    return entries


def entries_after(entries: Sequence[JournalEntry], *, backup_id: bytes, created_s: int) -> list[JournalEntry]:
    """Returns the entries of the officer's command journal whose effects may be missing from a backup.

    Normally these are the entries written during or after the backup.

    If an HSM node was unreachable or out of sync during the backup, earlier commands may be missing too. The result
    then goes back to the last backup without that problem, or else to the start of the journal. So a restore can
    needlessly lock a user whose password reset is already in the backup.

    If the journal doesn't list `backup_id`, the result has the entries dated `created_s` or later.
    """
    for place, entry in enumerate(entries):
        if entry.event in (Event.BACKUP, Event.PARTIAL_BACKUP) and entry.subject == backup_id.hex():
            if entry.event is Event.PARTIAL_BACKUP:
                earlier = range(place - entry.concurrent)
                if (full := max((each for each in earlier if entries[each].event is Event.BACKUP), default=-1)) < 0:
                    return list(entries)
            else:
                full = place
            concurrent = entries[full].concurrent
            return list(entries[max(full - concurrent, 0) if concurrent else full + 1 :])
    return [entry for entry in entries if entry.time >= created_s]
