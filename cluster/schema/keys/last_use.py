"""The rows, command and operation for the last use of a key, and of each of its materials."""

from typing import ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import read, size_only, unaudited_internal
from keycluster.cluster.schema.keys.records import KeyRecord, key_row
from keycluster.cluster.schema.operation import KeyStates, kms_operation
from keycluster.cluster.schema.records import Record, StateReader, Table, decode_record, load
from keycluster.cluster.schema.region.clock import applied_time
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.types import ClusterTime, KeyId
from keycluster.cluster.wire.errors import DependencyTimeoutException

MATERIAL_MARK: Final = "#"
"""Separates a key's id or ARN from a `KeyMaterialId`, in the name under which that material's uses are reported."""


class KeyUseRecord(Record, frozen=True):
    """The last successful cryptographic operation with a key that any node has reported. Deleted with the key."""

    time: ClusterTime
    operation: str
    event: bytes  # 16 bytes: the id of its audit record.
    request: bytes = b""  # 16 bytes: the request id that the caller received. Empty if there was none.


def load_key_use(state: StateReader, key_id: KeyId) -> KeyUseRecord | None:
    return load(state, Table.KEY_USES, key_row(key_id), KeyUseRecord)


def material_use_row(key_id: KeyId, material_id: bytes = b"") -> bytes:
    """Without a material id, this is the prefix of the key's rows, and the row that dates its take-back."""
    return f"{key_id}{MATERIAL_MARK}{material_id.hex()}".encode()


def load_material_use(state: StateReader, key_id: KeyId, material_id: bytes) -> KeyUseRecord | None:
    return load(state, Table.KEY_USES, material_use_row(key_id, material_id), KeyUseRecord)


def load_material_uses(state: StateReader, key_id: KeyId, *, limit: int) -> dict[bytes, KeyUseRecord]:
    """Returns the reported last uses of the key's materials, by material id."""
    prefix = material_use_row(key_id)
    rows = state.scan(Table.KEY_USES, prefix=prefix, after=prefix, limit=limit)
    return {bytes.fromhex(row[len(prefix) :].decode()): decode_record(use, KeyUseRecord) for row, use in rows}


def untracked_until(state: StateReader, region: RegionRecord, key: KeyRecord) -> ClusterTime:
    """Returns the time before which uses of the key's materials may be missing, or 0 if none is."""
    if region.version < features.DISABLED_MATERIAL.since:
        return applied_time(state)
    taken_back = load_material_use(state, key.key_id, b"")
    since = max(region.material_uses_since, ClusterTime(0) if taken_back is None else taken_back.time)
    return since if since > key.created else ClusterTime(0)


class NoteKeyUses(Body, frozen=True, tag=84):
    """Internal: reports when a node last used these keys."""

    since: ClassVar[int] = features.KEY_LAST_USE.since
    is_deferrable: ClassVar[bool] = True

    uses: tuple[tuple[KeyId, KeyUseRecord], ...]


DECLARATIONS: Final = (
    read(
        kms_operation(
            "GetKeyLastUsage",
            "Returns the time, operation and event id of a key's last use. It can be about an hour behind.",
            KeyStates.ANY,
            DependencyTimeoutException,
            notes="""
            The node that you ask knows of its own calls immediately. It learns of a call at another node within a
            minute if the key had been unused for an hour, and otherwise within about an hour (`audit.digest_seconds`).
            In `keycluster dev` these delays are a second and a minute. A killed node's unreported uses appear only in
            the audit trail. `TrackingStartDate` is the key's creation time.

            GetAccessKeyLastUsed and GetRole's `RoleLastUsed` have the same delays. They count every authenticated
            request with the access key or the role's sessions, allowed or not. Assuming a role doesn't count as its
            use.
            """,
        ),
        recorded=("key_id",),
        resources=("key_id",),
    ),
    unaudited_internal(NoteKeyUses, grows=True, cost=size_only),
)
