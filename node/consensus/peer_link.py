"""The protocol on the streams between members (security.md, 8).

Each member dials every other member, and only sends on the streams that it dialled. So each stream has one writer. A
broken stream may lose messages, but never changes their order.

A stream begins with a `Hello` from each end. It names region and node, and says how far its sender knows the other end
to have acknowledged the log. So a member whose disk was rolled back notices it before it sends that peer any message.

All frames after that are a 32-bit length and a msgpack array of messages (`cluster/peer_messages.py`). The native API
uses the same framing.
"""

from collections.abc import Sequence

import msgspec
from msgspec import Struct

from keycluster.cluster.environment import ByteStream
from keycluster.cluster.peer_messages import PeerMessage, PeerMessageMalformed, array_of, decode_peer_messages
from keycluster.cluster.types import LogIndex, NodeId, Term
from keycluster.cluster.versions import Versions
from keycluster.node.config import NodeConfig

PEER_FRAME_BYTES_MAX = 8 * 1024 * 1024  # Above `FRAME_FILL_BYTES` (peers.py) and one message more.
LENGTH_BYTES = 4
READ_BYTES = 256 * 1024


class LeaseTiming(Struct, frozen=True, array_like=True):
    """The settings L and E, on which leases rest. Members with different ones don't talk to each other.

    If a node had a longer L than the leader, it would serve for longer than the leader counts its lease, and might use
    a key that is disabled everywhere else (L3). If a voter had a shorter E than the leader, a new leader could be
    elected while the old one still serves (L4, L7).
    """

    lease_ns: int
    election_ns: int


def lease_timing(config: NodeConfig) -> LeaseTiming:
    return LeaseTiming(config.timing.lease_ns, config.timing.election_ns)


class Hello(Struct, frozen=True, array_like=True, tag=1):
    """The first message on each stream, from both ends. New versions may only add fields at its end."""

    versions: Versions
    region: str
    node: NodeId
    known_of_you: tuple[Term, LogIndex] | None
    timing: LeaseTiming


class Rejection(Struct, frozen=True, array_like=True, tag=2):
    """Sent instead of a hello to a node that may not take part: it was removed, or its release is too old."""

    reason: str


Opening = Hello | Rejection

_encoder = msgspec.msgpack.Encoder()
_opening: msgspec.msgpack.Decoder[Opening] = msgspec.msgpack.Decoder(Opening)


class PeerProtocolError(Exception):
    """A peer broke the protocol, was too slow, or doesn't fit this node's region, version or settings.

    Its stream is closed.
    """


class FrameReader:
    """Reads whole frames from a stream. Buffers at most one frame and what was received together with its end."""

    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream
        self._buffer = bytearray()

    async def read(self) -> bytes | None:
        """The next frame's body; None if the stream has ended after a whole frame. Raises PeerProtocolError."""
        while True:
            if len(self._buffer) >= LENGTH_BYTES:
                length = int.from_bytes(self._buffer[:LENGTH_BYTES], "big")
                if length > PEER_FRAME_BYTES_MAX:
                    raise PeerProtocolError(f"a frame of {length} bytes")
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
    """A frame of encoded messages, ready to send."""
    body = array_of(messages)
    return len(body).to_bytes(LENGTH_BYTES, "big") + body


def decode_messages(body: bytes) -> list[PeerMessage]:
    """The messages of one frame. Raises PeerProtocolError."""
    try:
        return decode_peer_messages(body)
    except PeerMessageMalformed as error:
        raise PeerProtocolError(f"undecodable frame of {len(body)} bytes: {error}") from None


def encode_opening(opening: Opening) -> bytes:
    """A frame with a hello or farewell, ready to send."""
    body = _encoder.encode(opening)
    return len(body).to_bytes(LENGTH_BYTES, "big") + body


def agree(ours: Versions, theirs: Versions) -> int:
    """The newest version that both ends know. Raises PeerProtocolError if there is none."""
    version = min(ours.newest, theirs.newest)
    if version < max(ours.oldest, theirs.oldest):
        raise PeerProtocolError(f"the peer knows {theirs}, this node {ours}: upgrade a region one release at a time")
    return version


def decode_opening(body: bytes, *, region: str, versions: Versions) -> Opening:
    """Decodes a hello or farewell. Raises PeerProtocolError, also for a hello that `agree` or the region rules out."""
    try:
        opening = _opening.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise PeerProtocolError(f"undecodable hello: {type(error).__name__}") from None
    if isinstance(opening, Hello):
        agree(versions, opening.versions)
        if opening.region != region:
            raise PeerProtocolError(f"the peer is of region {opening.region}")
    return opening
