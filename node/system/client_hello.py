"""Reads the key exchange groups from a TLS 1.3 ClientHello (RFC 8446, 4.1.2), to spare the server a costly one.

OpenSSL takes the first group for which the client has sent a key share. In OpenSSL 3.0, P-384 costs a server several
times as much as a whole handshake with P-256. Python's `ssl` can't set an order of groups, only a single one. So the
server reads the ClientHello first, and then chooses between two contexts. OpenSSL still parses and checks all of it.
"""

import ssl
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from typing import Final

P256: Final = 23
X25519: Final = 29
CHEAP: Final = frozenset({P256, X25519, 0x11EB, 0x11EC})
"""The groups with which a server's key exchange takes well under a millisecond: these two, also with ML-KEM-768."""
POST_QUANTUM_FROM: Final = 0x0200
"""IANA's numbers for elliptic curves and finite fields are below this, and those for ML-KEM and its hybrids above."""

ITEMS_MAX: Final = 64
"""The most extensions, groups or key shares that are read. Browsers send about 20 extensions."""

_SUPPORTED_GROUPS: Final = 10
_KEY_SHARE: Final = 51
_HANDSHAKE_RECORD: Final = b"\x16"
_CLIENT_HELLO: Final = b"\x01"
_VERSION_AND_RANDOM_BYTES: Final = 34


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
    except (ValueError, KeyError):
        return None
    if (record_end, hello_end) != (len(received), len(record)) or len(groups) > 2 * ITEMS_MAX:
        return None
    return Groups(frozenset(int.from_bytes(groups[at : at + 2]) for at in range(0, len(groups), 2)), tuple(shares))


def should_use_p256(client: Groups | None, server: Groups | None) -> bool:
    """Whether the server should insist on P-256, although that usually takes one more round trip.

    It never does so if the two have a post-quantum group in common, or if either doesn't allow P-256.
    """
    if client is None or server is None:
        return False
    common = client.supported & server.supported
    if P256 not in common or max(common) >= POST_QUANTUM_FROM:
        return False
    return next((group for group in client.shared if group in common), None) not in CHEAP


def is_cheap(client: Groups | None, server: Groups | None) -> bool:
    """Whether the key exchange for this hello is cheap, whichever of its key shares the server takes."""
    return client is not None and server is not None and server.supported.intersection(client.shared) <= CHEAP


@cache
def system_groups() -> Groups | None:
    """Returns the groups that this machine's OpenSSL and its configuration allow. `ssl` has no function for that."""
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
    """Parses a list of extensions or key shares: each has a number and a length of two bytes. Raises ValueError."""
    found: dict[int, bytes] = {}
    position = 0
    for _ in range(ITEMS_MAX + 1):
        if position == len(content):
            return found
        tag = int.from_bytes(content[position : position + 2])
        found[tag], position = _vector(content, position + 2, 2)
    raise ValueError("too many items")
