"""Operators' requests and responses for backups, the archive and the recovery key."""

from typing import Annotated

from keycluster.cluster.wire.constraints import Length, Pattern, Range
from keycluster.cluster.wire.shape import Shape


class CreateBackupRequest(Shape, frozen=True, kw_only=True):
    """Requests a copy of the whole current state. The node erases the copy a minute after it was last read."""

    with_region_id: bool | None = None
    """Whether the backup's header should include the region's id."""
    with_era: bool | None = None
    """Whether the header should include the era, which RecordBackup needs."""


class CreateBackupResponse(Shape, frozen=True, kw_only=True):
    backup_id: str
    node_id: str
    """The node that has the copy."""
    head: bytes
    """The header of the backup file. The parts follow it."""
    parts: int


class ReadBackupRequest(Shape, frozen=True, kw_only=True):
    backup_id: Annotated[str, Pattern(r"^[0-9a-f]{32}$")]
    number: Annotated[int, Range(0, 2**32 - 1)]
    """The part's number, starting at 0."""


class ReadBackupResponse(Shape, frozen=True, kw_only=True):
    part: bytes


class RecordBackupRequest(Shape, frozen=True, kw_only=True):
    """Records a verified backup, so that NodeStatus can report it. The fields come from the backup's header."""

    taken: Annotated[int, Range(0, 2**62)]
    """The backup's time, in nanoseconds since the Unix epoch."""
    recovery_key: Annotated[str, Pattern(r"^[0-9a-f]{16}$")]
    index: Annotated[int, Range(0, 2**62)] | None = None
    """The backup's log index. It needs region version 4. Without it, the time decides which keys the backup has."""
    era: Annotated[int, Range(0, 2**62)] | None = None
    """The backup's era. Give it with `index`, which has a meaning only in that era."""


class RecordBackupResponse(Shape, frozen=True, kw_only=True):
    """The backup is recorded. NodeStatus shows it, unless a newer one was recorded."""


class ReleaseKeyMaterialRequest(Shape, frozen=True, kw_only=True):
    """Releases the key material that exists now. Later material waits for the archive again."""


class ReleaseKeyMaterialResponse(Shape, frozen=True, kw_only=True):
    """New keys can be used immediately, and rotations finish within seconds."""


class AcknowledgeForkRequest(Shape, frozen=True, kw_only=True):
    """Says that the operator has dealt with the writes in the archive that the region lacks."""


class AcknowledgeForkResponse(Shape, frozen=True, kw_only=True):
    """The warning has ended."""


class StopArchiveRequest(Shape, frozen=True, kw_only=True):
    """Ends the archive. A node that still has the `[archive]` setting starts it again."""


class StopArchiveResponse(Shape, frozen=True, kw_only=True):
    """The region has no archive any more. The archived objects stay."""


class SetRecoveryKeyRequest(Shape, frozen=True, kw_only=True):
    public_key: Annotated[bytes, Length(1216, 1216)]
    authentication_key: Annotated[bytes, Length(32, 32)]
    """The key with which the holders of the shares verify that a backup is the region's own."""
    replace: bool | None = None
    """Whether to replace an existing recovery key. Its shares can still open the backups created until now."""


class SetRecoveryKeyResponse(Shape, frozen=True, kw_only=True):
    """The recovery key is set. Future backups are encrypted to it."""
