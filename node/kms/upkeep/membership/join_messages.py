"""The two messages of a join: the new node's request and the region's response (security.md, 8).

They are exchanged on the native port, before any login.

    request  = msgpack [body, proof]        body = msgpack of `JoinRequest`
    response = msgpack [body, proof]        body = msgpack of `Admission`

    K              = HMAC-SHA-256(token secret, "keycluster-join-1")
    joiner's proof = HMAC(K, label ‖ 1 ‖ SHA-256(server's certificate) ‖ body)
    region's proof = HMAC(K, label ‖ 2 ‖ SHA-256(server's certificate) ‖ SHA-256(request) ‖ body)

The token's secret is never sent. A man in the middle has to present a different certificate, so neither proof verifies
at the other end. An attacker who replays a request gets a response whose domain keys only the original joiner can
unwrap. They can't substitute another `answer_key` even with the token, because the joiner has signed it.

A *preview* may precede the join. It has the same form, with the bodies `PreviewRequest` and
`Preview` and the sides 3 and 4, and doesn't use up the token.
"""

import hashlib
import hmac
from enum import IntEnum
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from keycluster.cluster.schema.region.members import TOKEN_ID_BYTES, MemberRole
from keycluster.cluster.types import NodeId
from keycluster.cluster.versions import Since, encode
from keycluster.cluster.wire.frames import GREETING_BYTES_MAX
from keycluster.node.common.seals.sealing import Contact, GenerationNumber
from keycluster.node.kms.upkeep.consensus.peer_link import LeaseTiming
from keycluster.node.kms.upkeep.membership.join_token import SECRET_BYTES

VERSION = 1
"""Format version of an `Admission`. The version in a request has a different meaning: see `JoinRequest`."""
VERSION_MAX = 2**32 - 1  # The largest version that the log can store.
NONCE_BYTES = 32
PROOF_BYTES = 32
WRAP_KEY_BYTES = 32
ANSWER_KEY_BYTES_MAX = 1_216
SIGNATURE_BYTES_MAX = 72  # ECDSA with P-256, in DER.

PAYLOAD_BYTES_MAX = GREETING_BYTES_MAX - 16
"""The largest payload that fits in a pre-login frame, allowing for the frame's own overhead."""

SESSION_LABEL = b"keycluster-join-1"
PROOF_LABEL = b"keycluster/join/1"
SIGNATURE_LABEL = b"keycluster/join-request/1"

Text = Annotated[str, Meta(min_length=1, max_length=64)]
AddressText = Annotated[str, Meta(min_length=1, max_length=300)]
PublicKey = Annotated[bytes, Meta(min_length=1, max_length=200)]  # EC P-256 has 91 bytes.
Certificate = Annotated[bytes, Meta(min_length=1, max_length=4_096)]


class JoinMalformed(Exception):
    """The bytes are not an authentic join request or response of this version.

    The message quotes nothing from them except the version.
    """


class Side(IntEnum):
    """The party that computes a proof in a join: the new node or the region."""

    JOINER = 1
    REGION = 2
    PREVIEWING_JOINER = 3
    PREVIEWING_REGION = 4


class JoinRequest(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The body of a join request: the new node, its requested role and AZ, and the public keys to pin."""

    version: Annotated[int, Meta(ge=1, le=VERSION_MAX)]
    """The newest version that the new node's release supports (`cluster/versions.py`)."""
    token_id: Annotated[bytes, Meta(min_length=TOKEN_ID_BYTES, max_length=TOKEN_ID_BYTES)]
    nonce: Annotated[bytes, Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
    region: Text
    node: Annotated[NodeId, Meta(min_length=1, max_length=64)]
    az: Text
    role: MemberRole
    peer_public_key: PublicKey
    native_public_key: PublicKey
    wrap_public_key: Annotated[bytes, Meta(min_length=WRAP_KEY_BYTES, max_length=WRAP_KEY_BYTES)]
    peer_address: AddressText
    native_address: AddressText
    aws_address: AddressText
    timing: LeaseTiming
    answer_key: Annotated[bytes, Meta(max_length=ANSWER_KEY_BYTES_MAX), Since(2)] = b""
    """Ephemeral public key to which the response's domain keys are wrapped. The joiner never stores the pair, so a
    recorded join can't be decrypted later."""
    signature: Annotated[bytes, Meta(max_length=SIGNATURE_BYTES_MAX), Since(6)] = b""
    """The signature of `signed_content` by the private key of `peer_public_key`."""

    @property
    def signed_content(self) -> bytes:
        return SIGNATURE_LABEL + encode(msgspec.structs.replace(self, signature=b""))


class Admission(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The body of a join response: certificates, CAs, the domain keys wrapped to the joiner, and other members."""

    version: int
    peer_certificate: Certificate
    native_certificate: Certificate
    peer_ca: Certificate
    client_ca: Certificate
    wraps: tuple[tuple[GenerationNumber, bytes], ...]
    contacts: tuple[Contact, ...]


class PreviewRequest(Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag="preview"):
    """Asks for the settings that a new node needs in its configuration."""

    token_id: Annotated[bytes, Meta(min_length=TOKEN_ID_BYTES, max_length=TOKEN_ID_BYTES)]
    nonce: Annotated[bytes, Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
    node: Text
    """The name that the new node would like."""
    key: Annotated[str, Meta(max_length=2_048), Since(5)] = ""
    """The KMS key with which the new node's bucket encrypts."""


class Preview(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The region that a token admits to, and the responding node's share of the configuration. It has no secret."""

    region: Text
    az: Text
    role: MemberRole
    node: Text
    """The requested name or, if a member has ever had that, an unused one."""
    client_ca: Certificate
    peer_addresses: tuple[AddressText, ...]
    settings: str
    """The settings that all nodes should have alike (`shared_settings.py`), as a JSON object."""
    variables: tuple[tuple[str, str], ...]
    """The environment variables that locate the buckets."""
    has_key: Annotated[bool, Since(5)] = False
    """Whether the request's `key` is one of the region's own."""


class _Proven(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    body: bytes
    proof: Annotated[bytes, Meta(min_length=PROOF_BYTES, max_length=PROOF_BYTES)]


_encoder = msgspec.msgpack.Encoder()
_proven: msgspec.msgpack.Decoder[_Proven] = msgspec.msgpack.Decoder(_Proven)
_requests: msgspec.msgpack.Decoder[JoinRequest] = msgspec.msgpack.Decoder(JoinRequest)
_admissions: msgspec.msgpack.Decoder[Admission] = msgspec.msgpack.Decoder(Admission)
_preview_requests: msgspec.msgpack.Decoder[PreviewRequest] = msgspec.msgpack.Decoder(PreviewRequest)
_previews: msgspec.msgpack.Decoder[Preview] = msgspec.msgpack.Decoder(Preview)


def ask(request: JoinRequest | PreviewRequest, *, secret: bytes, server_certificate: bytes) -> bytes:
    """Encodes a join request with its proof. `server_certificate` (DER) is the one that the server presented in TLS."""
    body = encode(request)
    side = Side.JOINER if isinstance(request, JoinRequest) else Side.PREVIEWING_JOINER
    return _encoder.encode(_Proven(body, _prove(secret, side, server_certificate, body)))


def read_question(question: bytes) -> JoinRequest:
    """Decodes a join request without verifying its proof, since the request names the token needed to verify it.

    Raises `JoinMalformed`.
    """
    return _decode(_requests, _open(question).body)


def read_preview_request(question: bytes) -> PreviewRequest | None:
    """Decodes the request for a preview without verifying its proof. Returns None for any other bytes."""
    try:
        return _decode(_preview_requests, _open(question).body)
    except JoinMalformed:
        return None


def is_question_proven(question: bytes, *, secret: bytes, server_certificate: bytes) -> bool:
    """Whether the joiner holds the token's secret and saw this server's certificate. Compares in constant time."""
    proven = _open(question)
    side = Side.JOINER if read_preview_request(question) is None else Side.PREVIEWING_JOINER
    expected = _prove(secret, side, server_certificate, proven.body)
    return hmac.compare_digest(proven.proof, expected)


def answer(response: Admission | Preview, *, question: bytes, secret: bytes, server_certificate: bytes) -> bytes:
    """Encodes the response to a join request, with its proof. Raises `JoinMalformed` if it doesn't fit in a frame."""
    body = encode(response) if isinstance(response, Preview) else _encoder.encode(response)
    side = Side.REGION if isinstance(response, Admission) else Side.PREVIEWING_REGION
    proof = _prove(secret, side, server_certificate, hashlib.sha256(question).digest() + body)
    payload = _encoder.encode(_Proven(body, proof))
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise JoinMalformed(f"the join response has {len(payload)} bytes; the limit is {PAYLOAD_BYTES_MAX}")
    return payload


def read_answer(payload: bytes, *, question: bytes, secret: bytes, server_certificate: bytes) -> Admission:
    """Verifies a join response's proof, and only then decodes the admission. Raises `JoinMalformed`."""
    admission = _decode(_admissions, _verified_body(payload, Side.REGION, question, secret, server_certificate))
    if admission.version != VERSION:
        raise JoinMalformed(f"unsupported join response version {admission.version}")
    return admission


def read_preview(payload: bytes, *, question: bytes, secret: bytes, server_certificate: bytes) -> Preview:
    """Verifies a preview's proof, and only then decodes it. Raises `JoinMalformed`."""
    return _decode(_previews, _verified_body(payload, Side.PREVIEWING_REGION, question, secret, server_certificate))


def _verified_body(payload: bytes, side: Side, question: bytes, secret: bytes, server_certificate: bytes) -> bytes:
    proven = _open(payload)
    expected = _prove(secret, side, server_certificate, hashlib.sha256(question).digest() + proven.body)
    if not hmac.compare_digest(proven.proof, expected):
        raise JoinMalformed("the response is not from the token's region")
    return proven.body


def _prove(secret: bytes, side: Side, server_certificate: bytes, said: bytes) -> bytes:
    if len(secret) != SECRET_BYTES:
        raise ValueError(f"a join token's secret has {SECRET_BYTES} bytes, not {len(secret)}")
    key = hmac.digest(secret, SESSION_LABEL, "sha256")
    certificate_hash = hashlib.sha256(server_certificate).digest()
    return hmac.digest(key, PROOF_LABEL + bytes((side,)) + certificate_hash + said, "sha256")


def _open(payload: bytes) -> _Proven:
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise JoinMalformed(f"the message is too long ({len(payload)} bytes)")
    try:
        proven = _proven.decode(payload)
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        raise JoinMalformed("not a join message") from None
    if _encoder.encode(proven) != payload:  # Requiring the canonical encoding rules out hidden extra bytes.
        raise JoinMalformed("the message is not canonically encoded")
    return proven


def _decode[BodyType: (JoinRequest, Admission, PreviewRequest, Preview)](
    decoder: msgspec.msgpack.Decoder[BodyType], body: bytes
) -> BodyType:
    try:
        decoded = decoder.decode(body)
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        raise JoinMalformed("not a join message") from None
    if encode(decoded) != body:
        raise JoinMalformed("the message is not canonically encoded")
    return decoded
