"""The head of an audit trail: its newest digests, saved by a party outside the region.

An attacker with root on every node can sign a new history, but can't make it match a head that someone else has saved.
"""

from typing import Final

import msgspec
from msgspec import Struct

HEAD_BYTES_MAX: Final = 1 << 28


class HeadMalformed(Exception):
    """The input isn't output of `keycluster audit head`."""


class NotedDigest(Struct, frozen=True):
    """The newest digest of one account."""

    account: str
    name: str
    """The object's name in the bucket, including the prefix."""
    end: str
    sha256: str
    signature: str


class TrailHead(Struct, frozen=True, rename="camel"):
    """The output of `keycluster audit head`: the public key and each account's newest digest."""

    region: str
    public_key: str
    """The digest key in PEM. Empty if nothing has been signed yet."""
    digests: tuple[NotedDigest, ...]


_DECODER: Final = msgspec.json.Decoder(TrailHead)


def decode_head(content: bytes) -> TrailHead:
    """Parses the output of `keycluster audit head`. Raises `HeadMalformed`."""
    try:
        return _DECODER.decode(content)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        raise HeadMalformed("this isn't what `keycluster audit head` prints") from None
