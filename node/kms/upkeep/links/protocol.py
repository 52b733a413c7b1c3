"""The messages of a connection between linked regions (docs/internals/formats.md, "Link messages").

    client: LinkHello    server: Challenge
    client: Open         server: Open             These and all later messages are signed.
    client: Report       server: Report           Repeated as a ping.
    client: Payload      server: Payload | Failed

The server may replace any response with an unsigned `Refused`, and close the connection. As it could be forged, that
message is used only to explain the failure to operators.

A signature covers the handshake, the sender's role (client or server), and the message's sequence number and content.
The handshake includes both nonces, the server's TLS certificate, and both regions' names, ids and keys. So a message
can't be replayed, reordered or moved to another connection, which also rules out a man in the middle.
"""

from hashlib import sha256
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from keycluster.cluster.environment import ByteStream
from keycluster.cluster.schema.multi_region.links import ACCOUNTS_MAX, ADDRESS_CHARACTERS_MAX, ADDRESSES_MAX
from keycluster.cluster.types import AccountId, LogIndex
from keycluster.cluster.wire.frames import (
    FRAME_BYTES_MAX,
    GREETING_BYTES_MAX,
    Challenge,
    FrameMalformed,
    FrameSplitter,
    LinkHello,
    Side,
    SignedMessage,
)
from keycluster.node.kms.upkeep.links.keys import OpenLink, is_signed

LINK_VERSION: Final = 1
SIGNATURE_LABEL: Final = b"keycluster/link/message/1"
PAYLOAD_BYTES_MAX: Final = 1_000_000
"""The size limit of a request or response. With its signature, it fits into a frame."""
RESPOND_S_MAX: Final = 10.0
"""The time that a server may take for one request."""
READ_BYTES: Final = 65_536

Accounts = Annotated[tuple[Annotated[AccountId, Meta(pattern=r"\A[0-9]{12}\Z")], ...], Meta(max_length=ACCOUNTS_MAX)]
_Address = Annotated[str, Meta(pattern=r"\A[!-~]+\Z", max_length=ADDRESS_CHARACTERS_MAX)]
Addresses = Annotated[tuple[_Address, ...], Meta(max_length=ADDRESSES_MAX)]


class Open(Struct, frozen=True, array_like=True, tag=1):
    """The first signed message from each side of a connection between regions.

    Its only purpose is to prove that the sender has its private key for the link.
    """


class Report(Struct, frozen=True, array_like=True, tag=2):
    """A message in which a region tells a linked region its addresses, and the accounts whose keys it replicates.

    `index` is the sender's Raft log index at which these values were read. `incarnation` is a number that distinguishes
    a restored copy of the sending region from the original.
    """

    incarnation: Annotated[int, Meta(ge=1, le=2**63 - 1)]
    accounts: Accounts
    addresses: Addresses
    index: Annotated[LogIndex, Meta(ge=0, le=2**63 - 1)]


class Payload(Struct, frozen=True, array_like=True, tag=3):
    content: bytes


class Failed(Struct, frozen=True, array_like=True, tag=4):
    """The error response with which a region rejects a request from a linked region."""

    code: Annotated[str, Meta(pattern=r"\A[A-Za-z]{1,64}\Z")]
    message: str


Message = Open | Report | Payload | Failed

_decoder: Final[msgspec.msgpack.Decoder[Message]] = msgspec.msgpack.Decoder(Message)


class MessageRejected(Exception):
    """A message can't be trusted or understood, so its connection must be closed."""


class SignatureInvalid(MessageRejected):
    def __init__(self) -> None:
        super().__init__("a message was altered, replayed from another connection, or signed with another key")


class Session:
    """Signs and verifies the messages of one connection between two regions. It does no I/O."""

    def __init__(
        self, link: OpenLink, side: Side, *, hello: LinkHello, challenge: Challenge, certificate_sha256: bytes
    ) -> None:
        ends = (link.here, link.there) if side is Side.CLIENT else (link.there, link.here)
        self._handshake = sha256(msgspec.msgpack.encode((hello, challenge, certificate_sha256, *ends))).digest()
        self._link = link
        self._side = side
        self._other_side = Side.SERVER if side is Side.CLIENT else Side.CLIENT
        self._sent = 0
        self._received = 0

    def belongs_to(self, link: OpenLink) -> bool:
        """Whether this connection to another region is still valid under `link`, the current settings for that region.

        A connection becomes invalid if either region's identity or keys change, or if an operator runs `region link
        confirm` here to resume replication after a restore.
        """
        old = self._link
        return (link.here, link.there, link.record.incarnation) == (old.here, old.there, old.record.incarnation)

    def sign(self, message: Message) -> SignedMessage:
        content, sequence = msgspec.msgpack.encode(message), self._sent
        self._sent += 1
        return SignedMessage(sequence, content, self._link.sign(self._signed(self._side, sequence, content)))

    def verify(self, signed: SignedMessage) -> Message:
        """Checks a received message's signature and sequence number, and decodes it. Raises `MessageRejected`."""
        content = self._signed(self._other_side, signed.sequence, signed.content)
        if not is_signed(self._link.peer.keys, signed.signature, content):
            raise SignatureInvalid
        if signed.sequence != self._received:
            fault = "was replayed" if signed.sequence < self._received else f"arrived before message {self._received}"
            raise MessageRejected(f"message {signed.sequence} {fault}")
        self._received += 1
        try:
            return _decoder.decode(signed.content)
        except msgspec.MsgspecError, RecursionError, UnicodeDecodeError:
            raise MessageRejected("a signed message is malformed") from None

    def _signed(self, side: Side, sequence: int, content: bytes) -> bytes:
        place = bytes([side]) + sequence.to_bytes(8, "big")
        return SIGNATURE_LABEL + self._handshake + place + sha256(content).digest()


class FrameReader:
    """Reads messages (frames) from a connection to another region, one at a time.

    Pipelining is a protocol error: the other region must wait for a response before it sends its next message.
    """

    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream
        self._splitter = FrameSplitter(GREETING_BYTES_MAX)

    def allow_payloads(self) -> None:
        """Raises the limit on the size of received frames. Call it once the other region is authenticated."""
        self._splitter.frame_bytes_max = FRAME_BYTES_MAX

    async def read(self) -> bytes | None:
        """Returns the next frame's body, or None at the end of the stream. Raises `FrameMalformed`."""
        while content := await self._stream.receive_some(READ_BYTES):
            if bodies := self._splitter.feed(content):
                if len(bodies) > 1 or self._splitter.pending:
                    raise FrameMalformed("more than one message before the response")
                return bodies[0]
        return None
