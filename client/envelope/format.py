"""The header of an AWS Encryption SDK message, format version 2.

`version 2 ‖ suite 2 ‖ message id 32 ‖ context ‖ encrypted data keys ‖ content type 1 ‖ frame length 4 ‖ commitment 32`
is the header's body, all numbers big-endian; the authentication tag (16 bytes) over it follows.

The sender of a message chooses all of its lengths, and the header isn't authenticated before a data key is unwrapped.
So each length has a limit here, which is checked before anything of that length is awaited.
Source: https://docs.aws.amazon.com/encryption-sdk/latest/developer-guide/message-format.html
"""

import struct
from collections.abc import Mapping
from enum import IntEnum
from typing import NoReturn

from msgspec import Struct

from keycluster.client.errors import EnvelopeError

_BLOB_STARTS = (b"\x01\x01", b"\x01\x02")  # Of a ciphertext from Encrypt. A message of version 1 begins with 01 80.
VERSION = 2
MESSAGE_ID_BYTES = 32
COMMITMENT_BYTES = 32
NONCE_BYTES = 12
TAG_BYTES = 16
PROVIDER = b"aws-kms"
PUBLIC_KEY_NAME = "aws-crypto-public-key"  # In a signed message's context; the value is the compressed point, Base64.
RESERVED_PREFIX = "aws-crypto-"

CONTEXT_BYTES_MAX = 0xFFFF  # Its length is a u16.
KEYS_MAX = 32  # Decrypting may take one call for each. AWS's SDK has no limit unless it is given one.
KEY_PART_BYTES_MAX = 8192  # For provider, provider info and encrypted key each. KMS ciphertexts have 6,144 at most.
FRAME_BYTES_DEFAULT = 64 * 1024  # AWS's 4 KiB would end at 2^32 frames = 16 TiB; this ends at 256 TiB, and is quicker.
FRAME_BYTES_MAX_DEFAULT = 32 * 1024 * 1024  # A whole frame is held in memory until its tag has verified.
FRAME_BYTES_MAX = 0x7FFF_FFFF  # AWS's limit.
FRAME_OVERHEAD = 4 + NONCE_BYTES + TAG_BYTES  # Of a regular frame: sequence number ‖ nonce ‖ … ‖ tag.
FRAMES_MAX = 0xFFFF_FFFE  # 0xFFFFFFFF in place of a sequence number marks the last frame.


class Suite(IntEnum):
    """The algorithms that protect a message: AES-256-GCM, HKDF-SHA-512 and a commitment to the key in both suites.

    `SIGNED` adds an ECDSA P-384 signature under a key generated per message. So a principal that may only decrypt can't
    forge messages. (AWS: AES_256_GCM_HKDF_SHA512_COMMIT_KEY_ECDSA_P384 and AES_256_GCM_HKDF_SHA512_COMMIT_KEY.)
    """

    UNSIGNED = 0x0478
    SIGNED = 0x0578


class ContentType(IntEnum):
    SINGLE = 1  # One block without frames. AWS's SDKs can still write it; this client only reads it.
    FRAMED = 2


class EncryptedDataKey(Struct, frozen=True):
    provider: bytes
    provider_info: bytes  # For aws-kms the ARN of the key.
    ciphertext: bytes


class Header(Struct, frozen=True):
    suite: Suite
    message_id: bytes
    context: Mapping[str, str]  # With the reserved public key.
    keys: tuple[EncryptedDataKey, ...]
    content_type: ContentType
    frame_bytes: int  # 0 where there are no frames.
    commitment: bytes

    def encode(self) -> bytes:
        """Encodes the header body, which the tag authenticates. Raises `EnvelopeError` if a limit is exceeded."""
        context = encode_context(self.context)
        if not 0 < len(self.keys) <= KEYS_MAX:
            raise EnvelopeError(f"a message has 1 to {KEYS_MAX} encrypted data keys, not {len(self.keys)}")
        return b"".join(
            [
                struct.pack(">BH", VERSION, self.suite),
                self.message_id,
                _prefixed(context, CONTEXT_BYTES_MAX, "encryption context"),
                struct.pack(">H", len(self.keys)),
                *(
                    _prefixed(part, KEY_PART_BYTES_MAX, "encrypted data key")
                    for key in self.keys
                    for part in (key.provider, key.provider_info, key.ciphertext)
                ),
                struct.pack(">BI", self.content_type, self.frame_bytes),
                self.commitment,
            ]
        )


def _prefixed(part: bytes, bytes_max: int, what: str) -> bytes:
    if len(part) > bytes_max:
        raise EnvelopeError(f"the {what} has {len(part)} bytes; {bytes_max} is the limit")
    return struct.pack(">H", len(part)) + part


def encode_context(context: Mapping[str, str]) -> bytes:
    """Encodes the pair count, then each name and value with a u16 length, sorted by the names' UTF-8 bytes. An empty
    context is encoded as no bytes."""
    if not context:
        return b""
    try:
        pairs = sorted((name.encode(), value.encode()) for name, value in context.items())
    except UnicodeEncodeError:
        raise EnvelopeError("the encryption context has a lone surrogate, which UTF-8 can't encode") from None
    parts = [struct.pack(">H", min(len(pairs), 0xFFFF))]
    for pair in pairs:
        parts += [_prefixed(part, CONTEXT_BYTES_MAX, "encryption context") for part in pair]
    encoded = b"".join(parts)
    if len(encoded) > CONTEXT_BYTES_MAX:
        raise EnvelopeError(f"the encryption context has {len(encoded)} bytes; {CONTEXT_BYTES_MAX} is the limit")
    return encoded


class Incomplete(Exception):
    """The header is incomplete. `needed` is a lower bound on its total length."""

    def __init__(self, needed: int) -> None:
        super().__init__(needed)
        self.needed = needed


class _Cursor:
    """Reads fields one after the other. Raises `Incomplete` at the end of the bytes; callers check the values."""

    def __init__(self, content: bytes) -> None:
        self.content = content
        self.at = 0

    def take(self, count: int) -> bytes:
        end = self.at + count
        if end > len(self.content):
            raise Incomplete(end)
        taken = self.content[self.at : end]
        self.at = end
        return taken

    def number(self, count: int) -> int:
        return int.from_bytes(self.take(count), "big")

    def part(self, bytes_max: int, what: str) -> bytes:
        count = self.number(2)
        if count > bytes_max:
            raise EnvelopeError(f"the {what} has {count} bytes; {bytes_max} is the limit")
        return self.take(count)


def reject_ciphertext_blob(content: bytes) -> None:
    if content[:2] in _BLOB_STARTS:
        raise EnvelopeError("this looks like a ciphertext from `encrypt`, not an envelope message: use `decrypt`")


def decode_header(content: bytes) -> tuple[Header, int]:
    """Parses the header at the start of a message. Returns it and the length of its body in bytes.

    Raises `Incomplete` if more bytes are needed, and `EnvelopeError` as soon as the input is invalid.
    """
    reject_ciphertext_blob(content)
    cursor = _Cursor(content)
    suite = _read_suite(cursor)
    message_id = cursor.take(MESSAGE_ID_BYTES)
    context = decode_context(cursor.part(CONTEXT_BYTES_MAX, "encryption context"))
    keys = _read_keys(cursor)
    content_type, frame_bytes = _read_framing(cursor)
    header = Header(suite, message_id, context, keys, content_type, frame_bytes, cursor.take(COMMITMENT_BYTES))
    return header, cursor.at


def _read_suite(cursor: _Cursor) -> Suite:
    version = cursor.number(1)
    if version == 1:
        raise EnvelopeError("this message is of format version 1, which has no key commitment and is not supported")
    if version != VERSION:
        raise EnvelopeError("this is not an AWS Encryption SDK message of format version 2")
    suite = cursor.number(2)
    try:
        return Suite(suite)
    except ValueError:
        raise EnvelopeError(
            f"the message names algorithm suite 0x{suite:04x}, which format version 2 doesn't have"
        ) from None


def _read_keys(cursor: _Cursor) -> tuple[EncryptedDataKey, ...]:
    count = cursor.number(2)
    if not 0 < count <= KEYS_MAX:
        raise EnvelopeError(f"the message has {count} encrypted data keys; 1 to {KEYS_MAX} are supported")
    what = "encrypted data key"
    return tuple(
        EncryptedDataKey(*(cursor.part(KEY_PART_BYTES_MAX, what) for _ in ("provider", "info", "ciphertext")))
        for _ in range(count)
    )


def _read_framing(cursor: _Cursor) -> tuple[ContentType, int]:
    code = cursor.number(1)
    frame_bytes = cursor.number(4)
    if code == ContentType.FRAMED and 0 < frame_bytes <= FRAME_BYTES_MAX:
        return ContentType.FRAMED, frame_bytes
    if code == ContentType.SINGLE and frame_bytes == 0:
        return ContentType.SINGLE, 0
    raise EnvelopeError(f"the message has content type {code} with a frame length of {frame_bytes}")


def decode_context(encoded: bytes) -> dict[str, str]:
    """Decodes the pairs in the message's order, because AWS's SDKs sort differently. Rejects a duplicate name."""
    if not encoded:
        return {}
    cursor = _Cursor(encoded)
    context: dict[str, str] = {}
    try:
        count = cursor.number(2)
        for _ in range(count):
            name, value = (cursor.part(CONTEXT_BYTES_MAX, "encryption context").decode() for _ in ("name", "value"))
            if name in context:
                _refuse_context()
            context[name] = value
    except Incomplete, UnicodeDecodeError:
        _refuse_context()
    if count == 0 or cursor.at != len(encoded):
        _refuse_context()
    return context


def _refuse_context() -> NoReturn:
    raise EnvelopeError("the message's encryption context is malformed") from None


_FRAME_LABEL = b"AWSKMSEncryptionClient Frame"
_LAST_FRAME_LABEL = b"AWSKMSEncryptionClient Final Frame"
_SINGLE_LABEL = b"AWSKMSEncryptionClient Single Block"
LAST_FRAME = b"\xff\xff\xff\xff"


def frame_aad(message_id: bytes, sequence: int, count: int) -> bytes:
    """The additional data under a frame's tag: message id, a label for frames before the last, number and length."""
    return message_id + _FRAME_LABEL + struct.pack(">IQ", sequence, count)


def last_frame_aad(message_id: bytes, sequence: int, count: int) -> bytes:
    return message_id + _LAST_FRAME_LABEL + struct.pack(">IQ", sequence, count)


def single_aad(message_id: bytes, count: int) -> bytes:
    return message_id + _SINGLE_LABEL + struct.pack(">IQ", 1, count)


def frame_nonce(sequence: int) -> bytes:
    """The padded sequence number. It is unique, since each message has a key of its own. 0 is for the header's tag."""
    return sequence.to_bytes(NONCE_BYTES, "big")
