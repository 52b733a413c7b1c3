"""The stored rotation state of the region's own keys: domain key generations and CAs."""

from enum import IntEnum
from typing import Any, Final

from msgspec.structs import replace

from keycluster.cluster.schema.records import (
    ONLY_ROW,
    SCAN_ROWS,
    GenerationRecord,
    MemberRecord,
    MemberRole,
    Record,
    StateReader,
    StateWriter,
    Table,
    decode_record,
    load,
    load_members,
    region_version,
    store,
)
from keycluster.cluster.types import LogIndex, NodeId

SINCE: Final = 2
"""The region version that introduces rotation."""
GENERATIONS_MAX: Final = 4
"""The most generations in use at one time. All of them must fit into the response to a joining node."""
FORMER_AUTHORITIES_MAX: Final = 8
"""The number of replaced CAs that are kept. A node or client that has missed more replacements trusts no node."""
WRAPPED_BYTES: Final = 1_168
"""The size of a domain key wrapped by HPKE with MLKEM768-X25519: encapsulated key 1,120 ‖ ciphertext 32 ‖ tag 16."""

Place = tuple[int, bytes]
"""A position in a scan of the state: just after the row with this table and key."""


class Renewal(IntEnum):
    """The kind of renewal that is due for both CAs. Each value includes the lower ones."""

    NONE = 0
    EXTEND = 1  # New certificates for the same keys.
    REPLACE = 2  # New keys.


class RotationRecord(Record, frozen=True):
    """The pending rotation work. It is replicated, so that any leader can continue it."""

    generation_due: bool = False
    renewal_due: Renewal = Renewal.NONE
    resealed: Place | None = None  # Secrets up to here are under the active generation. None: all are.
    erased_at: LogIndex = LogIndex(0)  # The newest entry that destroyed a key. Nodes purge their disks up to it.


def load_rotation(state: StateReader) -> RotationRecord:
    return load(state, Table.ROTATION, ONLY_ROW, RotationRecord) or RotationRecord()


def change_rotation(state: StateWriter, **fields: Any) -> None:
    """Updates fields of the rotation record. Does nothing if the region's version predates rotation."""
    if region_version(state) >= SINCE:
        store(state, Table.ROTATION, ONLY_ROW, replace(load_rotation(state), **fields))


def load_generations(state: StateReader) -> list[GenerationRecord]:
    """Returns the generations in use, oldest first. The last is the active one."""
    return [decode_record(row, GenerationRecord) for _, row in state.scan(Table.GENERATIONS, limit=SCAN_ROWS)]


def recipients(state: StateReader) -> list[MemberRecord]:
    """Returns the members that a new generation is wrapped to: those with a hybrid key, which removed ones lack."""
    return [member for member in load_members(state) if member.hybrid_key]


def voters_without_key(state: StateReader) -> list[NodeId]:
    """Returns the voters without a hybrid key. Rotation waits for them: the new key must be as durable as the log."""
    return [one.node for one in load_members(state) if one.role is MemberRole.VOTER and not one.hybrid_key]
