"""Finds, in the audit trail, the key material that was created after a backup and is lost by restoring that backup.

Audit records contain no key material, so replaying them can't bring it back.
"""

from collections.abc import Sequence
from datetime import datetime
from typing import Final

from keycluster.trail.replay.plan import Write
from keycluster.trail.replay.recreated_keys import RECREATION

_OPERATIONS: Final = ("CreateKey", "ImportKeyMaterial", "RotateKey", "RotateKeyOnDemand", "RotateExposedKey")


def find_lost_material(writes: Sequence[Write], *, restore_time: datetime) -> dict[str, list[Write]]:
    """Returns the audited key creations, imports and rotations that the restore has lost, grouped by key id."""
    found: dict[str, list[Write]] = {}
    for write in writes:
        event = write.record.event
        is_lost = not (write.is_in_backup or write.is_ignored or write.first.is_from(restore_time))
        if is_lost and event.operation in _OPERATIONS and write.rule is not RECREATION:
            key = str(event.key or write.record.parameters.get("keyId") or "unknown")
            found.setdefault(key.rpartition("/")[2], []).append(write)
    return found
