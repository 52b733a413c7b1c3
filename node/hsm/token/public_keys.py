"""Parses and checks the public keys of crypto users' key pairs and of backups, for software and PKCS #11 tokens."""

from typing import Final

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.asymmetric.utils import Prehashed, encode_dss_signature
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_der_public_key

from keycluster.cluster.wire.hsm_mechanisms import DIGEST_INFO_PREFIXES, Hash, KeyType, Mechanism, Operation
from keycluster.node.hsm.token.interface import KeyNotAccepted

PublicKey = rsa.RSAPublicKey | ec.EllipticCurvePublicKey

CURVES: Final[dict[KeyType, ec.EllipticCurve]] = {
    KeyType.P256: ec.SECP256R1(),
    KeyType.P384: ec.SECP384R1(),
    KeyType.P521: ec.SECP521R1(),
    KeyType.SECP256K1: ec.SECP256K1(),
}
RSA_EXPONENT_BITS_MAX: Final = 64
"""The maximum size of an RSA public exponent. OpenSSL rejects larger ones in large keys."""

_RSA_ENCRYPTION: Final = bytes.fromhex("06092a864886f70d010101")
_EC_PUBLIC_KEY: Final = bytes.fromhex("06072a8648ce3d0201")
_HEAD_BYTES: Final = 20
_TEST_DIGEST: Final = b"keycluster/hsm/pairwise-test/1.."


def names_algorithm(key_type: KeyType, der: bytes) -> bool:
    """Whether a SubjectPublicKeyInfo or PKCS #8 structure begins with the key type's algorithm identifier.

    Call this before parsing an untrusted key. For some unexpected algorithms, the `cryptography` library runs primality
    tests while holding the GIL, which would stall the process.
    """
    return (_RSA_ENCRYPTION if key_type.is_rsa else _EC_PUBLIC_KEY) in der[:_HEAD_BYTES]


def load_public_key(key_type: KeyType, der: bytes) -> PublicKey:
    """Parses an untrusted SubjectPublicKeyInfo. Raises `KeyNotAccepted` unless it is a key of this type."""
    try:
        key = load_der_public_key(der) if names_algorithm(key_type, der) else None
    except ValueError, UnsupportedAlgorithm:
        key = None
    if (
        isinstance(key, rsa.RSAPublicKey)
        and key_type.is_rsa
        and key.key_size == key_type.bits
        and key.public_numbers().e.bit_length() <= RSA_EXPONENT_BITS_MAX
    ):
        return key
    if isinstance(key, ec.EllipticCurvePublicKey) and key_type.is_ec and key.curve.name == CURVES[key_type].name:
        return key
    raise KeyNotAccepted(f"the public key is not a valid {key_type} key")


def public_der(key: PublicKey) -> bytes:
    return key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def pairwise_test(key_type: KeyType, digest: bytes = _TEST_DIGEST) -> Operation:
    """Returns the signing operation for a pairwise consistency test, which shows that a key pair's halves match.

    Run the operation with the private key, and pass the signature to `passes_pairwise_test`. `digest` must have the
    length of a SHA-256 hash.
    """
    if key_type.is_rsa:
        return Operation(Mechanism.RSA_PKCS1, DIGEST_INFO_PREFIXES[Hash.SHA256] + digest)
    return Operation(Mechanism.ECDSA, digest)


def passes_pairwise_test(key: PublicKey, signature: bytes, digest: bytes = _TEST_DIGEST) -> bool:
    """Whether `signature` over `digest` verifies under `key`, which shows that the signer has the private key."""
    prehashed = Prehashed(hashes.SHA256())
    try:
        if isinstance(key, rsa.RSAPublicKey):
            key.verify(signature, digest, padding.PKCS1v15(), prehashed)
        else:
            half = len(signature) // 2
            r, s = int.from_bytes(signature[:half]), int.from_bytes(signature[half:])
            key.verify(encode_dss_signature(r, s), digest, ec.ECDSA(prehashed))
    except InvalidSignature:
        return False
    return True


def load_point(key_type: KeyType, point: bytes) -> ec.EllipticCurvePublicKey | None:
    """Returns the public key at an uncompressed point, or None if the point isn't on the key type's curve."""
    try:
        return ec.EllipticCurvePublicKey.from_encoded_point(CURVES[key_type], point) if point[:1] == b"\4" else None
    except ValueError:
        return None
