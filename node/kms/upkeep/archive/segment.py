"""The file format of a segment: consecutive Raft log entries in the archive.

Like a backup (`backup/format.py`), a segment is encrypted to a public key, the recovery key. Sizes are in bytes:

    segment = magic 8 ‖ length u32 ‖ head ‖ content, as one encrypted part ‖ SHA-256 of all before it 32

The header (head) contains a random 32-byte secret, encrypted to the recovery key. The content's encryption key is
derived from that secret, the whole header, and the region's secret authentication key. The authentication key keeps
outsiders from forging a segment. The header names the segment's log position and timeline, so a segment can't be moved.
The derivation uses the label `keycluster/archive/1` instead of the label for backups.

Nodes lack the private recovery key, so they can't verify a segment by decrypting it. The header therefore ends with
a MAC, by which a node recognises its own region's segments. Segments from before version 5 lack it.

    mac = HMAC-SHA-256(authentication key, b"keycluster/archive-head/1" ‖ the head without it)
"""

import hmac
from collections.abc import Sequence
from hashlib import sha256
from typing import Annotated, Final, override

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from keycluster.cluster.crypto.recovery_key_id import recovery_key_id
from keycluster.cluster.environment import Entropy, WrapError
from keycluster.cluster.raft.messages import Entry, EntryKind
from keycluster.cluster.schema.commands import time_of
from keycluster.cluster.schema.region.archive import ArchivedSegment, ArchivedSnapshot
from keycluster.cluster.types import LogIndex
from keycluster.cluster.versions import KNOWN, Since, encode
from keycluster.node.common.identity.recovery_key import OpenRecoveryKey, RecoveryKey
from keycluster.node.kms.upkeep.backup.format import HASH_BYTES, PREFIX_BYTES, SECRET_BYTES, BackupRefused, part_cipher

MAGIC: Final = b"KCARCH\x00\x01"
LABEL: Final = b"keycluster/archive/1"
MAC_LABEL: Final = b"keycluster/archive-head/1"
ENTRIES_MAX: Final = 4_096
ENTRIES_BYTES_MAX: Final = 2 << 20
SEGMENT_BYTES_MAX: Final = 2 * ENTRIES_BYTES_MAX
_DECODING_ERRORS: Final = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)


class SegmentOrigin(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Identifies the region that wrote an archived log segment, and the segment's timeline."""

    region: str
    region_id: str
    timeline: str

    @override
    def __str__(self) -> str:
        return f"timeline {self.timeline} of region {self.region} with id {self.region_id}"


class SegmentHead(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The header of an archived segment of the Raft log. The header is readable without a decryption key."""

    origin: SegmentOrigin
    position: ArchivedSegment
    snapshot: ArchivedSnapshot  # The newest one that the region had recorded.
    version: int  # The region's version. Only a release that supports it can apply the entries.
    time: int  # `newest_stamp` of its entries.
    recovery_key: str  # The recovery key's id.
    wrapped: bytes
    mac: Annotated[bytes, Since(5)] = b""


class SegmentContent(Struct, frozen=True, array_like=True):
    entries: tuple[Entry, ...]
    voids: tuple[LogIndex, ...]  # The void commands among the entries. Their decisions may be in a later segment.
    digest: bytes  # The state's digest after the last entry, or empty if the writer no longer knew it.


_heads: Final = msgspec.msgpack.Decoder(SegmentHead)
_contents: Final = msgspec.msgpack.Decoder(SegmentContent)


def newest_stamp(entries: Sequence[Entry]) -> int:
    """Returns the timestamp of the last command among the log entries, or 0."""
    return next((time_of(entry.payload) for entry in reversed(entries) if entry.kind is EntryKind.COMMAND), 0)


def seal_segment(
    content: SegmentContent,
    *,
    origin: SegmentOrigin,
    position: ArchivedSegment,
    snapshot: ArchivedSnapshot,
    version: int,
    time: int,
    key: RecoveryKey,
    entropy: Entropy,
) -> bytes:
    fresh = entropy.random_bytes(SECRET_BYTES)
    wrapped = entropy.wrap(fresh, to=key.public_key, info=LABEL + origin.region.encode())
    fields = SegmentHead(origin, position, snapshot, version, time, recovery_key_id(key.public_key), wrapped)
    head = encode(replace(fields, mac=_mac(fields, key)))
    beginning = MAGIC + len(head).to_bytes(PREFIX_BYTES - len(MAGIC), "big") + head
    sealed = beginning + part_cipher(fresh, key.authentication_key, beginning, LABEL).seal(0, encode(content))
    return sealed + sha256(sealed).digest()


def is_written_by_region(head: SegmentHead, key: RecoveryKey) -> bool:
    """Whether an archived log segment's header has a valid MAC under the region's `key`.

    A valid MAC proves that the segment came from the region, and not from somebody else with access to the object
    store.
    """
    return hmac.compare_digest(head.mac, _mac(head, key))


def _mac(head: SegmentHead, key: RecoveryKey) -> bytes:
    return hmac.digest(key.authentication_key, MAC_LABEL + encode(replace(head, mac=b"")), "sha256")


def read_segment_head(segment: bytes) -> SegmentHead:
    """Returns a log segment's header, after all checks that need no decryption key. Raises `BackupRefused`."""
    if segment.startswith(MAGIC[:-1]) and len(segment) > len(MAGIC) and not segment.startswith(MAGIC):
        raise BackupRefused("it has a format that this release doesn't support: install a newer one")
    if sha256(segment[:-HASH_BYTES]).digest() != segment[-HASH_BYTES:]:
        raise BackupRefused("it is truncated or damaged: its checksum doesn't match")
    if not segment.startswith(MAGIC):
        raise BackupRefused("it is not a segment of an archive")
    try:
        return _heads.decode(segment[PREFIX_BYTES : _head_end(segment)])
    except _DECODING_ERRORS:
        raise BackupRefused("its header is damaged") from None


def open_segment(segment: bytes, head: SegmentHead, key: OpenRecoveryKey, *, entropy: Entropy) -> SegmentContent:
    """Authenticates and decrypts an archived segment of the Raft log.

    `head` must come from `read_segment_head`. Raises `BackupRefused`.
    """
    if head.recovery_key != recovery_key_id(key.key_pair.public):
        raise BackupRefused("it is encrypted to another recovery key than its snapshot")
    try:
        fresh = entropy.unwrap(head.wrapped, key_pair=key.key_pair, info=LABEL + head.origin.region.encode())
    except WrapError:
        raise BackupRefused("it can't be decrypted: its header was modified") from None
    end = _head_end(segment)
    plain = part_cipher(fresh, key.authentication_key, segment[:end], LABEL).open(0, segment[end:-HASH_BYTES])
    if head.version > KNOWN.newest:
        raise BackupRefused(f"it has region version {head.version}, which this release doesn't support")
    try:
        content = _contents.decode(plain)
    except _DECODING_ERRORS:
        raise BackupRefused("its content is malformed") from None
    if [entry.index for entry in content.entries] != list(range(head.position.first, head.position.last + 1)):
        raise BackupRefused("its content doesn't match its header")
    return content


def _head_end(segment: bytes) -> int:
    return PREFIX_BYTES + int.from_bytes(segment[len(MAGIC) : PREFIX_BYTES], "big")
