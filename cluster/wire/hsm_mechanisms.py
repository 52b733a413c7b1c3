"""The key types and algorithms (mechanisms) that an HSM cluster offers to its crypto users.

Clients, HSM nodes and tokens share these definitions.
"""

from enum import IntFlag, StrEnum
from typing import Annotated, Final, override

from msgspec import Meta, Struct

DATA_BYTES_MAX: Final = 65_536
"""The maximum size of the plaintext, and of the additional data, in one operation."""
GCM_NONCE_BYTES: Final = 12
GCM_TAG_BYTES: Final = 16
AES_BLOCK_BYTES: Final = 16
MAC_BYTES_MAX: Final = 64
HMAC_KEY_BYTES: Final = 64
"""The size of every HMAC key in a token. HMAC pads a key with zeros to at least this size (RFC 2104), so a shorter key
that is imported with that padding gives the same MACs."""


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
    SECP256K1 = "secp256k1"
    HMAC = "hmac"

    @property
    def bits(self) -> int:
        return int(self.partition("-")[2] or (8 * HMAC_KEY_BYTES if self is KeyType.HMAC else 256))

    @property
    def is_rsa(self) -> bool:
        return self.startswith("rsa-")

    @property
    def is_ec(self) -> bool:
        return self.startswith(("p-", "secp"))

    @property
    def is_aes(self) -> bool:
        return self.startswith("aes-")

    @property
    def is_symmetric(self) -> bool:
        return self.startswith(("aes-", "hmac"))


CURVE_OIDS: Final = {
    KeyType.P256: bytes.fromhex("06082a8648ce3d030107"),
    KeyType.P384: bytes.fromhex("06052b81040022"),
    KeyType.P521: bytes.fromhex("06052b81040023"),
    KeyType.SECP256K1: bytes.fromhex("06052b8104000a"),
}
"""Each curve's OID in DER, which is its CKA_EC_PARAMS."""


class Usage(IntFlag):
    """The operations that a key allows. Operations with a public key need no HSM, so they have no flag."""

    SIGN = 1
    DECRYPT = 2
    DERIVE = 4
    ENCRYPT = 8
    VERIFY = 16
    """Verifies a MAC."""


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
    """An algorithm that an HSM runs with a private or secret key.

    For a signature, the client hashes the message first, so the message can have any size.
    """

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
    RSA_PKCS1_DECRYPT = "rsa-pkcs1-decrypt"
    """Decrypts `data`. For bad padding, a token either fails or returns random bytes (implicit rejection)."""
    AES_CBC_ENCRYPT = "aes-cbc-encrypt"
    """Encrypts whole blocks, without padding. `nonce` is the IV."""
    AES_CBC_DECRYPT = "aes-cbc-decrypt"
    AES_CTR_ENCRYPT = "aes-ctr-encrypt"
    """Encrypts `data`. `nonce` is the first counter block, a 128-bit number that must not overflow."""
    AES_CTR_DECRYPT = "aes-ctr-decrypt"
    HMAC_SIGN = "hmac-sign"
    """Returns the MAC of the message `data`, with `hash`."""
    HMAC_VERIFY = "hmac-verify"
    """Verifies message ‖ MAC, with `hash`. The result is empty, and a wrong MAC is an invalid ciphertext."""


class Operation(Struct, frozen=True, array_like=True, gc=False):
    """A mechanism with its input and parameters."""

    mechanism: Mechanism
    data: Annotated[bytes, Meta(max_length=DATA_BYTES_MAX + MAC_BYTES_MAX)]
    hash: Hash = Hash.SHA256
    salt_bytes: Annotated[int, Meta(ge=0, le=512)] = 0
    nonce: Annotated[bytes, Meta(max_length=AES_BLOCK_BYTES)] = b""
    aad: Annotated[bytes, Meta(max_length=DATA_BYTES_MAX)] = b""

    @override
    def __repr__(self) -> str:
        return f"Operation({self.mechanism}, {len(self.data)} bytes)"


class ImportKey(Struct, frozen=True, array_like=True, gc=False):
    """The public key under which a client wraps key material to import it into an HSM.

    The format is that of CKM_RSA_AES_KEY_WRAP, and has two parts. The first is a fresh AES-256 key, encrypted under
    this public key with RSA-OAEP. The second is the key material, wrapped under the AES key with AES key wrap with
    padding (RFC 5649). The material is a private key in PKCS #8 (DER), or the bytes of a secret key.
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
    Mechanism.RSA_PKCS1_DECRYPT: Usage.DECRYPT,
    Mechanism.AES_CBC_ENCRYPT: Usage.ENCRYPT,
    Mechanism.AES_CBC_DECRYPT: Usage.DECRYPT,
    Mechanism.AES_CTR_ENCRYPT: Usage.ENCRYPT,
    Mechanism.AES_CTR_DECRYPT: Usage.DECRYPT,
    Mechanism.HMAC_SIGN: Usage.SIGN,
    Mechanism.HMAC_VERIFY: Usage.VERIFY,
}
"""The usage that each mechanism requires."""
CBC: Final = (Mechanism.AES_CBC_ENCRYPT, Mechanism.AES_CBC_DECRYPT)
CTR: Final = (Mechanism.AES_CTR_ENCRYPT, Mechanism.AES_CTR_DECRYPT)


def mechanisms_of(key_type: KeyType) -> tuple[Mechanism, ...]:
    if key_type.is_rsa:
        return Mechanism.RSA_PKCS1, Mechanism.RSA_PSS, Mechanism.RSA_OAEP, Mechanism.RSA_PKCS1_DECRYPT
    if key_type.is_ec:
        return Mechanism.ECDSA, Mechanism.ECDH
    if key_type is KeyType.HMAC:
        return Mechanism.HMAC_SIGN, Mechanism.HMAC_VERIFY
    return Mechanism.AES_GCM_ENCRYPT, Mechanism.AES_GCM_DECRYPT, *CBC, *CTR


def possible_usage(key_type: KeyType) -> Usage:
    """Returns all usages that a key of this type can have."""
    return Usage(sum({USAGES[mechanism] for mechanism in mechanisms_of(key_type)}))
