"""The RSA key that signs a region's digests: RSASSA-PKCS1-v1_5 with SHA-256, as in CloudTrail.

It is generated once, when it is first needed. The region's state holds the private key encrypted under the domain key,
so every unsealed node can sign, and nothing else can.
"""

from hashlib import sha256
from typing import Final, cast, override

from cryptography.hazmat.primitives.asymmetric.padding import PKCS1v15
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey, RSAPublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
    load_der_private_key,
    load_der_public_key,
)

from keycluster.cluster.crypto.hierarchy import GenerationUnknown, Keyring, Purpose
from keycluster.cluster.crypto.token import NONCE_BYTES, TokenInvalid, open_secret, seal_secret
from keycluster.cluster.environment import Entropy
from keycluster.cluster.key_specs import KEY_SPECS
from keycluster.cluster.schema.audit.digests import CreateDigestKey, DigestKeyRecord
from keycluster.cluster.wire.errors import KMSInternalException

PUBLIC_KEYS: Final = "keycluster/digest-keys"
"""The directory of public keys, next to `AWSLogs`, for readers without access to the region."""

SPEC: Final = KEY_SPECS["RSA_3072"]
"""128 bits of security (NIST SP 800-57, part 1): signatures must hold for as long as records are kept."""


class DigestKey:
    """The decrypted key pair that signs digests."""

    def __init__(self, private_key: bytes) -> None:
        """`private_key`: PKCS #8, DER."""
        # Skips the primality test, which takes up to a second: the region itself generated and sealed the key.
        loaded = load_der_private_key(private_key, password=None, unsafe_skip_rsa_key_validation=True)
        self._private = cast(RSAPrivateKey, loaded)
        self.public_key = encode_public_key(self._private.public_key())
        self.fingerprint = fingerprint_of(self.public_key)

    def sign(self, content: bytes) -> bytes:
        return self._private.sign(content, PKCS1v15(), SHA256())

    @override
    def __repr__(self) -> str:
        return f"DigestKey({self.fingerprint})"


def encode_public_key(key: RSAPublicKey) -> bytes:
    """Encodes a public key as PKCS #1 DER, the form that CloudTrail's ListPublicKeys returns."""
    return key.public_bytes(Encoding.DER, PublicFormat.PKCS1)


def fingerprint_of(public_key: bytes) -> str:
    return sha256(public_key).hexdigest()


def to_pem(public_key: bytes) -> bytes:
    """Converts the public key to PEM, as `openssl` reads it."""
    return load_der_public_key(public_key).public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)


def public_key_name(region: str, fingerprint: str, *, day: str = "") -> str:
    """Returns the object name of the public key, or of its copy for a day."""
    return "/".join(filter(None, (PUBLIC_KEYS, region, day, f"{fingerprint}.pem")))


def new_digest_key(keyring: Keyring, generation: int, entropy: Entropy) -> CreateDigestKey:
    """Generates a key pair, and returns the command that stores it. Blocking."""
    private_key = entropy.new_private_key(SPEC)
    public_key = DigestKey(private_key).public_key
    sealed = seal_secret(
        keyring,
        generation,
        Purpose.DIGEST_KEY,
        secret=private_key,
        owner=sha256(public_key).digest(),
        nonce=entropy.random_bytes(NONCE_BYTES),
    )
    return CreateDigestKey(public_key, sealed)


def open_digest_key(keyring: Keyring, record: DigestKeyRecord) -> DigestKey:
    owner = sha256(record.public_key).digest()
    try:
        return DigestKey(open_secret(keyring, Purpose.DIGEST_KEY, record.private_key_sealed, owner=owner))
    except (TokenInvalid, GenerationUnknown) as error:
        raise KMSInternalException("", detail=f"the key that signs digests: {error}") from None
