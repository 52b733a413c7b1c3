"""Frames and messages of the native API, used by nodes and clients (docs/internals/formats.md, "Wire frames").

A frame is a u32 big-endian length and that many bytes of msgpack. Before login each frame holds one tagged message.
There are two possible exchanges, a login or a join (security.md, 8 and 9):

    client: Hello      server: Challenge     client: Join → server: JoinAnswer | Refused
    client: Proof      server: Welcome | Refused

A linked region begins with `LinkHello` instead, and then exchanges only signed messages
(node/kms/upkeep/links/protocol.py).

After login a frame from the client holds an array of `Request`, and a frame from the server an array of `Reply`.
Replies come in any order, and each side groups its messages into frames as it likes. A reply with id 0 concerns the
connection: it says why the server closes it.

Both proofs of a login are HMACs over the proving side, the access key id, both nonces, region, node id and the
server's TLS certificate. So a proof can't be used on another connection, for another node or in the other direction.
"""

import hashlib
import hmac
from collections.abc import Sequence
from enum import IntEnum
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Raw, Struct

from keycluster.cluster.region_names import STORED_REGION_NAME
from keycluster.cluster.types import NodeId

PROTOCOL_VERSION = 1
NONCE_BYTES = 32
PROOF_BYTES = 32
SIGNATURE_BYTES = 64
REQUEST_ID_BYTES = 16

LENGTH_BYTES = 4
FRAME_BYTES_MAX = 1_048_576
"""The frame size limit after login. 64 of the largest requests fit: 6,144 bytes of ciphertext, 8 KiB of context and
tokens."""
USER_AGENT_CHARS_MAX = 128
GREETING_BYTES_MAX = 16_384
"""The frame size limit before login. It bounds the memory that an unauthenticated connection can use. The longest
message is a `Join` with its keys and proofs."""

DEADLINE_MS_MAX = 300_000
REQUESTS_PER_BATCH = 64
"""The maximum number of requests that our client puts into one frame. Servers accept up to their in-flight limit."""

REQUESTS_PER_FRAME_MAX = 4_096
"""The decoder's limit on requests per frame: far above any in-flight limit, but few enough to reject quickly."""

ANONYMOUS: Final = "anonymous"
"""The access key id, with an empty secret, of a client that has none. It may only start a session with a token."""

SESSION_LABEL = b"keycluster-native-1"
PROOF_LABEL = b"keycluster/native/log-in/1"


Nonce = Annotated[bytes, Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
ProofBytes = Annotated[bytes, Meta(min_length=PROOF_BYTES, max_length=PROOF_BYTES)]
RegionName = Annotated[str, Meta(pattern=rf"\A{STORED_REGION_NAME.pattern}\Z")]
RequestNumber = Annotated[int, Meta(ge=1, le=2**32 - 1)]


class FrameMalformed(Exception):
    """The bytes are not a valid frame, so the connection must be closed. The message may be sent to the peer."""


class Side(IntEnum):
    """The side that computes a proof. It is an input to the proof, which prevents reflection attacks."""

    CLIENT = 1
    SERVER = 2


# Before login: one message per frame, [tag, fields…].


class Hello(Struct, frozen=True, array_like=True, tag=1):
    """The client's first message."""

    version: int
    access_key_id: Annotated[str, Meta(min_length=1, max_length=128)]
    nonce: Nonce


class NamedHello(Hello, frozen=True, array_like=True, tag=10):
    """A `Hello` with the `userAgent` for the connection's audit records."""

    user_agent: Annotated[str, Meta(min_length=1, max_length=USER_AGENT_CHARS_MAX)]


class Challenge(Struct, frozen=True, array_like=True, tag=2):
    """The server's response to `Hello`. It doesn't reveal whether the access key exists."""

    nonce: Nonce
    region: str
    node: NodeId


class Proof(Struct, frozen=True, array_like=True, tag=3):
    """The client's proof that it has the secret."""

    proof: ProofBytes


class Welcome(Struct, frozen=True, array_like=True, tag=4):
    """The server's last message of a successful login. The client must check `proof` before it sends any request.

    The limits are the server's, and the client must respect them.
    """

    proof: ProofBytes
    frame_bytes_max: int
    requests_in_flight_max: int


class Refused(Struct, frozen=True, array_like=True, tag=5):
    """The reason why the server closes the connection. `code` is that of an error in wire/errors.py."""

    code: str
    message: str
    retryable: bool


class Join(Struct, frozen=True, array_like=True, tag=6):
    """A new node's request to join the region. `payload` is defined in node/kms/upkeep/membership/join_messages.py."""

    payload: bytes


class JoinAnswer(Struct, frozen=True, array_like=True, tag=7):
    """The server's response to `Join`."""

    payload: bytes


class LinkHello(Struct, frozen=True, array_like=True, tag=8):
    """The first message of a linked region's node. The server responds with `Challenge`."""

    version: int
    region: RegionName
    to_region: RegionName
    nonce: Nonce


class SignedMessage(Struct, frozen=True, array_like=True, tag=9):
    """Any later message between linked regions, in either direction."""

    sequence: Annotated[int, Meta(ge=0, le=2**63 - 1)]
    content: bytes
    signature: Annotated[bytes, Meta(min_length=SIGNATURE_BYTES, max_length=SIGNATURE_BYTES)]


ClientGreeting = Hello | NamedHello | Proof | Join | LinkHello | SignedMessage
ServerGreeting = Challenge | Welcome | Refused | JoinAnswer | SignedMessage


# After login: arrays of these.


class Request[T](Struct, frozen=True, array_like=True, gc=False):
    """One call. A server decodes it as `Request[Raw]`, because the type of `input` depends on the operation."""

    id: RequestNumber
    """The request's number, chosen by the client and echoed in the reply. It must not be reused before that reply."""
    operation: str
    deadline_ms: Annotated[int, Meta(ge=1, le=DEADLINE_MS_MAX)]
    """The client's remaining timeout, counted from the request's arrival at the server."""
    request_id: Annotated[bytes, Meta(min_length=REQUEST_ID_BYTES, max_length=REQUEST_ID_BYTES)] | None
    """The idempotency token: identical for all attempts at one write. If None, the node chooses one."""
    input: T


class Reply[T](Struct, frozen=True, array_like=True, gc=False):
    """The response to one `Request`. `body` is the operation's response, or a `Failure` if `failed`."""

    id: Annotated[int, Meta(ge=0, le=2**32 - 1)]
    failed: bool
    body: T


class Failure(Struct, frozen=True, array_like=True):
    """An error: its code (wire/errors.py), its message, and whether to retry immediately at another node."""

    code: str
    message: str
    retryable: bool


_encoder = msgspec.msgpack.Encoder()
_client_greetings: msgspec.msgpack.Decoder[ClientGreeting] = msgspec.msgpack.Decoder(ClientGreeting)
_server_greetings: msgspec.msgpack.Decoder[ServerGreeting] = msgspec.msgpack.Decoder(ServerGreeting)
_ARRAY_LENGTH_BYTES = {b"\xdc": 2, b"\xdd": 4}  # Keyed by the first byte of a msgpack array of 16 values or more.
_requests: msgspec.msgpack.Decoder[list[Request[Raw]]] = msgspec.msgpack.Decoder(
    Annotated[list[Request[Raw]], Meta(max_length=REQUESTS_PER_FRAME_MAX)]
)
_replies: msgspec.msgpack.Decoder[list[Reply[Raw]]] = msgspec.msgpack.Decoder(list[Reply[Raw]])
_failure: msgspec.msgpack.Decoder[Failure] = msgspec.msgpack.Decoder(Failure)


def frame(body: bytes) -> bytes:
    """Builds a frame by prefixing `body` with its length."""
    return len(body).to_bytes(LENGTH_BYTES, "big") + body


def encode_greeting(message: ClientGreeting | ServerGreeting) -> bytes:
    """Encodes a message of the login or join exchange as a whole frame."""
    return frame(_encoder.encode(message))


def decode_client_greeting(body: bytes) -> ClientGreeting:
    """Decodes a frame's body that a server received before login. Raises `FrameMalformed`."""
    return _decode_greeting(_client_greetings, body)


def decode_server_greeting(body: bytes) -> ServerGreeting:
    """Decodes a frame's body that a client received before login. Raises `FrameMalformed`."""
    return _decode_greeting(_server_greetings, body)


def _decode_greeting[T](decoder: msgspec.msgpack.Decoder[T], body: bytes) -> T:
    try:
        message = decoder.decode(body)
    except msgspec.MsgspecError, RecursionError, UnicodeDecodeError:
        raise FrameMalformed("not a valid login message") from None
    if _encoder.encode(message) != body:  # msgspec skips extra fields, which the proofs would not cover.
        raise FrameMalformed("not the message's shortest encoding, or more than the message")
    return message


def encode_requests[T](requests: Sequence[Request[T]]) -> bytes:
    """Encodes requests as a whole frame. The caller must keep it within the server's `frame_bytes_max`."""
    return frame(_encoder.encode(requests))


def decode_requests(body: bytes) -> list[Request[Raw]]:
    """Decodes a frame's body that a server received after login, but not each `input`. Raises `FrameMalformed`."""
    length_bytes = _ARRAY_LENGTH_BYTES.get(body[:1])
    if length_bytes and int.from_bytes(body[1 : 1 + length_bytes], "big") > REQUESTS_PER_FRAME_MAX:
        raise FrameMalformed(f"a frame has at most {REQUESTS_PER_FRAME_MAX:,} requests")
    try:
        return _requests.decode(body)
    except msgspec.MsgspecError, RecursionError, UnicodeDecodeError:
        raise FrameMalformed("not an array of requests") from None


def encode_replies[T](replies: Sequence[Reply[T]]) -> bytes:
    """Encodes replies as a whole frame."""
    return frame(_encoder.encode(replies))


def decode_replies(body: bytes) -> list[Reply[Raw]]:
    """Decodes a frame's body that a client received after login, but not each `body`. Raises `FrameMalformed`."""
    try:
        return _replies.decode(body)
    except msgspec.MsgspecError, RecursionError, UnicodeDecodeError:
        raise FrameMalformed("not an array of replies") from None


def decode_failure(body: bytes | Raw) -> Failure:
    """Decodes the body of a reply with `failed` set. Raises `FrameMalformed`."""
    try:
        return _failure.decode(body)
    except msgspec.MsgspecError, RecursionError, UnicodeDecodeError:
        raise FrameMalformed("not a failure") from None


def session_key(secret: str | bytes) -> bytes:
    """Derives the key K for the proofs of a login from the secret access key."""
    return hmac.digest(secret.encode() if isinstance(secret, str) else secret, SESSION_LABEL, "sha256")


def prove(key: bytes, side: Side, *, hello: Hello, challenge: Challenge, certificate_sha256: bytes) -> bytes:
    """Computes one side's proof.

    `certificate_sha256` is the fingerprint of the server's certificate on this connection (`certificate_fingerprint`).
    Parts of variable length have a length prefix, so that no two different logins give the same input to the HMAC.
    """
    key_id, region, node = hello.access_key_id.encode(), challenge.region.encode(), challenge.node.encode()
    said = (
        PROOF_LABEL,
        bytes([side]),
        _prefixed(key_id),
        hello.nonce,
        challenge.nonce,
        _prefixed(region),
        _prefixed(node),
        certificate_sha256,
    )
    return hmac.digest(key, b"".join(said), "sha256")


def verify_proof(given: bytes, expected: bytes) -> bool:
    """Compares two proofs in constant time."""
    return hmac.compare_digest(given, expected)


def certificate_fingerprint(certificate_der: bytes) -> bytes:
    """The SHA-256 of a certificate, as `prove` needs it."""
    return hashlib.sha256(certificate_der).digest()


def _prefixed(content: bytes) -> bytes:
    return len(content).to_bytes(2, "big") + content


class FrameSplitter:
    """Splits a stream of bytes into the bodies of frames. It buffers less than one frame of the longest length."""

    def __init__(self, frame_bytes_max: int) -> None:
        self.frame_bytes_max = frame_bytes_max
        """The maximum size of a frame's body. It is raised after login."""
        self._rest = bytearray()
        self._needed = LENGTH_BYTES
        """The length that `_rest` must reach before it is parsed again, so that a fragmented frame is parsed once."""

    @property
    def pending(self) -> int:
        """The number of bytes buffered of an incomplete frame."""
        return len(self._rest)

    def feed(self, content: bytes) -> list[bytes]:
        """Takes received bytes and returns the bodies of all frames that are now complete.

        Raises `FrameMalformed` if a frame is empty or too long.
        """
        if self._rest:
            self._rest += content
            if len(self._rest) < self._needed:
                return []
            content = bytes(self._rest)
            self._rest.clear()
        bodies = []
        start, end = 0, len(content)
        self._needed = LENGTH_BYTES
        while end - start >= LENGTH_BYTES:
            length = int.from_bytes(content[start : start + LENGTH_BYTES], "big")
            if not 0 < length <= self.frame_bytes_max:
                raise FrameMalformed(f"a frame of {length} bytes; 1 to {self.frame_bytes_max} are allowed")
            stop = start + LENGTH_BYTES + length
            if stop > end:
                self._needed = LENGTH_BYTES + length
                break
            bodies.append(content[start + LENGTH_BYTES : stop])
            start = stop
        if start < end:
            self._rest += content[start:] if start else content
        return bodies
