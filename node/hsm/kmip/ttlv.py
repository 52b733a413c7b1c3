"""TTLV, the encoding of KMIP messages (KMIP 1.4, 9.1): tag, type, length and value, padded to eight bytes.

`decode` accepts only the canonical encoding, so `encode(decode(content)) == content`. The stored bytes are therefore
exactly those that were validated, and padding can't hide data.

    TtlvError            any invalid TTLV
    ├── CutOff           the input ends inside an item
    ├── TrailingBytes    bytes follow the top-level item
    ├── Overlapping      an item extends beyond its structure
    ├── TypeUnknown
    ├── LengthWrong      the length is invalid for the type
    ├── ValueMalformed   a string that isn't UTF-8, a boolean other than 0 or 1, or non-zero padding
    ├── TooLong
    ├── TooDeep
    └── TooMany
"""

import struct
from collections.abc import Callable
from enum import IntEnum
from typing import Final, override

from msgspec import Struct

HEADER_BYTES: Final = 8
MESSAGE_BYTES_MAX: Final = 256 * 1024
"""The maximum size of a message: 100 times the largest from MongoDB, MySQL, vSphere or Synology.

Each connection may buffer one message.
"""
DEPTH_MAX: Final = 16
"""Maximum nesting. The specification's deepest message, a response with a wrapped key, has 9 levels."""
ITEMS_MAX: Final = 8_192
"""Maximum items per message. An item can be as small as 8 bytes on the wire, but takes about 150 in memory."""


class TtlvError(Exception):
    """Invalid TTLV. The message describes the error and its location, and never includes values."""


class CutOff(TtlvError): ...


class TrailingBytes(TtlvError): ...


class Overlapping(TtlvError): ...


class TypeUnknown(TtlvError): ...


class LengthWrong(TtlvError): ...


class ValueMalformed(TtlvError): ...


class TooLong(TtlvError): ...


class TooDeep(TtlvError): ...


class TooMany(TtlvError): ...


class Kind(IntEnum):
    """Item types (KMIP 1.4, 9.1.1.2)."""

    STRUCTURE = 1
    INTEGER = 2
    LONG_INTEGER = 3
    BIG_INTEGER = 4
    ENUMERATION = 5
    BOOLEAN = 6
    TEXT = 7
    BYTES = 8
    DATE = 9
    INTERVAL = 10


Value = int | str | bytes | tuple["Item", ...]


class Item(Struct, frozen=True):
    """A tagged value. Depending on `kind`, `value` is a tuple of items, a number, a bool, a str or bytes."""

    tag: int
    kind: Kind
    value: Value

    @override
    def __repr__(self) -> str:
        """Describes the item without its value, which may be a key."""
        return f"Item({self.tag:06X}, {self.kind.name})"


# Constructors for each item type.


def structure(tag: int, *items: Item | None) -> Item:
    """Builds a structure, skipping items that are None."""
    return Item(tag, Kind.STRUCTURE, tuple(item for item in items if item is not None))


def integer(tag: int, value: int) -> Item:
    return Item(tag, Kind.INTEGER, value)


def enumeration(tag: int, value: int) -> Item:
    return Item(tag, Kind.ENUMERATION, int(value))


def boolean(tag: int, value: bool) -> Item:
    return Item(tag, Kind.BOOLEAN, value)


def text(tag: int, value: str) -> Item:
    return Item(tag, Kind.TEXT, value)


def octets(tag: int, value: bytes) -> Item:
    return Item(tag, Kind.BYTES, value)


def date(tag: int, seconds: int) -> Item:
    """Builds a date from seconds since the epoch."""
    return Item(tag, Kind.DATE, seconds)


# Encoding.


def encode(item: Item) -> bytes:
    """Encodes an item. Raises `struct.error` or `OverflowError` if a number is out of range for its type."""
    content = bytearray()
    _write(content, item)
    return bytes(content)


def _write(content: bytearray, item: Item) -> None:
    content += item.tag.to_bytes(3, "big")
    content.append(item.kind)
    at = len(content)
    content += bytes(4)
    if isinstance(item.value, tuple):
        for inner in item.value:
            _write(content, inner)
    else:
        content += _value_bytes(item.kind, item.value)
    length = len(content) - at - 4
    content[at : at + 4] = length.to_bytes(4, "big")
    content += bytes(-length % 8)


def _value_bytes(kind: Kind, value: int | str | bytes) -> bytes:
    if isinstance(value, bytes):
        return value
    if isinstance(value, str):
        return value.encode()
    if kind is Kind.BIG_INTEGER:
        return value.to_bytes(_big_integer_bytes(value), "big", signed=True)
    return _NUMBERS[kind].pack(value)


def _big_integer_bytes(value: int) -> int:
    """Returns the shortest encoded length: a multiple of eight bytes that includes the sign bit."""
    bits = (value if value >= 0 else ~value).bit_length() + 1
    return -(-bits // 64) * 8


_NUMBERS: Final = {
    Kind.INTEGER: struct.Struct(">i"),
    Kind.LONG_INTEGER: struct.Struct(">q"),
    Kind.ENUMERATION: struct.Struct(">I"),
    Kind.BOOLEAN: struct.Struct(">Q"),
    Kind.DATE: struct.Struct(">q"),
    Kind.INTERVAL: struct.Struct(">I"),
}
"""Layouts of the fixed-length types."""


# Decoding.


def item_bytes(header: bytes) -> int:
    """Returns the total length of the item with this eight-byte header. Raises `TooLong`."""
    length = HEADER_BYTES + int.from_bytes(header[4:8], "big")
    if length > MESSAGE_BYTES_MAX:
        raise TooLong(f"a message can have at most {MESSAGE_BYTES_MAX} bytes")
    return length + -length % 8


def decode(content: bytes) -> Item:
    """Decodes `content`, which must be exactly one item."""
    if len(content) > MESSAGE_BYTES_MAX:
        raise TooLong(f"a message can have at most {MESSAGE_BYTES_MAX} bytes")
    decoder = _Decoder(content)
    item, end = decoder.item(0, len(content), depth=1)
    if end != len(content):
        raise TrailingBytes("the message has trailing bytes")
    return item


class _Decoder:
    """Decodes one TTLV message, and limits the number and nesting depth of its items."""

    def __init__(self, content: bytes) -> None:
        self._content = content
        self._items = 0

    def item(self, at: int, end: int, *, depth: int) -> tuple[Item, int]:
        """Decodes the item at offset `at`, which must not extend beyond `end`. Returns it and the next offset."""
        self._items += 1
        if self._items > ITEMS_MAX:
            raise TooMany(f"a message can have at most {ITEMS_MAX} items")
        if depth > DEPTH_MAX:
            raise TooDeep(f"structures are nested more than {DEPTH_MAX} deep")
        start = at + HEADER_BYTES
        tag = int.from_bytes(self._content[at : at + 3], "big")
        length = int.from_bytes(self._content[at + 4 : start], "big")
        following = start + length + -length % 8
        if start > end or following > end:
            if depth == 1:
                raise CutOff("the message is cut off")
            raise Overlapping(f"an item at byte {at} doesn't end within its structure")
        try:
            kind = Kind(self._content[at + 3])
        except ValueError:
            raise TypeUnknown(f"item {tag:06X} has the unknown type {self._content[at + 3]}") from None
        if kind is Kind.STRUCTURE:
            return Item(tag, kind, self._structure(start, following, depth, tag, length)), following
        if any(self._content[start + length : following]):
            raise ValueMalformed(f"the padding of item {tag:06X} isn't empty")
        value = self._content[start : start + length]
        return Item(tag, kind, _READERS[kind](value, tag)), following

    def _structure(self, at: int, end: int, depth: int, tag: int, length: int) -> tuple[Item, ...]:
        if length % 8:
            raise LengthWrong(f"structure {tag:06X} can't have {length} bytes")
        items = []
        while at < end:
            item, at = self.item(at, end, depth=depth + 1)
            items.append(item)
        return tuple(items)


def _number(kind: Kind) -> Callable[[bytes, int], Value]:
    layout = _NUMBERS[kind]

    def read(value: bytes, tag: int) -> Value:
        if len(value) != layout.size:
            raise LengthWrong(f"item {tag:06X} has {len(value)} bytes, where its type has {layout.size}")
        number: int = layout.unpack(value)[0]
        return number

    return read


def _boolean(value: bytes, tag: int) -> Value:
    number = _number(Kind.BOOLEAN)(value, tag)
    if number not in (0, 1):
        raise ValueMalformed(f"item {tag:06X} is neither true nor false")
    return bool(number)


def _big_integer(value: bytes, tag: int) -> Value:
    if not value or len(value) % 8:
        raise LengthWrong(f"big integer {tag:06X} can't have {len(value)} bytes")
    number = int.from_bytes(value, "big", signed=True)
    if _big_integer_bytes(number) != len(value):
        raise LengthWrong(f"big integer {tag:06X} is longer than it has to be")
    return number


def _text(value: bytes, tag: int) -> Value:
    try:
        return value.decode()
    except UnicodeDecodeError:
        raise ValueMalformed(f"text {tag:06X} isn't UTF-8") from None


def _bytes(value: bytes, _tag: int) -> Value:
    return value


_READERS: Final[dict[Kind, Callable[[bytes, int], Value]]] = {
    **{kind: _number(kind) for kind in _NUMBERS},
    Kind.BOOLEAN: _boolean,
    Kind.BIG_INTEGER: _big_integer,
    Kind.TEXT: _text,
    Kind.BYTES: _bytes,
}
