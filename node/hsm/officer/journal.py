"""The tenant directory's journal of the officer's backups, revocations and deletions: one JSON object per line.

A restore would undo everything that followed the backup. From the journal it repeats the revocations, and reports the
deleted keys. An entry can only take access away, so the file needs no signature.
"""

from collections.abc import Sequence
from enum import StrEnum
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from keycluster.cluster.environment import Disk
from keycluster.cluster.wire.hsm import DeleteKey, HsmRequest
from keycluster.cluster.wire.hsm_applications import DeleteCryptoUser, DeleteObject, SetCryptoUser
from keycluster.cluster.wire.hsm_officer import DeleteUser, RevokeCertificate, SetPassword

JOURNAL_NAME: Final = "journal.jsonl"


class Event(StrEnum):
    BACKUP = "backup"
    USER_RESET = "user-reset"
    USER_DELETED = "user-deleted"
    CRYPTO_USER_RESET = "crypto-user-reset"
    CRYPTO_USER_DELETED = "crypto-user-deleted"
    CERTIFICATE_REVOKED = "certificate-revoked"
    KEY_DELETED = "key-deleted"
    OBJECT_DELETED = "object-deleted"


class JournalEntry(Struct, frozen=True):
    time: int
    """Seconds since 1970."""
    event: Event
    subject: str


def entry_for(request: HsmRequest, now_s: int) -> JournalEntry | None:
    """Returns the entry for a request that succeeded, or None if a restore may undo it."""
    match request:
        case SetPassword(user):
            event, subject = Event.USER_RESET, user
        case DeleteUser(user):
            event, subject = Event.USER_DELETED, user
        case SetCryptoUser(user):
            event, subject = Event.CRYPTO_USER_RESET, user
        case DeleteCryptoUser(user):
            event, subject = Event.CRYPTO_USER_DELETED, user
        case RevokeCertificate(serial):
            event, subject = Event.CERTIFICATE_REVOKED, serial
        case DeleteKey(key):
            event, subject = Event.KEY_DELETED, key.hex()
        case DeleteObject(name):
            event, subject = Event.OBJECT_DELETED, name.hex()
        case _:
            return None
    return JournalEntry(now_s, event, subject)


def append_entry(tenant: Path, entry: JournalEntry, *, disk: Disk) -> None:
    """Blocking. Raises `OSError`."""
    path = tenant / JOURNAL_NAME
    known = disk.read(path) or b""
    disk.replace(path, b"\n".join([*known.splitlines(), msgspec.json.encode(entry), b""]))


def read_journal(tenant: Path, *, disk: Disk) -> list[JournalEntry]:
    """Blocking. Raises `ValueError`, with a message for the officer, if a line is malformed."""
    path, entries = tenant / JOURNAL_NAME, []
    for number, line in enumerate((disk.read(path) or b"").splitlines(), start=1):
        try:
            entries += [msgspec.json.decode(line, type=JournalEntry)] if line.strip() else []
        except (msgspec.MsgspecError, UnicodeDecodeError):
            raise ValueError(f"line {number} of {path} is malformed: correct or delete it") from None
    return entries


def entries_after(entries: Sequence[JournalEntry], *, backup_id: bytes, created_s: int) -> list[JournalEntry]:
    """Returns the entries that followed a backup. Times are compared only if the backup itself has no entry."""
    for place, entry in enumerate(entries):
        if (entry.event, entry.subject) == (Event.BACKUP, backup_id.hex()):
            return list(entries[place + 1 :])
    return [entry for entry in entries if entry.time >= created_s]
