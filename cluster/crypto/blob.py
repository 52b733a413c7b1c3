"""Ciphertext blobs, version 1, as returned by Encrypt and GenerateDataKey (security.md, 4).

There are two suites. Suite 1 is for keys of the region. Each blob is encrypted under its own key, derived from the
backing key, a fresh salt and the encryption context. So no limit on the number of nonces is ever reached, and the
context needn't be part of the additional data.

    header     = version u8 (1) ‖ suite u8 (1) ‖ key id 17 ‖ backing key id 16 ‖ salt 16
    derived    = SP 800-108 counter mode, HMAC-SHA-256, 64 bytes: key 32 ‖ commitment 32
                 Label = b"keycluster/blob/1", Context = header ‖ SHA-256(canonical encryption context)
    additional = header ‖ nonce 12 ‖ commitment 32
    blob       = additional ‖ ciphertext length u16 ‖ ciphertext ‖ tag 16            (AES-256-GCM under key, nonce)

The commitment binds a blob to exactly one backing key and one context, which GCM alone doesn't guarantee. Salt and
nonce are 28 fresh random bytes for each blob, never from a pool, so that a cloned or restored node can't repeat them.

Suite 2 is for keys in a custom key store. Their HSMs do plain AES-256-GCM and count how often each key encrypts. The
context is additional data here, and nothing commits to the key.

    header     = version u8 (1) ‖ suite u8 (2) ‖ key id 17 ‖ backing key id 16
    additional = header ‖ canonical encryption context
    blob       = header ‖ ciphertext length u16 ‖ nonce 12 ‖ ciphertext ‖ tag 16

If the HSM cluster has a device key, the last three fields are encrypted again, and the length includes what that adds.

Every field has a fixed length or a length prefix, each value has one encoding, and trailing bytes are rejected.
docs/internals/formats.md, "Blob", has the layout byte by byte and the test vectors.
"""

import struct
from hashlib import sha256
from hmac import compare_digest
from typing import NamedTuple, NoReturn, cast, override

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.hmac import HMAC

from keycluster.cluster.crypto.encryption_context import EMPTY_CONTEXT
from keycluster.cluster.crypto.token import BACKING_KEY_BYTES, BACKING_KEY_ID_BYTES
from keycluster.cluster.types import KeyId
from keycluster.cluster.wire.key_ids import MULTI_REGION_PREFIX

FORMAT_VERSION = 1
SUITE_HMAC_SHA256_AES256_GCM = 1
SUITE_HSM_AES256_GCM = 2
RANDOM_BYTES = 28  # Salt 16, nonce 12.
PLAINTEXT_BYTES_MAX = 4_096  # AWS's limit. AWS's minimum is 1, so no blob has an empty ciphertext.

_SALT_BYTES, _NONCE_BYTES, _COMMITMENT_BYTES, _TAG_BYTES = 16, 12, 32, 16
_KEY_REFERENCE_BYTES = 17
_FIXED = struct.Struct(
    f">BB{_KEY_REFERENCE_BYTES}s{BACKING_KEY_ID_BYTES}s{_SALT_BYTES}x{_NONCE_BYTES}x{_COMMITMENT_BYTES}xH"
)
_HEADER_END = 2 + _KEY_REFERENCE_BYTES + BACKING_KEY_ID_BYTES + _SALT_BYTES
_NONCE_END = _HEADER_END + _NONCE_BYTES
_ADDITIONAL_END = _NONCE_END + _COMMITMENT_BYTES
_LENGTH = struct.Struct(">H")
_CIPHERTEXT_START = _ADDITIONAL_END + _LENGTH.size
BLOB_OVERHEAD = _CIPHERTEXT_START + _TAG_BYTES
BLOB_BYTES_MAX = BLOB_OVERHEAD + PLAINTEXT_BYTES_MAX  # 4,209, below the 6,144 that Decrypt accepts.

_START = bytes((FORMAT_VERSION, SUITE_HMAC_SHA256_AES256_GCM))
_STORE_START = bytes((FORMAT_VERSION, SUITE_HSM_AES256_GCM))
_STORE_HEADER_BYTES = 2 + _KEY_REFERENCE_BYTES + BACKING_KEY_ID_BYTES
_SEALED_START = _STORE_HEADER_BYTES + _LENGTH.size
STORE_BLOB_OVERHEAD = _SEALED_START + _NONCE_BYTES + _TAG_BYTES
_STORE_LENGTH_MAX = PLAINTEXT_BYTES_MAX + 44  # With a device key's id, IV and padding.
_EMPTY_DIGEST = sha256(EMPTY_CONTEXT).digest()

# SP 800-108, 4.1: block i is HMAC(backing key, [i] ‖ Label ‖ 0x00 ‖ Context ‖ [L]), [i] and [L] (in bits) as u32.
_BEFORE_KEY = b"\x00\x00\x00\x01keycluster/blob/1\x00"
_BEFORE_COMMITMENT = b"\x00\x00\x00\x02keycluster/blob/1\x00"
_LENGTH_IN_BITS = b"\x00\x00\x02\x00"

_KEY_ID_UUID, _KEY_ID_MULTI_REGION = 0, 1
_SHA256 = SHA256()
_NOT_KEYED = cast(HMAC, None)


class BlobMalformed(Exception):
    """The bytes are not a blob of this version."""

    def __init__(self) -> None:
        super().__init__("not a ciphertext blob")


class BlobUnverified(Exception):
    """The blob failed authentication: wrong backing key, wrong context or altered bytes. It doesn't say which."""

    def __init__(self) -> None:
        super().__init__("a ciphertext blob doesn't verify")


class Blob(NamedTuple):
    """A parsed blob of suite 1. Its ids are unauthenticated until the blob has been decrypted."""

    key_id: KeyId
    backing_key_id: bytes
    whole: bytes


class StoreBlob(NamedTuple):
    """A parsed blob of suite 2, for a key in a custom key store. Only the HSM can authenticate it."""

    key_id: KeyId
    backing_key_id: bytes
    header: bytes
    sealed: bytes
    """The HSM's output: nonce, ciphertext and tag."""


class BlobKey(msgspec.Struct, eq=False, gc=False):
    """A backing key prepared for use: holds its blob header prefix and an HMAC that is already keyed.

    Each blob needs two HMACs, and copying a keyed HMAC takes a third of the time of keying a new one. A node may hold
    very many of these objects, so the garbage collector doesn't track them.
    """

    key_id: KeyId
    backing_key_id: bytes
    backing: bytes
    """The 32 bytes of key material from the key token. Cleared after construction: only the HMAC retains the key."""
    _header: bytes = b""
    _mac: HMAC = _NOT_KEYED

    def __post_init__(self) -> None:
        backing, self.backing = self.backing, b""
        if len(backing) != BACKING_KEY_BYTES or len(self.backing_key_id) != BACKING_KEY_ID_BYTES:
            raise ValueError("a backing key has 32 bytes and its id 16")
        self._header = _START + key_reference(self.key_id) + self.backing_key_id
        self._mac = HMAC(backing, _SHA256)

    def encrypt(self, plaintext: bytes, context: bytes, random28: bytes) -> bytes:
        """Encrypts `plaintext`, 1 to 4,096 bytes, and returns the blob.

        `context` is the canonical encryption context. `random28` is 28 fresh random bytes that must never be reused.
        """
        if not 1 <= len(plaintext) <= PLAINTEXT_BYTES_MAX or len(random28) != RANDOM_BYTES:
            raise ValueError("a blob takes 1 to 4,096 bytes of plaintext and 28 random bytes")
        header = self._header + random28[:_SALT_BYTES]
        nonce = random28[_SALT_BYTES:]
        key, commitment = self._derive(header, context)
        additional = header + nonce + commitment
        sealed = AESGCM(key).encrypt(nonce, plaintext, additional)
        return additional + _LENGTH.pack(len(plaintext)) + sealed

    def decrypt(self, blob: Blob, context: bytes) -> bytes:
        """Returns the plaintext, or raises `BlobUnverified`. The work done is the same whichever check fails."""
        whole = blob.whole
        key, commitment = self._derive(whole[:_HEADER_END], context)
        committed = compare_digest(commitment, whole[_NONCE_END:_ADDITIONAL_END])
        try:
            plaintext = AESGCM(key).decrypt(
                whole[_HEADER_END:_NONCE_END], whole[_CIPHERTEXT_START:], whole[:_ADDITIONAL_END]
            )
        except InvalidTag:
            raise BlobUnverified from None
        if not committed:
            raise BlobUnverified
        return plaintext

    def _derive(self, header: bytes, context: bytes) -> tuple[bytes, bytes]:
        """Derives the blob's encryption key and its key commitment."""
        digest = _EMPTY_DIGEST if context == EMPTY_CONTEXT else sha256(context).digest()
        fixed = header + digest + _LENGTH_IN_BITS
        first, second = self._mac.copy(), self._mac.copy()
        first.update(_BEFORE_KEY + fixed)
        second.update(_BEFORE_COMMITMENT + fixed)
        return first.finalize(), second.finalize()

    @override
    def __repr__(self) -> str:
        return f"BlobKey(backing_key_id={self.backing_key_id.hex()})"

    @override
    def __reduce__(self) -> NoReturn:
        raise TypeError("a BlobKey is neither pickled nor copied")

    __copy__ = __reduce__


def store_blob_header(key_id: KeyId, backing_key_id: bytes) -> bytes:
    """Returns the header of a custom key store key's blobs. Their additional data is this header and the context."""
    if len(backing_key_id) != BACKING_KEY_ID_BYTES:
        raise ValueError("the id of a backing key has 16 bytes")
    return _STORE_START + key_reference(key_id) + backing_key_id


def store_blob(header: bytes, sealed: bytes) -> bytes:
    """Builds a suite 2 blob from its header and the HSM's output, `sealed` (nonce, ciphertext and tag)."""
    length = len(sealed) - _NONCE_BYTES - _TAG_BYTES
    if not 1 <= length <= _STORE_LENGTH_MAX:
        raise ValueError(f"a blob takes 1 to {_STORE_LENGTH_MAX:,} bytes of ciphertext")
    return header + _LENGTH.pack(length) + sealed


def parse_blob(whole: bytes) -> Blob | StoreBlob:
    """Parses a blob without verifying it. Raises `BlobMalformed`."""
    if whole.startswith(_STORE_START):
        return _parse_store_blob(whole)
    if not BLOB_OVERHEAD < len(whole) <= BLOB_BYTES_MAX:
        raise BlobMalformed
    version, suite, reference, backing_key_id, ciphertext_bytes = _FIXED.unpack_from(whole)
    if version != FORMAT_VERSION or suite != SUITE_HMAC_SHA256_AES256_GCM:
        raise BlobMalformed
    if ciphertext_bytes != len(whole) - BLOB_OVERHEAD:
        raise BlobMalformed
    return Blob(_referenced_key_id(reference), backing_key_id, whole)


def _parse_store_blob(whole: bytes) -> StoreBlob:
    length = len(whole) - STORE_BLOB_OVERHEAD
    if not 1 <= length <= _STORE_LENGTH_MAX or _LENGTH.unpack_from(whole, _STORE_HEADER_BYTES) != (length,):
        raise BlobMalformed
    key_id = _referenced_key_id(whole[2 : 2 + _KEY_REFERENCE_BYTES])
    header = whole[:_STORE_HEADER_BYTES]
    return StoreBlob(key_id, header[2 + _KEY_REFERENCE_BYTES :], header, whole[_SEALED_START:])


def key_reference(key_id: KeyId) -> bytes:
    """Encodes a key id in 17 bytes: its kind (0: a UUID, 1: "mrk-" and 32 hexadecimal digits), then its 128 bits.

    Each id has exactly one encoding. Raises `ValueError` if `key_id` is not a key id.
    """
    kind = _KEY_ID_MULTI_REGION if key_id.startswith(MULTI_REGION_PREFIX) else _KEY_ID_UUID
    digits = key_id[len(MULTI_REGION_PREFIX) :] if kind == _KEY_ID_MULTI_REGION else key_id.replace("-", "")
    reference = bytes((kind,)) + bytes.fromhex(digits)
    if len(reference) != _KEY_REFERENCE_BYTES or _referenced_key_id(reference) != key_id:
        raise ValueError(f"{key_id!r} is not a key id")
    return reference


def _referenced_key_id(reference: bytes) -> KeyId:
    digits = reference[1:].hex()
    if reference[0] == _KEY_ID_UUID:
        return KeyId(f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}")
    if reference[0] == _KEY_ID_MULTI_REGION:
        return KeyId(MULTI_REGION_PREFIX + digits)
    raise BlobMalformed
