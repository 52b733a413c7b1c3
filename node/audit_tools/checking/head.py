"""The head of an audit trail: its newest digests, as a witness outside the region notes them.

Whoever has root on every node can sign a new history. He can't make it fit a head that somebody else has kept.
"""

from typing import Final

import msgspec
from msgspec import Struct

HEAD_BYTES_MAX: Final = 1 << 28


class HeadMalformed(Exception):
    """This isn't what `keycluster audit head` prints."""


class NotedDigest(Struct, frozen=True):
    """The newest digest of one account."""

    account: str
    name: str
    """In the bucket."""
    end: str
    sha256: str
    signature: str


class TrailHead(Struct, frozen=True, rename="camel"):
    """What `keycluster audit head` prints."""

    region: str
    public_key: str
    """PEM. Empty if nothing was signed yet."""
    digests: tuple[NotedDigest, ...]


_DECODER: Final = msgspec.json.Decoder(TrailHead)


def decode_head(content: bytes) -> TrailHead:
    """Raises `HeadMalformed`."""
    try:
        return _DECODER.decode(content)
    except (msgspec.DecodeError, UnicodeDecodeError):
        raise HeadMalformed("this isn't what `keycluster audit head` prints") from None
