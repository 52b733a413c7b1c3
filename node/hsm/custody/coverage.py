"""Tracks which of a member's keys are in a backup.

A key counts as backed up in two cases. Either the key is in this HSM node's automatic backup, and that backup is still
in the backup store. Or the key is in a manual backup, and the officer has confirmed saving the file.

In both cases the keys are listed by name, so no timestamps are compared. A backup counts only if it is encrypted to the
cluster's current recovery key.
"""

import hashlib
from collections.abc import Iterator
from itertools import count
from typing import Final

import msgspec
from msgspec import Struct

from keycluster.cluster.wire.hsm import KEY_NAME_BYTES
from keycluster.cluster.wire.hsm_attributes import read_extra
from keycluster.cluster.wire.hsm_facts import Fact, FactKind
from keycluster.node.common.hsm_protocol.facts import (
    KMIP_KEY,
    RecordId,
    content_of,
    has_key,
    is_destroyed_kmip_object,
    is_session_tombstone,
)
from keycluster.node.hsm.custody.recovery_key import BACKUP_RECORDS, stored_recovery_key_id
from keycluster.node.hsm.state.replicated_state import ReplicatedState

RECEIPT: Final = BACKUP_RECORDS + b"receipt-%d"
DIGEST_BYTES: Final = 12
RECEIPT_KEYS_MAX: Final = 4_096
"""The maximum number of keys in one of the records that list a backup file's keys.

Each record is true by itself, so those of different backups may mix.
"""


class BackupContents(Struct, frozen=True):
    recovery_key: str = ""
    keys: frozenset[RecordId] = frozenset()


class _Receipt(Struct, frozen=True, array_like=True):
    recovery_key: str
    digests: list[bytes]


class BackupCoverage:
    """Finds the keys that aren't known to be in any backup.

    The result is cached, because KMS regions may request it arbitrarily often.
    """

    def __init__(self, state: ReplicatedState) -> None:
        self._state = state
        self.stored = BackupContents()
        """The contents of this member's newest automatic backup, if its last check has passed."""
        self._cached_for = -1, self.stored
        self._uncovered: set[RecordId] = set()

    def contents(self) -> BackupContents:
        """Returns the names of the keys that a new backup would contain, and the id of the current recovery key.

        The recovery key is the key to which backups are encrypted.
        """
        kinds = (FactKind.KEY, FactKind.APPLICATION_OBJECT, FactKind.OBJECT)
        keys = ((kind, each.name) for kind in kinds for each in self._state.store.of(kind) if self._is_key(each))
        return BackupContents(stored_recovery_key_id(self._state.store.get), frozenset(keys))

    def uncovered(self) -> set[RecordId]:
        if self._cached_for != (version := (self._state.store.last_place, self.stored)):
            current = self.contents()
            left = current.keys - self.stored.keys if self.stored.recovery_key == current.recovery_key else current.keys
            listed = set(self._receipted(current.recovery_key))
            self._uncovered = {key for key in left if not listed or _digest(key) not in listed}
            self._cached_for = version
        return self._uncovered

    def keys_without_backup(self) -> int:
        """Counts the keys that aren't known to be in any backup. A key with several material versions counts once."""
        return len({(kind, name[:KEY_NAME_BYTES] if kind is FactKind.KEY else name) for kind, name in self.uncovered()})

    def needs_backup(self, record: Fact) -> bool:
        """Whether storing this record should trigger an automatic backup.

        The result is false for session keys, for objects that are still being created, and for the backups' own
        bookkeeping records.
        """
        if record.kind in (FactKind.APPLICATION_OBJECT, FactKind.OBJECT_ATTRIBUTES):
            stored = self._state.objects.by_name.get(record.name)
            return bool(stored and stored.attributes and not read_extra(stored.attributes).is_session_key)
        if record.kind is FactKind.OBJECT:
            return not record.name.startswith(BACKUP_RECORDS) and not self._state.store.is_withheld(record)
        return not is_session_tombstone(record)

    async def write_receipt(self, contents: BackupContents) -> list[Fact]:
        """Marks the keys in a manual backup as backed up, once the officer has saved the file.

        Returns the signed records that list those keys, for the caller to replicate. Raises `HsmRefusal`.
        """
        digests, records = sorted(map(_digest, contents.keys)), []
        for number, start in enumerate(range(0, len(digests), RECEIPT_KEYS_MAX)):
            receipt = _Receipt(contents.recovery_key, digests[start : start + RECEIPT_KEYS_MAX])
            records.append(await self._state.say(FactKind.OBJECT, RECEIPT % number, msgspec.msgpack.encode(receipt)))
        return records

    def _receipted(self, recovery_key: str) -> Iterator[bytes]:
        for number in count():
            if (record := self._state.store.get(FactKind.OBJECT, RECEIPT % number)) is None:
                return
            if (receipt := content_of(record, _Receipt)).recovery_key == recovery_key:
                yield from receipt.digests

    def _is_key(self, record: Fact) -> bool:
        if not has_key(record) or is_destroyed_kmip_object(record):
            return False
        # A backup that has a KMIP object also has the key that encrypts it.
        return (record.kind, record.name[:KEY_NAME_BYTES]) != (FactKind.KEY, KMIP_KEY) and self.needs_backup(record)


def _digest(key: RecordId) -> bytes:
    return hashlib.sha256(bytes([key[0]]) + key[1]).digest()[:DIGEST_BYTES]
