"""What the state says about the rotation of the region's own keys: domain key generations and authorities."""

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
"""The region's version that brings rotation."""
GENERATIONS_MAX: Final = 4
"""In use at a time. All of them have to fit into the answer to a joining node."""
FORMER_AUTHORITIES_MAX: Final = 8
"""A node or client that has missed more replacements than this trusts no node any more."""
WRAPPED_BYTES: Final = 1_168
"""A domain key by HPKE with MLKEM768-X25519: the encapsulated key 1,120 ‖ ciphertext 32 ‖ tag 16."""

Place = tuple[int, bytes]
"""Behind the row with this table and key."""


class Renewal(IntEnum):
    """What is to become of both authorities. Each includes the ones before."""

    NONE = 0
    EXTEND = 1  # New certificates for the same keys.
    REPLACE = 2  # New keys.


class RotationRecord(Record, frozen=True):
    """The work that is left. The leader takes it from here, so any leader can go on with it."""

    generation_due: bool = False
    renewal_due: Renewal = Renewal.NONE
    resealed: Place | None = None  # Secrets up to here are under the active generation. None: all are.
    erased_at: LogIndex = LogIndex(0)  # The newest entry that destroyed a key. Nodes purge their disks up to it.


def load_rotation(state: StateReader) -> RotationRecord:
    return load(state, Table.ROTATION, ONLY_ROW, RotationRecord) or RotationRecord()


def change_rotation(state: StateWriter, **fields: Any) -> None:
    """Does nothing in a region whose version has no rotation."""
    if region_version(state) >= SINCE:
        store(state, Table.ROTATION, ONLY_ROW, replace(load_rotation(state), **fields))


def load_generations(state: StateReader) -> list[GenerationRecord]:
    """Those in use, ascending. The last is the active one."""
    return [decode_record(row, GenerationRecord) for _, row in state.scan(Table.GENERATIONS, limit=SCAN_ROWS)]


def recipients(state: StateReader) -> list[MemberRecord]:
    """The members that a new generation is wrapped to. Removed ones have no key for that."""
    return [member for member in load_members(state) if member.hybrid_key]


def voters_without_key(state: StateReader) -> list[NodeId]:
    """A new generation waits for these: it must outlive every loss that the log outlives."""
    return [one.node for one in load_members(state) if one.role is MemberRole.VOTER and not one.hybrid_key]
