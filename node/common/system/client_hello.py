"""Reads the key exchange groups from a TLS 1.3 ClientHello (RFC 8446, 4.1.2), to spare the server a costly one.

Which group OpenSSL takes depends on its version and configuration: 3.0 takes the client's first key share whatever the
server prefers, and later ones may ask for P-384 although they were offered X25519. P-384 can cost a server several
times as much as a whole handshake with P-256. So the server reads the ClientHello first, and then uses a context that
allows only the chosen group. OpenSSL still parses and checks all of it.
"""

import ssl
import struct
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from typing import Final

P256: Final = 23
X25519: Final = 29
CHEAP: Final = {0x11EC: "X25519MLKEM768", 0x11EB: "SecP256r1MLKEM768", X25519: "X25519", P256: "P-256"}
"""The groups with which a server's key exchange takes well under a millisecond, with their names in OpenSSL."""
POST_QUANTUM_FROM: Final = 0x0200
"""IANA's numbers for elliptic curves and finite fields are below this, and those for ML-KEM and its hybrids above."""

ITEMS_MAX: Final = 64
"""The most extensions, groups or key shares that are read. Browsers send about 20 extensions."""

_SUPPORTED_GROUPS: Final = 10
_KEY_SHARE: Final = 51
_HANDSHAKE_RECORD: Final = b"\x16"
_CLIENT_HELLO: Final = b"\x01"
_VERSION_AND_RANDOM_BYTES: Final = 34
_TAG_AND_LENGTH: Final = struct.Struct(">HH")


@dataclass(frozen=True, slots=True)
class Groups:
    """The groups that a client supports, and those for which it has sent a key share, in its order."""

    supported: frozenset[int]
    shared: tuple[int, ...]


def groups_in(received: bytes) -> Groups | None:
    """Returns a ClientHello's groups, or None unless `received` is one TLS record with just a hello for TLS 1.3."""
    if received[:1] != _HANDSHAKE_RECORD or received[5:6] != _CLIENT_HELLO:
        return None
    try:
        record, record_end = _vector(received, 3, 2)
        hello, hello_end = _vector(record, 1, 3)
        position = _VERSION_AND_RANDOM_BYTES
        for length_bytes in (1, 2, 1):  # The session id, the cipher suites and the compression methods.
            _, position = _vector(hello, position, length_bytes)
        extensions = _tagged_vectors(_vector(hello, position, 2)[0])
        groups, _ = _vector(extensions[_SUPPORTED_GROUPS], 0, 2)
        shares = _tagged_vectors(_vector(extensions[_KEY_SHARE], 0, 2)[0])
    except ValueError, KeyError, struct.error:
        return None
    if (record_end, hello_end) != (len(received), len(record)) or len(groups) > 2 * ITEMS_MAX:
        return None
    return Groups(frozenset(struct.unpack_from(f">{len(groups) // 2}H", groups)), tuple(shares))


def cheap_group(client: Groups | None, server: Groups | None) -> int | None:
    """Returns the group that the server should insist on, or None to leave the choice to OpenSSL.

    It is post-quantum if the two have such a group in common. One that the client has sent no key share for takes one
    more round trip.
    """
    if client is None or server is None:
        return None
    common = client.supported & server.supported
    usable = {group for group in common if group >= POST_QUANTUM_FROM} or common
    return next((group for group in (*client.shared, *CHEAP) if group in usable and group in CHEAP), None)


@cache
def system_groups() -> Groups | None:
    """Returns the groups that this machine's OpenSSL and its configuration allow. `ssl` gives only their names."""
    hello = ssl.MemoryBIO()
    with suppress(ssl.SSLError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), hello, server_hostname="a").do_handshake()
    return groups_in(hello.read())


def _vector(content: bytes, position: int, length_bytes: int) -> tuple[bytes, int]:
    """Returns the length-prefixed bytes at `position`, and the position after them. Raises ValueError."""
    start = position + length_bytes
    end = start + int.from_bytes(content[position:start])
    if end > len(content):
        raise ValueError("truncated")
    return content[start:end], end


def _tagged_vectors(content: bytes) -> dict[int, bytes]:
    """Parses a list of extensions or key shares. Raises ValueError or `struct.error`."""
    found: dict[int, bytes] = {}
    end, size = 0, len(content)
    for _ in range(ITEMS_MAX + 1):
        if end == size:
            return found
        tag, length = _TAG_AND_LENGTH.unpack_from(content, end)  # It also fails if the last item was truncated.
        start = end + _TAG_AND_LENGTH.size
        end = start + length
        found[tag] = content[start:end]
    raise ValueError("too many items")
