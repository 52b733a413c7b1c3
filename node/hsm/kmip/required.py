"""Computes the attributes that KMIP 1.4 (section 3) requires but that the server doesn't store, such as Digest.

These attributes are derived from the object's content on demand, which has two benefits. Objects stored by an earlier
release get the attributes too. And if an object is a password, its digest is never stored.
"""

from collections.abc import Collection
from contextlib import suppress
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import dsa, ec, rsa
from cryptography.hazmat.primitives.serialization import load_der_private_key, load_der_public_key
from cryptography.x509.oid import SignatureAlgorithmOID as Oid
from msgspec.structs import replace

from keycluster.node.hsm.kmip.attributes import Name, attribute, find
from keycluster.node.hsm.kmip.fields import Fields, KmipRefusal, needed
from keycluster.node.hsm.kmip.object_store import ManagedObjectStore
from keycluster.node.hsm.kmip.objects import GUESSABLE, ManagedObject, digest, key_material
from keycluster.node.hsm.kmip.spec import ObjectType, Tag
from keycluster.node.hsm.kmip.ttlv import Item, enumeration, integer, octets, structure, text

VALUE: Final = Tag.ATTRIBUTE_VALUE
RSA, DSA, EC = 4, 5, 26  # Cryptographic Algorithm, 9.1.3.2.13.
SIGNATURE_ALGORITHMS: Final = {  # 9.1.3.2.7.
    Oid.RSA_WITH_MD5: 2, Oid.RSA_WITH_SHA1: 3, Oid.RSA_WITH_SHA224: 4, Oid.RSA_WITH_SHA256: 5, Oid.RSA_WITH_SHA384: 6,
    Oid.RSA_WITH_SHA512: 7, Oid.RSASSA_PSS: 8, Oid.DSA_WITH_SHA1: 9, Oid.DSA_WITH_SHA224: 10, Oid.DSA_WITH_SHA256: 11,
    Oid.ECDSA_WITH_SHA1: 12, Oid.ECDSA_WITH_SHA224: 13, Oid.ECDSA_WITH_SHA256: 14, Oid.ECDSA_WITH_SHA384: 15,
    Oid.ECDSA_WITH_SHA512: 16, Oid.RSA_WITH_SHA3_256: 17, Oid.RSA_WITH_SHA3_384: 18, Oid.RSA_WITH_SHA3_512: 19,
}  # fmt: skip
OF_CERTIFICATES: Final = frozenset(
    {
        Name.CERTIFICATE_TYPE, Name.CERTIFICATE_LENGTH, Name.SIGNATURE_ALGORITHM, Name.DIGEST,
        Name.X509_IDENTIFIER, Name.X509_SUBJECT, Name.X509_ISSUER,
        Name.CERTIFICATE_IDENTIFIER, Name.CERTIFICATE_SUBJECT, Name.CERTIFICATE_ISSUER,
    }
)  # fmt: skip
OF_KEYS: Final = frozenset({Name.ALGORITHM, Name.LENGTH})
_MALFORMED: Final = (ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion, KmipRefusal)


async def completed(
    keeper: ManagedObjectStore, kept: ManagedObject, names: Collection[str] | None = None
) -> ManagedObject:
    """Returns a temporary copy of the KMIP object `kept`, with the required attributes that are computed on demand.

    If `names` is given, only the attributes in that list are sure to be computed. The object is decrypted only if a
    wanted attribute depends on the object's content. The copy is never stored. Raises `HsmRefusal` or `KmipRefusal`.
    """
    derived: dict[str, Item] = {}
    if kept.kind is not ObjectType.OPAQUE_OBJECT and kept.value(Name.USAGE_MASK) is None:
        derived[Name.USAGE_MASK] = integer(VALUE, 0)
    lacking = _lacking(kept)
    if kept.sealed and (lacking if names is None else lacking.intersection(names)):
        found = _from_content(kept.kind, await keeper.open(kept))
        derived |= {name: value for name, value in found.items() if name in lacking}
    if not derived:
        return kept
    stored = (each for each in kept.attributes if each.name not in derived)
    return replace(kept, attributes=(*stored, *(attribute(name, value) for name, value in derived.items())))


def _lacking(kept: ManagedObject) -> set[str]:
    if kept.kind in GUESSABLE:  # A client that may not read the secret must not be able to test guesses either.
        return set() if kept.number(Name.SENSITIVE) or kept.number(Name.EXTRACTABLE) == 0 else {Name.DIGEST}
    lacking = {name for name in OF_KEYS if find(kept.attributes, name) is None}
    return lacking | OF_CERTIFICATES if kept.kind is ObjectType.CERTIFICATE else lacking


def _from_content(kind: ObjectType, item: Item) -> dict[str, Item]:
    """Computes KMIP attributes, such as length and digest, from an object's key, certificate or secret (`item`).

    If `item` can't be parsed, for example because it is wrapped, the attributes that need parsing are left out.
    """
    found: dict[str, Item] = {}
    with suppress(*_MALFORMED):
        if kind in GUESSABLE:
            found[Name.DIGEST] = digest(kind, item)
        elif kind is ObjectType.SYMMETRIC_KEY:
            found[Name.LENGTH] = integer(VALUE, len(key_material(item)) * 8)
        elif kind is ObjectType.PUBLIC_KEY:
            found |= _of_key(load_der_public_key(key_material(item)))
        elif kind is ObjectType.PRIVATE_KEY:  # Validating an RSA key would block the node for up to seconds.
            found |= _of_key(load_der_private_key(key_material(item), None, unsafe_skip_rsa_key_validation=True))
        else:
            fields = Fields(item)
            content = needed(fields.octets(Tag.CERTIFICATE_VALUE), Tag.CERTIFICATE_VALUE)
            found[Name.CERTIFICATE_TYPE] = needed(fields.one(Tag.CERTIFICATE_TYPE), Tag.CERTIFICATE_TYPE)
            found[Name.CERTIFICATE_LENGTH] = integer(VALUE, len(content))
            found[Name.DIGEST] = digest(kind, item)  # Release 0.2.0 stored it without a format.
            certificate = x509.load_der_x509_certificate(content)
            found |= _of_x509(certificate)
            found |= _of_key(certificate.public_key())
    return found


def _of_key(key: object) -> dict[str, Item]:
    if isinstance(key, rsa.RSAPublicKey | rsa.RSAPrivateKey):
        algorithm, bits = RSA, key.key_size
    elif isinstance(key, dsa.DSAPublicKey | dsa.DSAPrivateKey):
        algorithm, bits = DSA, key.key_size
    elif isinstance(key, ec.EllipticCurvePublicKey | ec.EllipticCurvePrivateKey):
        algorithm, bits = EC, key.key_size
    else:
        return {}  # KMIP 1.4 has no identifier for this algorithm.
    return {Name.ALGORITHM: enumeration(VALUE, algorithm), Name.LENGTH: integer(VALUE, bits)}


def _of_x509(certificate: x509.Certificate) -> dict[str, Item]:
    issuer, subject, number = certificate.issuer, certificate.subject, certificate.serial_number
    issuer_name = octets(Tag.ISSUER_DISTINGUISHED_NAME, issuer.public_bytes())
    serial = number.to_bytes(number.bit_length() // 8 + 1, "big", signed=True)
    found = {
        Name.X509_IDENTIFIER: structure(VALUE, issuer_name, octets(Tag.CERTIFICATE_SERIAL_NUMBER, serial)),
        Name.X509_SUBJECT: structure(VALUE, octets(Tag.SUBJECT_DISTINGUISHED_NAME, subject.public_bytes())),
        Name.X509_ISSUER: structure(VALUE, issuer_name),
        # KMIP 1.0's forms, deprecated since 1.1.
        Name.CERTIFICATE_IDENTIFIER: structure(
            VALUE, text(Tag.ISSUER, issuer.rfc4514_string()), text(Tag.SERIAL_NUMBER, f"{number:X}")
        ),
        Name.CERTIFICATE_SUBJECT: structure(
            VALUE, text(Tag.CERTIFICATE_SUBJECT_DISTINGUISHED_NAME, subject.rfc4514_string())
        ),
        Name.CERTIFICATE_ISSUER: structure(
            VALUE, text(Tag.CERTIFICATE_ISSUER_DISTINGUISHED_NAME, issuer.rfc4514_string())
        ),
    }
    if certificate.signature_algorithm_oid in SIGNATURE_ALGORITHMS:
        found[Name.SIGNATURE_ALGORITHM] = enumeration(VALUE, SIGNATURE_ALGORITHMS[certificate.signature_algorithm_oid])
    return found
