"""Pagination markers: a list response includes one, and the request for the next page passes it back.

A marker is the position of the last entry returned. It is authenticated under a purpose key, together with the
operation, the account, and the key whose entries are listed. A marker that was modified, or that belongs to another
list, key or account, gives InvalidMarkerException. It is not encrypted, because its page already shows the position.

    Base64 (URL alphabet, no padding) of: version 1 byte (1) ‖ generation u32 ‖ tag 16 ‖ position, UTF-8
    tag = the first 16 bytes of HMAC-SHA-256(marker key, for each of operation, account, subject, position:
          u16 length ‖ UTF-8)                                                              (big-endian)

Lists of an account's keys and aliases read one row more than a page, never a whole table. A key's aliases, tags and
rotations are found through its record. A page begins after the last entry of the previous page. An
entry that is created or deleted between two pages may or may not appear, but no other entry is skipped or repeated.
"""

import binascii
import hmac
import struct
from base64 import b64decode, urlsafe_b64encode
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from keycluster.cluster.crypto.hierarchy import GenerationUnknown, Keyring, Purpose
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.wire.errors import InvalidMarkerException
from keycluster.node.kms.serving.framework.invocation import Invocation

VERSION = 1
TAG_BYTES = 16
_HEADER = struct.Struct(">BI")


@dataclass(frozen=True, slots=True)
class Listing:
    """The list that a marker belongs to. `subject` is the id of the listed key, or empty for an account-wide list."""

    operation: str
    caller: Caller
    subject: str = ""


@dataclass(frozen=True, slots=True)
class Page[T]:
    """The entries of one page, and the marker for the next page, which is None on the last page."""

    entries: Sequence[T]
    next_marker: str | None

    @property
    def truncated(self) -> bool:
        return self.next_marker is not None


def give(keyring: Keyring, generation: int, listing: Listing, position: str) -> str:
    tag = _tag(keyring, generation, listing, position)
    return urlsafe_b64encode(_HEADER.pack(VERSION, generation) + tag + position.encode(), padded=False).decode()


def take(keyring: Keyring, listing: Listing, marker: str) -> str:
    """Returns the position in a marker. Raises InvalidMarkerException unless the marker was issued for this listing."""
    try:
        content = b64decode(marker.encode("ascii"), b"-_", padded=False, ignorechars=b"")
        _, generation = _HEADER.unpack_from(content)
        position = content[_HEADER.size + TAG_BYTES :].decode()
        given = give(keyring, generation, listing, position)
    except UnicodeError, binascii.Error, struct.error, GenerationUnknown:
        raise InvalidMarkerException("Invalid marker") from None
    if not hmac.compare_digest(given.encode(), marker.encode()):
        raise InvalidMarkerException("Invalid marker")
    return position


def _tag(keyring: Keyring, generation: int, listing: Listing, position: str) -> bytes:
    key = keyring.purpose_key(generation, Purpose.MARKER)
    parts = (listing.operation, listing.caller.account, listing.subject, position)
    content = b"".join(struct.pack(">H", len(part.encode())) + part.encode() for part in parts)
    return hmac.digest(key, content, "sha256")[:TAG_BYTES]


def position_of(call: Invocation, listing: Listing, marker: str | None) -> str | None:
    return None if marker is None else take(call.node.keyring, listing, marker)


def page_size(asked: int | None, default: int, most: int) -> int:
    """The number of entries in a page. A request for more than `most` gets `most`, and a marker for the rest."""
    return default if asked is None else min(asked, most)


def page_of[T](
    call: Invocation, listing: Listing, found: list[T], limit: int, *, position: Callable[[T], str]
) -> Page[T]:
    """The first `limit` entries of `found`. If `found` has more, the page gets a marker."""
    entries = found[:limit]
    if len(found) <= limit:
        return Page(entries, None)
    return Page(entries, give(call.node.keyring, call.node.region_record.generation, listing, position(entries[-1])))
