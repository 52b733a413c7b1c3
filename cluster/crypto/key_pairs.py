"""Asymmetric key operations under AWS's algorithm names, implemented with the `cryptography` library.

Private keys are PKCS #8 and public keys are SubjectPublicKeyInfo, both in DER. ML-DSA and ML-KEM private keys are
stored as seeds. Callers must have checked that the algorithm and message type fit the key (`cluster/key_specs.py`).

The library uses its own random source in `new_private_key`, `sign`, `encrypt` and `encapsulate`, so a node calls these
through its `Entropy`. The library releases the GIL while it computes.
"""

from typing import Any, Final

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, mldsa, mlkem, padding, rsa
from cryptography.hazmat.primitives.asymmetric.utils import Prehashed
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
    load_der_private_key,
    load_der_public_key,
)

from keycluster.cluster.key_formats import CURVES, pkcs8
from keycluster.cluster.key_specs import DIGEST, EXTERNAL_MU, RAW, Family, KeySpec

RSA_EXPONENT: Final = 65_537
MU_BYTES: Final = 64
SEEDED: Final[dict[str, Any]] = {
    "ECC_NIST_EDWARDS25519": ed25519.Ed25519PrivateKey,
    "ML_DSA_44": mldsa.MLDSA44PrivateKey,
    "ML_DSA_65": mldsa.MLDSA65PrivateKey,
    "ML_DSA_87": mldsa.MLDSA87PrivateKey,
    "ML_KEM_768": mlkem.MLKEM768PrivateKey,
    "ML_KEM_1024": mlkem.MLKEM1024PrivateKey,
}
"""The library's classes for the key specs whose private key is just a random seed."""

_HASHES: Final[dict[str, hashes.HashAlgorithm]] = {
    "1": hashes.SHA1(),  # noqa: S303  # Only for OAEP, which doesn't rely on collision resistance.
    "224": hashes.SHA224(),
    "256": hashes.SHA256(),
    "384": hashes.SHA384(),
    "512": hashes.SHA512(),
}
_EC_PUBLIC_KEY: Final = bytes.fromhex("06072a8648ce3d0201")  # The object identifier id-ecPublicKey.
_EC_HEAD_BYTES: Final = 14  # With a named curve the OID lies within this prefix, and no other OID fits before it.


class PublicKey:
    """The public key of one of the region's key pairs. It is parsed on first use, in the calling thread."""

    __slots__ = ("_loaded", "der", "spec")

    def __init__(self, spec: KeySpec, der: bytes) -> None:
        self.spec = spec
        self.der = der
        self._loaded: Any = None

    @property
    def loaded(self) -> Any:
        """The parsed `cryptography` object. Its class depends on the key spec."""
        if self._loaded is None:
            self._loaded = load_der_public_key(self.der)
        return self._loaded


class PrivateKey:
    """A private key that was generated here or validated on import. It is parsed on first use."""

    __slots__ = ("_loaded", "der", "spec")

    def __init__(self, spec: KeySpec, der: bytes) -> None:
        self.spec = spec
        self.der = der
        self._loaded: Any = None

    @property
    def loaded(self) -> Any:
        if self._loaded is None:
            # Validating an RSA key's primes again would hold the GIL for up to half a second.
            self._loaded = load_der_private_key(self.der, None, unsafe_skip_rsa_key_validation=True)
        return self._loaded

    def public_der(self) -> bytes:
        return bytes(self.loaded.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo))


def new_private_key(spec: KeySpec) -> bytes:
    if spec.family is Family.RSA:
        return pkcs8(rsa.generate_private_key(RSA_EXPONENT, spec.size))
    if spec.family is Family.ECC:
        return pkcs8(ec.generate_private_key(CURVES[spec.name]))
    return pkcs8(SEEDED[spec.name].generate())


def hash_of(algorithm: str) -> hashes.HashAlgorithm:
    """Returns the hash function of an algorithm whose name ends in `_SHA_` and a number."""
    return _HASHES[algorithm.rpartition("_SHA_")[2]]


def message_types(spec: KeySpec, algorithm: str) -> dict[str, int | None]:
    """Maps each message type that a signing algorithm accepts to the required message length, or None for any."""
    if spec.family is Family.EDWARDS:
        return {RAW: None}
    if spec.family is Family.ML_DSA:
        return {RAW: None, EXTERNAL_MU: MU_BYTES}
    return {RAW: None, DIGEST: hash_of(algorithm).digest_size}


def sign(key: PrivateKey, algorithm: str, message: bytes, message_type: str) -> bytes:
    if message_type == EXTERNAL_MU:
        return bytes(key.loaded.sign_mu(message))
    return bytes(key.loaded.sign(message, *signature_parameters(key.spec, algorithm, message_type)))


def verifies(key: PublicKey, algorithm: str, message: bytes, message_type: str, signature: bytes) -> bool:
    # OpenSSL accepts a PSS signature without its leading zeros, but RFC 8017, 8.1.2 doesn't.
    if key.spec.family is Family.RSA and len(signature) != key.spec.size // 8:
        return False
    try:
        if message_type == EXTERNAL_MU:
            key.loaded.verify_mu(signature, message)
        else:
            key.loaded.verify(signature, message, *signature_parameters(key.spec, algorithm, message_type))
    except InvalidSignature:
        return False
    return True


def signature_parameters(spec: KeySpec, algorithm: str, message_type: str) -> tuple[Any, ...]:
    """Returns the extra arguments of the library's `sign` and `verify`. As at AWS, PSS salt length = hash length."""
    if spec.family not in (Family.RSA, Family.ECC):
        return ()
    digest = hash_of(algorithm)
    hashing = Prehashed(digest) if message_type == DIGEST else digest
    if spec.family is Family.ECC:
        return (ec.ECDSA(hashing),)
    is_pss = algorithm.startswith("RSASSA_PSS_")
    return padding.PSS(padding.MGF1(digest), digest.digest_size) if is_pss else padding.PKCS1v15(), hashing


def plaintext_bytes_max(spec: KeySpec, algorithm: str) -> int:
    """Returns the longest plaintext that RSAES-OAEP can encrypt (RFC 8017, 7.1.1)."""
    return spec.size // 8 - 2 * hash_of(algorithm).digest_size - 2


def encrypt(key: PublicKey, algorithm: str, plaintext: bytes) -> bytes:
    return bytes(key.loaded.encrypt(plaintext, _oaep(algorithm)))


def decrypt(key: PrivateKey, algorithm: str, ciphertext: bytes) -> bytes | None:
    """Decrypts with RSAES-OAEP. Returns None on any failure; OpenSSL checks the padding in constant time."""
    try:
        return bytes(key.loaded.decrypt(ciphertext, _oaep(algorithm)))
    except ValueError:
        return None


def _oaep(algorithm: str) -> padding.OAEP:
    digest = hash_of(algorithm)
    return padding.OAEP(padding.MGF1(digest), digest, None)


def agree(key: PrivateKey, peers_key: bytes) -> bytes | None:
    """Returns the ECDH shared secret, or None if the untrusted `peers_key` is not a point on the key's curve."""
    # Don't let the library parse other key types: it validates the primes of some, holding the GIL meanwhile.
    if _EC_PUBLIC_KEY not in peers_key[:_EC_HEAD_BYTES]:
        return None
    try:
        peer = load_der_public_key(peers_key)
        if isinstance(peer, ec.EllipticCurvePublicKey) and peer.curve.name == CURVES[key.spec.name].name:
            return bytes(key.loaded.exchange(ec.ECDH(), peer))
    except ValueError, UnsupportedAlgorithm:
        pass
    return None


def encapsulate(key: PublicKey) -> tuple[bytes, bytes]:
    """Returns a new ML-KEM shared secret and its ciphertext."""
    secret, ciphertext = key.loaded.encapsulate()
    return secret, ciphertext


def decapsulate(key: PrivateKey, ciphertext: bytes) -> bytes | None:
    """Returns the ML-KEM shared secret, or None if the ciphertext has the wrong length.

    Any other invalid ciphertext yields a pseudorandom secret (implicit rejection, FIPS 203).
    """
    try:
        return bytes(key.loaded.decapsulate(ciphertext))
    except ValueError:
        return None
