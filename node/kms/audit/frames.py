"""The spool's file format: segment names, and the frames in a segment.

    <incarnation>-00000001.spool = frames, optionally followed by preallocated zeros
    frame = `KCS1` ‖ length u32 ‖ CRC-32 u32 ‖ msgpack array of records             (big-endian)

This is a separate module so that readers needn't import the rest of the node.
"""

import struct
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec
from msgspec.structs import asdict

from keycluster.node.kms.audit.record import VERSION, AuditRecord, RequestOrigin

MAGIC: Final = b"KCS1"
_HEAD: Final = struct.Struct(">4sII")
_ARRAY: Final = struct.Struct(">BI")
_ARRAY_32: Final = 0xDD
"""msgpack's type byte for an array with a 32-bit length."""
FRAME_BYTES_MAX: Final = 64 << 20
SUFFIX: Final = ".spool"

_DECODER: Final = msgspec.msgpack.Decoder(list[AuditRecord])
_UNREADABLE: Final = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)


class _RecordStart(msgspec.Struct, frozen=True, array_like=True):
    """The fields of `AuditRecord` that don't depend on the operation's types."""

    account: str
    number: int
    time: int
    operation: str
    request_id: str
    access_key_id: str
    origin: RequestOrigin


def segment_name(incarnation: str, number: int) -> str:
    return f"{incarnation}-{number:08}{SUFFIX}"


def parse_segment_name(name: str) -> tuple[str, int] | None:
    """Returns a segment's incarnation and number, or None if the name isn't a segment's."""
    incarnation, dash, number = name.removesuffix(SUFFIX).rpartition("-")
    return (incarnation, int(number)) if dash and name.endswith(SUFFIX) and number.isdigit() else None


def encode_frame(records: Sequence[bytes]) -> bytes:
    """Builds a frame from records that are already encoded individually."""
    body = _ARRAY.pack(_ARRAY_32, len(records)) + b"".join(records)
    return _HEAD.pack(MAGIC, len(body), zlib.crc32(body)) + body


@dataclass(frozen=True, slots=True)
class Damage:
    """A corrupt byte range that valid frames follow. Gaps in the record numbers show which records were lost."""

    begin: int
    end: int


def read_segment(content: bytes) -> Iterator[list[AuditRecord] | Damage]:
    """Yields the records of each write, in order. Ignores a torn tail, for which no response was sent."""
    position = 0
    while position < len(content):
        records, end = _frame_at(content, position)
        if records is not None:
            yield records
            position = end
            continue
        begin = position
        position = content.find(MAGIC, begin + 1)
        while position >= 0 and _frame_at(content, position)[0] is None:
            position = content.find(MAGIC, position + 1)
        if position < 0:
            return
        yield Damage(begin, position)


def records_in(content: bytes) -> int:
    """Counts a segment's records from its frame headers, without verifying or decoding them."""
    count, position = 0, content.find(MAGIC)
    while 0 <= position <= len(content) - _HEAD.size - _ARRAY.size:
        count += _ARRAY.unpack_from(content, position + _HEAD.size)[1]
        position = content.find(MAGIC, position + _HEAD.size + _HEAD.unpack_from(content, position)[1])
    return count


def _frame_at(content: bytes, position: int) -> tuple[list[AuditRecord] | None, int]:
    if position + _HEAD.size > len(content):
        return None, position
    magic, length, check = _HEAD.unpack_from(content, position)
    end = position + _HEAD.size + length
    if magic != MAGIC or length > FRAME_BYTES_MAX or end > len(content):
        return None, position
    body = content[position + _HEAD.size : end]
    if zlib.crc32(body) != check:
        return None, position
    try:
        return _DECODER.decode(body), end
    except _UNREADABLE:
        return _salvage(body), end


def _salvage(body: bytes) -> list[AuditRecord] | None:
    """Decodes records individually, keeping only the first fields of those that fail. None if even that fails."""
    try:
        return [_salvage_one(encoded) for encoded in msgspec.msgpack.decode(body, type=list[msgspec.Raw])]
    except _UNREADABLE:
        return None


def _salvage_one(encoded: msgspec.Raw) -> AuditRecord:
    try:
        return msgspec.msgpack.decode(encoded, type=AuditRecord)
    except _UNREADABLE:
        start = msgspec.msgpack.decode(encoded, type=_RecordStart)
        return AuditRecord(**asdict(start), version=VERSION, is_minimal=True)
