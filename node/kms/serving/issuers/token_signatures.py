"""Signatures of JSON Web Tokens, and the public keys that verify them. Algorithms: RFC 7518, 8037 and 9864.

Neither `none` nor MAC algorithms are supported, so a public key is never used as a MAC's secret. Each key is accepted
only with the algorithms of its own type.
"""

from collections.abc import Callable
from typing import Any, Final

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature
from cryptography.hazmat.primitives.hashes import SHA256, SHA384, SHA512, HashAlgorithm
from cryptography.hazmat.primitives.serialization import load_der_public_key

RSA_BITS_MIN: Final = 2_048
RSA_BITS_MAX: Final = 8_192  # Verification takes ten times the work of the smallest size.

PublicKey = rsa.RSAPublicKey | ec.EllipticCurvePublicKey | Ed25519PublicKey


def is_signed_by(key: PublicKey, algorithm: str, signature: bytes, signed: bytes) -> bool:
    """Whether `signature` over `signed` verifies with `key`, which must fit the algorithm."""
    try:
        ALGORITHMS[algorithm](key, signature, signed)
    except InvalidSignature:
        return False
    return True


def load_public_key(encoded: bytes) -> PublicKey | None:
    """Parses a DER public key. Returns None if it is malformed, or of a type that can't sign tokens."""
    try:
        key = load_der_public_key(encoded)
    except ValueError, UnsupportedAlgorithm:
        return None
    return key if isinstance(key, PublicKey) else None


def algorithms_of(key: PublicKey) -> tuple[str, ...]:
    """Returns the algorithms that the key may be used with: none if its size or curve is unsupported."""
    if isinstance(key, rsa.RSAPublicKey):
        return _RSA if RSA_BITS_MIN <= key.key_size <= RSA_BITS_MAX else ()
    if isinstance(key, ec.EllipticCurvePublicKey):
        return _OF_CURVES.get(key.curve.name, ())
    return _ED25519


def _rsa(scheme: padding.AsymmetricPadding, digest: HashAlgorithm) -> Callable[[Any, bytes, bytes], None]:
    def verify(key: rsa.RSAPublicKey, signature: bytes, signed: bytes) -> None:
        key.verify(signature, signed, scheme, digest)

    return verify


def _pss(digest: HashAlgorithm) -> padding.PSS:
    return padding.PSS(padding.MGF1(digest), digest.digest_size)


def _ecdsa(digest: HashAlgorithm) -> Callable[[Any, bytes, bytes], None]:
    def verify(key: ec.EllipticCurvePublicKey, signature: bytes, signed: bytes) -> None:
        """Verifies a JWS ECDSA signature: r and s concatenated, each of the curve's length."""
        size = (key.key_size + 7) // 8
        if len(signature) != 2 * size:
            raise InvalidSignature
        r, s = int.from_bytes(signature[:size], "big"), int.from_bytes(signature[size:], "big")
        key.verify(encode_dss_signature(r, s), signed, ec.ECDSA(digest))

    return verify


def _ed25519(key: Ed25519PublicKey, signature: bytes, signed: bytes) -> None:
    key.verify(signature, signed)


ALGORITHMS: Final[dict[str, Callable[[Any, bytes, bytes], None]]] = {
    "RS256": _rsa(padding.PKCS1v15(), SHA256()),
    "RS384": _rsa(padding.PKCS1v15(), SHA384()),
    "RS512": _rsa(padding.PKCS1v15(), SHA512()),
    "PS256": _rsa(_pss(SHA256()), SHA256()),
    "PS384": _rsa(_pss(SHA384()), SHA384()),
    "PS512": _rsa(_pss(SHA512()), SHA512()),
    "ES256": _ecdsa(SHA256()),
    "ES384": _ecdsa(SHA384()),
    "ES512": _ecdsa(SHA512()),
    "EdDSA": _ed25519,
    "Ed25519": _ed25519,
}
"""The verification function of each JWS algorithm. Each raises `InvalidSignature` for a bad signature."""

_RSA: Final = tuple(name for name in ALGORITHMS if name[1:2] == "S" and name[0] in "RP")
_ED25519: Final = ("EdDSA", "Ed25519")
_OF_CURVES: Final = {"secp256r1": ("ES256",), "secp384r1": ("ES384",), "secp521r1": ("ES512",)}
