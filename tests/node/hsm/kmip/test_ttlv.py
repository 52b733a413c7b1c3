"""KMIP's encoding, in both directions."""

import struct

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.node.hsm.kmip import ttlv
from keycluster.node.hsm.kmip.ttlv import DEPTH_MAX, ITEMS_MAX, MESSAGE_BYTES_MAX, Item, Kind, decode, encode

TAGS = st.integers(0, 2**24 - 1)


def signed(bits: int) -> st.SearchStrategy[int]:
    return st.integers(-(2 ** (bits - 1)), 2 ** (bits - 1) - 1)


LEAVES = st.one_of(
    st.builds(Item, TAGS, st.just(Kind.INTEGER), signed(32)),
    st.builds(Item, TAGS, st.sampled_from((Kind.LONG_INTEGER, Kind.DATE)), signed(64)),
    st.builds(Item, TAGS, st.just(Kind.BIG_INTEGER), signed(200)),
    st.builds(Item, TAGS, st.sampled_from((Kind.ENUMERATION, Kind.INTERVAL)), st.integers(0, 2**32 - 1)),
    st.builds(Item, TAGS, st.just(Kind.BOOLEAN), st.booleans()),
    st.builds(Item, TAGS, st.just(Kind.TEXT), st.text(max_size=20)),
    st.builds(Item, TAGS, st.just(Kind.BYTES), st.binary(max_size=20)),
)
ITEMS = st.recursive(
    LEAVES,
    lambda inner: st.builds(Item, TAGS, st.just(Kind.STRUCTURE), st.lists(inner, max_size=4).map(tuple)),
    max_leaves=12,
)


@pytest.mark.slow
@settings(max_examples=100)
@given(ITEMS)
def test_every_item_comes_back(item: Item) -> None:
    assert decode(encode(item)) == item


@settings(max_examples=100)
@given(ITEMS.map(encode), st.data())
def test_what_is_accepted_has_one_encoding(content: bytes, data: st.DataObject) -> None:
    """Mutated bytes are either invalid TTLV or the only encoding of their value."""
    place = data.draw(st.integers(0, len(content) - 1))
    changed = content[:place] + data.draw(st.binary(max_size=3)) + content[place + 1 :]
    try:
        item = decode(changed)
    except ttlv.TtlvError:
        return
    assert encode(item) == changed


@pytest.mark.parametrize(
    ("content", "item"),
    [
        # The examples of KMIP 1.4, 9.1.2.
        ("42002002000000040000000800000000", ttlv.integer(0x420020, 8)),
        ("420020030000000801B69B4BA5749200", Item(0x420020, Kind.LONG_INTEGER, 123456789000000000)),
        (
            "42002004000000100000000003FD35EB6BC2DF4618080000",
            Item(0x420020, Kind.BIG_INTEGER, 1234567890000000000000000000),
        ),
        ("4200200500000004000000FF00000000", ttlv.enumeration(0x420020, 255)),
        ("42002006000000080000000000000001", ttlv.boolean(0x420020, True)),
        ("420020070000000B48656C6C6F20576F726C640000000000", ttlv.text(0x420020, "Hello World")),
        ("42002008000000030102030000000000", ttlv.octets(0x420020, b"\x01\x02\x03")),
        ("42002009000000080000000047DA67F8", ttlv.date(0x420020, 1205495800)),
        ("4200200A00000004000D2F0000000000", Item(0x420020, Kind.INTERVAL, 864000)),
        (
            "42002001000000204200040500000004000000FE000000004200050200000004000000FF00000000",
            ttlv.structure(0x420020, ttlv.enumeration(0x420004, 254), ttlv.integer(0x420005, 255)),
        ),
    ],
)
def test_examples_of_the_specification(content: str, item: Item) -> None:
    assert encode(item) == bytes.fromhex(content)
    assert decode(bytes.fromhex(content)) == item


INNER = encode(ttlv.integer(0x420001, 1))


def raw(kind: int, value: bytes, *, length: int | None = None) -> bytes:
    return b"\x42\x00\x02" + struct.pack(">BI", kind, len(value) if length is None else length) + value


def nested(depth: int) -> Item:
    item = ttlv.structure(1)
    for _ in range(depth - 1):
        item = ttlv.structure(1, item)
    return item


@pytest.mark.parametrize(
    ("content", "error"),
    [
        (b"", ttlv.CutOff),
        (INNER[:7], ttlv.CutOff),
        (INNER[:-1], ttlv.CutOff),
        (INNER + b"\x00", ttlv.TrailingBytes),
        (raw(1, raw(8, b"", length=8)), ttlv.Overlapping),
        (raw(1, raw(1, INNER, length=24)), ttlv.Overlapping),
        (raw(11, bytes(8)), ttlv.TypeUnknown),
        (raw(0, bytes(8)), ttlv.TypeUnknown),
        (raw(2, bytes(8)), ttlv.LengthWrong),
        (raw(4, b""), ttlv.LengthWrong),
        (raw(4, bytes(16)), ttlv.LengthWrong),
        (raw(1, bytes(8), length=3), ttlv.LengthWrong),
        (raw(6, bytes(7) + b"\x02"), ttlv.ValueMalformed),
        (raw(7, b"\xff" + bytes(7), length=1), ttlv.ValueMalformed),
        (raw(8, b"\x01" + bytes(6) + b"\x01", length=1), ttlv.ValueMalformed),
        (bytes(MESSAGE_BYTES_MAX + 8), ttlv.TooLong),
        (encode(nested(DEPTH_MAX + 1)), ttlv.TooDeep),
        (encode(ttlv.structure(1, *[ttlv.octets(2, b"")] * ITEMS_MAX)), ttlv.TooMany),
    ],
    ids=lambda value: value.__name__ if isinstance(value, type) else "",
)
def test_each_fault_has_its_own_error(content: bytes, error: type[ttlv.TtlvError]) -> None:
    with pytest.raises(ttlv.TtlvError) as raised:
        decode(content)
    assert type(raised.value) is error


def test_limits_let_pass_what_they_say() -> None:
    assert decode(encode(nested(DEPTH_MAX))) == nested(DEPTH_MAX)
    most = ttlv.structure(1, *[ttlv.octets(2, b"")] * (ITEMS_MAX - 1))
    assert decode(encode(most)) == most
    longest = ttlv.octets(2, bytes(MESSAGE_BYTES_MAX - 8))
    assert decode(encode(longest)) == longest
    assert ttlv.item_bytes(encode(longest)[:8]) == MESSAGE_BYTES_MAX
    with pytest.raises(ttlv.TooLong):
        ttlv.item_bytes(b"\x42\x00\x78\x01\xff\xff\xff\xff")


def test_items_dont_show_what_is_in_them() -> None:
    assert "secret" not in repr(ttlv.structure(1, ttlv.text(2, "secret")))
