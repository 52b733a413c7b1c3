"""Import tokens, and the unwrapping of imported key material (docs/internals/formats.md, "Import token").

    version 1 byte (2) ‖ wrapping algorithm 1 ‖ bits of the wrapping key u16 ‖ valid to u64 ‖ blob      (big-endian)

The blob (`blob.py`) contains the private wrapping key, and uses the preceding bytes as its encryption context. Its
backing key is used for this token only, and is stored in the KMS key's row until the token expires. So any node can
open the token, even after a domain key rotation, and none can once it has expired.
"""

import struct
from hashlib import sha256
from typing import Final, NamedTuple

from cryptography.hazmat.primitives.keywrap import InvalidUnwrap, aes_key_unwrap_with_padding

from keycluster.cluster.crypto.blob import Blob, BlobKey, BlobMalformed, BlobUnverified, parse_blob
from keycluster.cluster.crypto.key_pairs import PrivateKey, decrypt
from keycluster.cluster.key_specs import KEY_SPECS, KeySpec
from keycluster.cluster.types import ClusterTime, KeyId

FORMAT_VERSION: Final = 2
WRAPPING_ALGORITHMS: Final = (
    "RSAES_OAEP_SHA_1",
    "RSAES_OAEP_SHA_256",
    "RSA_AES_KEY_WRAP_SHA_1",
    "RSA_AES_KEY_WRAP_SHA_256",
)
"""A token stores its algorithm as an index into this tuple."""

_HEADER: Final = struct.Struct(">BBHQ")
_FINGERPRINT_LABEL: Final = b"keycluster/imported-material/2"


class ImportToken(NamedTuple):
    """A parsed import token. Its fields are unauthenticated until `open_import_token` succeeds."""

    algorithm: str
    wrapping_spec: KeySpec
    valid_to: ClusterTime
    blob: Blob


def make_import_token(
    under: BlobKey, wrapping_key: PrivateKey, algorithm: str, valid_to: ClusterTime, random28: bytes
) -> bytes:
    header = _header(algorithm, wrapping_key.spec, valid_to)
    return header + under.encrypt(wrapping_key.der, header, random28)


def parse_import_token(token: bytes) -> ImportToken | None:
    """Parses an import token without authenticating it. Returns None if it is malformed."""
    try:
        version, place, bits, valid_to = _HEADER.unpack_from(token)
        algorithm, spec, blob = WRAPPING_ALGORITHMS[place], KEY_SPECS[f"RSA_{bits}"], parse_blob(token[_HEADER.size :])
    except struct.error, LookupError, BlobMalformed:
        return None
    return (
        ImportToken(algorithm, spec, valid_to, blob) if version == FORMAT_VERSION and isinstance(blob, Blob) else None
    )


def open_import_token(token: ImportToken, under: BlobKey) -> PrivateKey | None:
    """Decrypts the token's private wrapping key. Returns None if the token was altered."""
    header = _header(token.algorithm, token.wrapping_spec, token.valid_to)
    try:
        return PrivateKey(token.wrapping_spec, under.decrypt(token.blob, header))
    except BlobUnverified:
        return None


def _header(algorithm: str, wrapping_spec: KeySpec, valid_to: ClusterTime) -> bytes:
    return _HEADER.pack(FORMAT_VERSION, WRAPPING_ALGORITHMS.index(algorithm), wrapping_spec.size, valid_to)


def wraps_directly(algorithm: str) -> bool:
    """Whether RSA encrypts the key material itself, rather than an AES key that wraps the material (RFC 5649)."""
    return algorithm.startswith("RSAES_")


def unwrap_material(wrapping_key: PrivateKey, algorithm: str, wrapped: bytes) -> bytes | None:
    """Unwraps imported key material. Returns None on any failure, without revealing the cause."""
    if wraps_directly(algorithm):
        return decrypt(wrapping_key, algorithm, wrapped)
    rsa_bytes = wrapping_key.spec.size // 8
    aes_key = decrypt(wrapping_key, algorithm, wrapped[:rsa_bytes])
    try:
        return None if aes_key is None else aes_key_unwrap_with_padding(aes_key, wrapped[rsa_bytes:])
    except InvalidUnwrap, ValueError:
        return None


def fingerprint(key_id: KeyId, material: bytes) -> bytes:
    """Returns the hash that a reimport must match. Pass a key pair's public key, whose encoding is unique."""
    return sha256(_FINGERPRINT_LABEL + key_id.encode() + material).digest()
