"""The key types and mechanisms of application keys, shared by clients, HSM nodes and tokens."""

from enum import IntFlag, StrEnum
from typing import Annotated, Final

from msgspec import Meta, Struct

DATA_BYTES_MAX: Final = 65_536
"""The maximum size of the plaintext, and of the additional data, in one operation."""
GCM_NONCE_BYTES: Final = 12
GCM_TAG_BYTES: Final = 16


class KeyType(StrEnum):
    RSA_2048 = "rsa-2048"
    RSA_3072 = "rsa-3072"
    RSA_4096 = "rsa-4096"
    P256 = "p-256"
    P384 = "p-384"
    P521 = "p-521"
    AES_128 = "aes-128"
    AES_192 = "aes-192"
    AES_256 = "aes-256"

    @property
    def bits(self) -> int:
        return int(self.partition("-")[2])

    @property
    def is_rsa(self) -> bool:
        return self.startswith("rsa-")

    @property
    def is_ec(self) -> bool:
        return self.startswith("p-")

    @property
    def is_aes(self) -> bool:
        return self.startswith("aes-")


class Usage(IntFlag):
    """The operations that a key allows. Operations with a public key need no HSM, so they have no flag."""

    SIGN = 1
    DECRYPT = 2
    DERIVE = 4
    ENCRYPT = 8


class Hash(StrEnum):
    """A hash function, by its name in `hashlib`."""

    SHA1 = "sha1"
    SHA224 = "sha224"
    SHA256 = "sha256"
    SHA384 = "sha384"
    SHA512 = "sha512"


HASH_BYTES: Final = {Hash.SHA1: 20, Hash.SHA224: 28, Hash.SHA256: 32, Hash.SHA384: 48, Hash.SHA512: 64}
DIGEST_INFO_PREFIXES: Final = {
    Hash.SHA1: bytes.fromhex("3021300906052b0e03021a05000414"),
    Hash.SHA224: bytes.fromhex("302d300d06096086480165030402040500041c"),
    Hash.SHA256: bytes.fromhex("3031300d060960864801650304020105000420"),
    Hash.SHA384: bytes.fromhex("3041300d060960864801650304020205000430"),
    Hash.SHA512: bytes.fromhex("3051300d060960864801650304020305000440"),
}
"""The DER that precedes the digest in a PKCS #1 v1.5 signature (RFC 8017, 9.2)."""


class Mechanism(StrEnum):
    """An operation with a private or secret key. The caller hashes the message, so that it may have any size."""

    RSA_PKCS1 = "rsa-pkcs1"
    """Signs `data`, normally a DigestInfo, with PKCS #1 v1.5 padding, like CKM_RSA_PKCS."""
    RSA_PSS = "rsa-pss"
    """Signs the digest `data`. Uses `hash`, also for MGF1, and `salt_bytes`."""
    ECDSA = "ecdsa"
    """Signs the digest `data`, of any length. The result is r ‖ s, each as long as the curve's order."""
    RSA_OAEP = "rsa-oaep"
    """Decrypts `data`. Uses `hash`, also for MGF1, and `aad` as the label."""
    ECDH = "ecdh"
    """Returns the x coordinate of the shared point. `data` is the peer's uncompressed point."""
    AES_GCM_ENCRYPT = "aes-gcm-encrypt"
    """Encrypts `data` with `nonce` and `aad`. The result is ciphertext ‖ tag 16."""
    AES_GCM_DECRYPT = "aes-gcm-decrypt"
    """Decrypts ciphertext ‖ tag 16 with `nonce` and `aad`."""


class Operation(Struct, frozen=True, array_like=True, gc=False):
    """A mechanism with its input and parameters."""

    mechanism: Mechanism
    data: Annotated[bytes, Meta(max_length=DATA_BYTES_MAX + GCM_TAG_BYTES)]
    hash: Hash = Hash.SHA256
    salt_bytes: Annotated[int, Meta(ge=0, le=512)] = 0
    nonce: Annotated[bytes, Meta(max_length=GCM_NONCE_BYTES)] = b""
    aad: Annotated[bytes, Meta(max_length=DATA_BYTES_MAX)] = b""

    def __repr__(self) -> str:
        return f"Operation({self.mechanism}, {len(self.data)} bytes)"


class ImportKey(Struct, frozen=True, array_like=True, gc=False):
    """A token's public key for wrapped imports.

    A wrapped key is RSA-OAEP of a new AES-256 key, followed by the key material under that AES key with AES key wrap
    with padding (RFC 5649), as in CKM_RSA_AES_KEY_WRAP. The material is PKCS #8 (DER), or the bytes of an AES key.
    """

    public_key: bytes
    """RSA, as SubjectPublicKeyInfo (DER)."""
    hash: Hash
    """The hash for OAEP and MGF1 that the token supports."""


USAGES: Final = {
    Mechanism.RSA_PKCS1: Usage.SIGN,
    Mechanism.RSA_PSS: Usage.SIGN,
    Mechanism.ECDSA: Usage.SIGN,
    Mechanism.RSA_OAEP: Usage.DECRYPT,
    Mechanism.ECDH: Usage.DERIVE,
    Mechanism.AES_GCM_ENCRYPT: Usage.ENCRYPT,
    Mechanism.AES_GCM_DECRYPT: Usage.DECRYPT,
}
"""The usage that each mechanism requires."""


def mechanisms_of(key_type: KeyType) -> tuple[Mechanism, ...]:
    if key_type.is_rsa:
        return Mechanism.RSA_PKCS1, Mechanism.RSA_PSS, Mechanism.RSA_OAEP
    if key_type.is_ec:
        return Mechanism.ECDSA, Mechanism.ECDH
    return Mechanism.AES_GCM_ENCRYPT, Mechanism.AES_GCM_DECRYPT


def possible_usage(key_type: KeyType) -> Usage:
    """Returns all usages that a key of this type can have."""
    return Usage(sum({USAGES[mechanism] for mechanism in mechanisms_of(key_type)}))
