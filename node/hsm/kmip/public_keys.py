"""Converts between KMIP's key structures and the RSA and EC keys of `cryptography`."""

from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
    load_der_private_key,
    load_der_public_key,
)

from keycluster.node.hsm.kmip.fields import Fields, KmipRefusal
from keycluster.node.hsm.kmip.objects import key_item, key_material
from keycluster.node.hsm.kmip.spec import KeyFormat, KeyPairAlgorithm, ResultReason, Tag
from keycluster.node.hsm.kmip.ttlv import Item

RSA_BITS: Final = range(2_048, 8_193)
"""The sizes of registered RSA keys that the server computes with. Larger ones take too long."""
_MALFORMED: Final = (ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion)
_FORMATS: Final[dict[int, PublicFormat]] = {
    KeyFormat.PKCS_1: PublicFormat.PKCS1,
    KeyFormat.X_509: PublicFormat.SubjectPublicKeyInfo,
}

PublicKey = rsa.RSAPublicKey | ec.EllipticCurvePublicKey
PrivateKey = rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey


def public_key_item(der: bytes) -> Item:
    """Builds a Public Key structure: in PKCS #1 format for RSA, as KMIP's profiles expect, and in X.509 for EC."""
    key = load_der_public_key(der)
    assert isinstance(key, PublicKey)
    return _item(key, KeyFormat.PKCS_1 if isinstance(key, rsa.RSAPublicKey) else KeyFormat.X_509)


def key_pair_items(pkcs8: bytes) -> tuple[Item, Item]:
    """Builds the Private Key and Public Key structures of a key that this node has generated."""
    key = load_der_private_key(pkcs8, None, unsafe_skip_rsa_key_validation=True)
    assert isinstance(key, PrivateKey)
    algorithm = KeyPairAlgorithm.RSA if isinstance(key, rsa.RSAPrivateKey) else KeyPairAlgorithm.EC
    private = key_item(Tag.PRIVATE_KEY, KeyFormat.PKCS_8, pkcs8, algorithm=algorithm, bits=key.key_size)
    return private, public_key_item(key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo))


def converted_public_key(item: Item, wanted: int) -> Item | None:
    """Returns a Public Key structure in PKCS #1 or X.509 format, or None if that isn't possible."""
    try:
        return _item(load_public_key(item), wanted) if wanted in _FORMATS else None
    except KmipRefusal, ValueError:
        return None


def _item(key: PublicKey, key_format: int) -> Item:
    algorithm = KeyPairAlgorithm.RSA if isinstance(key, rsa.RSAPublicKey) else KeyPairAlgorithm.EC
    material = key.public_bytes(Encoding.DER, _FORMATS[key_format])
    return key_item(Tag.PUBLIC_KEY, key_format, material, algorithm=algorithm, bits=key.key_size)


def load_public_key(item: Item) -> PublicKey:
    """Parses a Public Key or a Certificate structure. Raises `KmipRefusal`."""
    try:
        if item.tag == Tag.CERTIFICATE:
            key: object = x509.load_der_x509_certificate(Fields(item).octets(Tag.CERTIFICATE_VALUE) or b"").public_key()
        else:
            key = load_der_public_key(key_material(item))
    except _MALFORMED:
        raise _unusable() from None
    if isinstance(key, ec.EllipticCurvePublicKey) or (isinstance(key, rsa.RSAPublicKey) and key.key_size in RSA_BITS):
        return key
    raise _unusable()


def load_private_key(item: Item) -> PrivateKey:
    """Parses a Private Key structure. Raises `KmipRefusal`."""
    try:  # OpenSSL's validation tests an RSA key's primes, which would block the node for up to seconds.
        key = load_der_private_key(key_material(item), None, unsafe_skip_rsa_key_validation=True)
    except _MALFORMED:
        raise _unusable() from None
    if isinstance(key, ec.EllipticCurvePrivateKey):
        return key
    if isinstance(key, rsa.RSAPrivateKey) and key.key_size in RSA_BITS and _is_consistent(key.private_numbers()):
        return key
    raise _unusable()


def _is_consistent(key: rsa.RSAPrivateNumbers) -> bool:
    """Whether an RSA private key's components are mathematically consistent.

    The check protects OpenSSL from even moduli and oversized exponents. It doesn't test that the factors are prime.
    """
    p, q, n, e = key.p, key.q, key.public_numbers.n, key.public_numbers.e
    if not (p > 2 and q > 2 and p * q == n and n % 2 and 2 < e < n and 0 < key.d < n and 0 < key.iqmp < p):
        return False
    exponents_match = (key.dmp1, key.dmq1) == (key.d % (p - 1), key.d % (q - 1))
    return exponents_match and e * key.dmp1 % (p - 1) == e * key.dmq1 % (q - 1) == key.iqmp * q % p == 1


def _unusable() -> KmipRefusal:
    message = f"the object is not a valid EC key, or RSA key of {RSA_BITS[0]} to {RSA_BITS[-1]} bits, in DER"
    return KmipRefusal(ResultReason.CRYPTOGRAPHIC_FAILURE, message)
