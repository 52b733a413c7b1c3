"""Parses the digests of an audit trail, and verifies their signatures.

Anyone with write access to the store can put anything there, so these files are untrusted until verified.
"""

import zlib
from collections.abc import Iterable, Iterator
from hashlib import sha256
from io import BytesIO
from typing import Final

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.padding import PKCS1v15
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import load_pem_public_key
from msgspec import Struct

from keycluster.node.kms.audit.digests.content import string_to_sign
from keycluster.node.kms.audit.digests.signing_key import encode_public_key, fingerprint_of
from keycluster.trail.reading.files import inflate
from keycluster.trail.reading.sources import ROOT

FILE_BYTES_MAX: Final = 1 << 30
"""Maximum size of a file, both compressed and uncompressed."""
DIGEST_FILE_BYTES_MAX: Final = 64 << 20


class FileDamaged(Exception):
    """The file differs from the one that was delivered. The message describes how."""


class InvalidPublicKey(Exception):
    """The file isn't a public key that could have signed digests."""


class NamedLog(Struct, rename="camel", frozen=True, gc=False):
    """A digest's entry for one log file."""

    s3_object: str
    hash_value: str


class DigestFile(Struct, rename="camel", frozen=True):
    """A parsed digest."""

    aws_account_id: str
    digest_start_time: str
    digest_end_time: str
    digest_s3_bucket: str
    digest_s3_object: str
    digest_public_key_fingerprint: str
    previous_digest_s3_object: str | None
    previous_digest_hash_value: str | None
    previous_digest_signature: str | None
    log_files: tuple[NamedLog, ...]

    @property
    def previous(self) -> str | None:
        """The name of the previous digest, relative to the trail's root."""
        return None if self.previous_digest_s3_object is None else name_in_trail(self.previous_digest_s3_object)


_DIGEST: Final = msgspec.json.Decoder(DigestFile)


def name_in_trail(name: str) -> str:
    """Strips the bucket's prefix from an object name."""
    return name[max(0, name.rfind(ROOT)) :]


def unpack(content: bytes) -> bytes:
    """Decompresses a digest, which must be exactly one gzip member. Raises `FileDamaged`."""
    return b"".join(unpack_blocks(content, DIGEST_FILE_BYTES_MAX))


def unpack_blocks(content: bytes, bytes_max: int = FILE_BYTES_MAX) -> Iterator[bytes]:
    """Like `unpack`, for any file, block by block."""
    size, source = 0, BytesIO(content)
    try:
        for block in inflate(source):
            size += len(block)
            if size > bytes_max:
                raise FileDamaged(f"has more than {bytes_max:,} bytes when unpacked")
            yield block
    except zlib.error:
        raise FileDamaged("can't be unpacked") from None
    except EOFError:
        raise FileDamaged("was cut off") from None
    if source.tell() < len(content):
        raise FileDamaged("was changed: something was added at its end")


def decode_digest(content: bytes) -> DigestFile:
    """Decodes an uncompressed digest. Raises `FileDamaged`."""
    try:
        return _DIGEST.decode(content)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        raise FileDamaged("isn't a digest") from None


def load_public_keys(files: Iterable[bytes]) -> dict[str, RSAPublicKey]:
    """Loads RSA public keys from PEM files, and returns them by fingerprint. Raises `InvalidPublicKey`."""
    keys = {}
    for content in files:
        try:
            key = load_pem_public_key(content)
        except ValueError:
            raise InvalidPublicKey("this is not a public key in PEM format") from None
        if not isinstance(key, RSAPublicKey):
            raise InvalidPublicKey("this is not an RSA key")
        keys[fingerprint_of(encode_public_key(key))] = key
    return keys


def is_signed(digest: DigestFile, content: bytes, signature: str, key: RSAPublicKey) -> bool:
    """Whether `signature` is valid for this digest at its stated location. `content` is the uncompressed file."""
    place = f"{digest.digest_s3_bucket}/{digest.digest_s3_object}"
    signed = string_to_sign(digest.digest_end_time, place, content, digest.previous_digest_signature)
    try:
        return is_signature(bytes.fromhex(signature), signed, key)
    except ValueError:
        return False


def is_signature(signature: bytes, signed: bytes, key: RSAPublicKey) -> bool:
    try:
        key.verify(signature, signed, PKCS1v15(), SHA256())
    except InvalidSignature, ValueError:
        return False
    return True


def hash_of(content: bytes) -> str:
    return sha256(content).hexdigest()
