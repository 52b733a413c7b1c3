"""The protocol on the streams between members (security.md, 8).

Each member dials every other member and sends only on the streams that it dialled, so each stream has one writer. A
broken stream may lose messages, but never reorders them.

A stream begins with a `Hello` from each end. It names the region and the node, and gives the last log position that the
sender knows the other end to have acknowledged, and the end of the sender's own history. A member whose disk was rolled
back thus detects it before sending that peer any message.

All later frames are a 32-bit length and a msgpack array of messages (`cluster/consensus/peer_messages.py`). The native
API uses the same framing.
"""

from collections.abc import Sequence
from typing import Annotated

import msgspec
from msgspec import Struct

from keycluster.cluster.consensus.history import HistoryReport
from keycluster.cluster.consensus.peer_messages import PeerMessage, PeerMessageMalformed, array_of, decode_peer_messages
from keycluster.cluster.environment import ByteStream
from keycluster.cluster.types import LogIndex, NodeId, Term
from keycluster.cluster.versions import UPGRADE_STEP, Since, Versions, encode
from keycluster.node.kms.config import NodeConfig

PEER_FRAME_BYTES_MAX = 8 * 1024 * 1024  # Exceeds `FRAME_FILL_BYTES` (peers.py) plus one message.
LENGTH_BYTES = 4
READ_BYTES = 256 * 1024


class LeaseTiming(Struct, frozen=True, array_like=True):
    """The lease time L and the election timeout E, on which lease safety depends. All members must have the same
    values.

    A node with a longer L than the leader's would keep serving after the leader considers its lease expired, and might
    use a key that is disabled everywhere else (L3). If a voter had a shorter E than the leader's, a new leader could be
    elected while the old one is still serving (L4, L7).
    """

    lease_ns: int
    election_ns: int


def lease_timing(config: NodeConfig) -> LeaseTiming:
    return LeaseTiming(config.timing.lease_ns, config.timing.election_ns)


class Hello(Struct, frozen=True, array_like=True, tag=1):
    """The first message on each stream, sent by both ends. New versions may only append fields."""

    versions: Versions
    region: str
    node: NodeId
    known_of_you: tuple[Term, LogIndex] | None
    timing: LeaseTiming
    history: Annotated[HistoryReport | None, Since(7)] = None


class Rejection(Struct, frozen=True, array_like=True, tag=2):
    """Sent instead of a `Hello` to a node that may not participate: it was removed, or its release is too old."""

    reason: str


Opening = Hello | Rejection

_opening: msgspec.msgpack.Decoder[Opening] = msgspec.msgpack.Decoder(Opening)


class PeerProtocolError(Exception):
    """A peer violated the protocol, timed out, or doesn't match this node's region, version or settings.

    Its stream is closed.
    """


class FrameReader:
    """Reads whole frames from a stream. Buffers at most one frame, plus any bytes received along with its end."""

    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream
        self._buffer = bytearray()

    async def read(self) -> bytes | None:
        """Returns the next frame's body, or None if the stream closed between frames. Raises PeerProtocolError."""
        while True:
            if len(self._buffer) >= LENGTH_BYTES:
                length = int.from_bytes(self._buffer[:LENGTH_BYTES], "big")
                if length > PEER_FRAME_BYTES_MAX:
                    raise PeerProtocolError(f"a frame of {length} bytes is too large")
                end = LENGTH_BYTES + length
                if len(self._buffer) >= end:
                    body = bytes(self._buffer[LENGTH_BYTES:end])
                    del self._buffer[:end]  # Cheap: a bytearray moves its start, not its bytes.
                    return body
            received = await self._stream.receive_some(READ_BYTES)
            if not received:
                if self._buffer:
                    raise PeerProtocolError("the stream ended within a frame")
                return None
            self._buffer += received


def frame_of(messages: Sequence[bytes]) -> bytes:
    """Packs encoded messages into a frame."""
    body = array_of(messages)
    return len(body).to_bytes(LENGTH_BYTES, "big") + body


def decode_messages(body: bytes) -> list[PeerMessage]:
    """Decodes the messages of one frame. Raises PeerProtocolError."""
    try:
        return decode_peer_messages(body)
    except PeerMessageMalformed as error:
        raise PeerProtocolError(f"undecodable frame of {len(body)} bytes: {error}") from None


def encode_opening(opening: Opening) -> bytes:
    """Encodes a `Hello` or `Rejection` as a frame."""
    body = encode(opening)
    return len(body).to_bytes(LENGTH_BYTES, "big") + body


def check_versions(ours: Versions, theirs: Versions) -> None:
    """Raises PeerProtocolError if two releases have no version in common."""
    if min(ours.newest, theirs.newest) < max(ours.oldest, theirs.oldest):
        raise PeerProtocolError(f"the peer supports {theirs}, and this node {ours}: {UPGRADE_STEP}")


def decode_opening(body: bytes, *, region: str) -> Opening:
    """Decodes a `Hello` or `Rejection`.

    Raises PeerProtocolError if it is malformed, or is a `Hello` from another region.
    """
    try:
        opening = _opening.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise PeerProtocolError(f"undecodable hello: {type(error).__name__}") from None
    if isinstance(opening, Hello) and opening.region != region:
        raise PeerProtocolError(f"the peer belongs to region {opening.region}")
    return opening
