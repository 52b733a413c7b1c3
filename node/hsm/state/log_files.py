"""The file format of an HSM node's log, and its verification (docs/internals/formats.md, "Log of an HSM node").

    00000001.log = frames, one for each write
    frame        = `KCH1` ‖ length u32 ‖ previous hash 32 ‖ sequence u64 ‖ msgpack array of entries ‖ hash 32
    hash         = SHA-256 of all the frame's preceding bytes                                       (big-endian)

`length` counts the bytes between itself and the hash. `sequence` is the number of the first entry. Each frame includes
the hash of the previous one, across files and restarts, so changing, adding or removing an entry changes all later
hashes. Truncation can be detected only by comparison with a hash that is kept elsewhere.
"""

import hashlib
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

import msgspec
from msgspec import Struct

MAGIC: Final = b"KCH1"
HASH_BYTES: Final = 32
BEGINNING: Final = bytes(HASH_BYTES)
"""The previous hash of the very first frame."""
FRAME_BYTES_MAX: Final = 64 << 20
SUFFIX: Final = ".log"
_HEAD: Final = struct.Struct(f">4sI{HASH_BYTES}sQ")
_COUNTED: Final = HASH_BYTES + 8
"""The header bytes that `length` includes."""


class LogEntry(Struct, frozen=True, array_like=True, gc=False):
    """A request and its outcome, in an HSM node's audit log. Never contains payloads, passwords or keys."""

    at: int
    """Nanoseconds since the epoch, by the node's clock."""
    client: str
    """The name in the client's certificate."""
    address: str
    user: str
    operation: str
    subject: str
    """A key name in hex, a user or a member. Empty if the operation has no subject."""
    request_id: str
    """Id of the KMS request that caused this one, as in the region's audit trail. Empty if there was none."""
    outcome: str
    """The error code, or empty on success."""


_DECODER: Final = msgspec.msgpack.Decoder(list[LogEntry])


@dataclass(frozen=True, slots=True)
class LogFrame:
    previous: bytes
    hash: bytes
    sequence: int
    entries: list[LogEntry]


class LogDamaged(Exception):
    """The log was modified or truncated. The message says where."""


def file_name(number: int) -> str:
    return f"{number:08}{SUFFIX}"


def parse_file_name(name: str) -> int | None:
    """Returns a log file's number, or None if the name isn't a log file's."""
    number = name.removesuffix(SUFFIX)
    return int(number) if name.endswith(SUFFIX) and number.isdecimal() and name == file_name(int(number)) else None


def encode_frame(entries: list[LogEntry], *, previous: bytes, sequence: int) -> bytes:
    body = msgspec.msgpack.encode(entries)
    frame = _HEAD.pack(MAGIC, _COUNTED + len(body), previous, sequence) + body
    return frame + hashlib.sha256(frame).digest()


def read_frames(content: bytes) -> Iterator[LogFrame]:
    """Yields a file's frames, and stops at the first incomplete or invalid one."""
    position = 0
    while (found := _frame_at(content, position)) is not None:
        frame, position = found
        yield frame


def _frame_at(content: bytes, position: int) -> tuple[LogFrame, int] | None:
    if position + _HEAD.size > len(content):
        return None
    magic, length, previous, sequence = _HEAD.unpack_from(content, position)
    body_end = position + _HEAD.size - _COUNTED + length
    end = body_end + HASH_BYTES
    if magic != MAGIC or not _COUNTED <= length <= FRAME_BYTES_MAX or end > len(content):
        return None
    if hashlib.sha256(content[position:body_end]).digest() != content[body_end:end]:
        return None
    try:
        entries = _DECODER.decode(content[position + _HEAD.size : body_end])
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return None
    return LogFrame(previous, content[body_end:end], sequence, entries), end


class LogChecker:
    """Verifies the hash chain across the log's files, which must be passed in order.

    A file may end with a partial frame: a crash interrupted the write, and no response was sent for its entries.
    """

    def __init__(self, *, known: tuple[int, bytes] | None = None) -> None:
        """Starts a verification.

        `known` is a checkpoint from an earlier check: the number of entries, and the chain's hash at that point.
        """
        self._known = known
        self.head: bytes | None = None
        """The hash of the last verified frame."""
        self.entries = 0
        """The number of the next entry."""
        self.first: int | None = None
        """Number of the oldest remaining entry. If it isn't 0, retention has deleted older entries."""

    def take(self, name: str, content: bytes) -> Iterator[LogEntry]:
        """Verifies the log's next file and yields its entries. Raises `LogDamaged`."""
        for frame in read_frames(content):
            if frame.hash == self.head:  # A duplicate, written because the first write reported an error.
                continue
            if self.first is None:
                self.first = self.entries = frame.sequence
            elif frame.previous != self.head or frame.sequence != self.entries:
                raise LogDamaged(f"{name}: an entry was changed, added or removed before number {frame.sequence}")
            self.head = frame.hash
            self.entries += len(frame.entries)
            if self._known is not None and self._known[0] == self.entries and self._known[1] != self.head:
                raise LogDamaged(f"{name}: entry {self.entries - 1} or an earlier one has changed since the last check")
            yield from frame.entries

    def finish(self) -> None:
        """Checks, after the last file, that the audit log hasn't been truncated.

        Raises `LogDamaged` if the log has fewer entries than an earlier verification saw (the constructor's `known`).
        """
        if self._known is not None and self.entries < self._known[0]:
            raise LogDamaged(
                f"the log ends at entry {self.entries}, and had {self._known[0]} before: its end is missing"
            )
