"""Presents an HSM's keys and certificates as PKCS #11 objects.

A key pair is one object in the HSM and two here. The HSM knows an object's label, id and usage. Other attributes that
an application may set are stored in `Attributes.extra`, as `Extra`.
"""

from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_der_public_key

from keycluster.client.hsm.pkcs11.types import Template
from keycluster.cluster.wire.hsm_applications import ObjectInfo
from keycluster.cluster.wire.hsm_attributes import Chosen, read_extra
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from keycluster.cluster.wire.pkcs11 import CKA, CKK, CKM, CKO, UNAVAILABLE

PublicKey = rsa.RSAPublicKey | ec.EllipticCurvePublicKey

CURVES: Final[dict[KeyType, tuple[bytes, ec.EllipticCurve]]] = {
    KeyType.P256: (bytes.fromhex("06082a8648ce3d030107"), ec.SECP256R1()),
    KeyType.P384: (bytes.fromhex("06052b81040022"), ec.SECP384R1()),
    KeyType.P521: (bytes.fromhex("06052b81040023"), ec.SECP521R1()),
}
"""Each curve's CKA_EC_PARAMS, which is its OID in DER."""
USAGE_ATTRIBUTES: Final[dict[int, Usage]] = {
    CKA.SIGN: Usage.SIGN,
    CKA.DECRYPT: Usage.DECRYPT,
    CKA.DERIVE: Usage.DERIVE,
    CKA.ENCRYPT: Usage.ENCRYPT,
}
RSA_SECRETS: Final = (CKA.PRIVATE_EXPONENT, CKA.PRIME_1, CKA.PRIME_2, CKA.EXPONENT_1, CKA.EXPONENT_2, CKA.COEFFICIENT)

_STORAGE: Final[Template] = {CKA.LABEL: b"", CKA.MODIFIABLE: True, CKA.DESTROYABLE: True}
_DATED: Final[Template] = {**_STORAGE, CKA.ID: b"", CKA.START_DATE: b"", CKA.END_DATE: b""}
SETTABLE: Final[dict[int, Template]] = {
    CKO.DATA: {**_STORAGE, CKA.PRIVATE: False, CKA.APPLICATION: b"", CKA.OBJECT_ID: b"", CKA.VALUE: b""},
    CKO.CERTIFICATE: {**_DATED, CKA.PRIVATE: False, CKA.CERTIFICATE_CATEGORY: 0},
    CKO.PUBLIC_KEY: {**_DATED, CKA.PRIVATE: False, CKA.SUBJECT: b"", CKA.VERIFY: True, CKA.ENCRYPT: False},
    CKO.PRIVATE_KEY: {**_DATED, CKA.SUBJECT: b""},
    CKO.SECRET_KEY: _DATED,
}
"""The attributes of each class that an application may choose freely, with their defaults."""

_KEY: Final[Template] = {CKA.DERIVE: False, CKA.LOCAL: False, CKA.KEY_GEN_MECHANISM: UNAVAILABLE}
_PROTECTED_KEY: Final[Template] = {
    **_KEY,
    CKA.PRIVATE: True,
    CKA.SENSITIVE: True,
    CKA.ALLOWED_MECHANISMS: (),
    **dict.fromkeys((CKA.EXTRACTABLE, CKA.ALWAYS_SENSITIVE, CKA.NEVER_EXTRACTABLE, CKA.WRAP_WITH_TRUSTED), False),
    **dict.fromkeys((CKA.SIGN, CKA.DECRYPT, CKA.UNWRAP), False),
}
_FIXED: Final[dict[int, Template]] = {
    CKO.DATA: {},
    CKO.CERTIFICATE: {CKA.CERTIFICATE_TYPE: 0, CKA.TRUSTED: False},
    CKO.PUBLIC_KEY: {**_KEY, **dict.fromkeys((CKA.WRAP, CKA.VERIFY_RECOVER, CKA.TRUSTED), False)},
    CKO.PRIVATE_KEY: {**_PROTECTED_KEY, CKA.SIGN_RECOVER: False, CKA.ALWAYS_AUTHENTICATE: False},
    CKO.SECRET_KEY: {**_PROTECTED_KEY, **dict.fromkeys((CKA.ENCRYPT, CKA.VERIFY, CKA.WRAP, CKA.TRUSTED), False)},
}


@dataclass(slots=True)
class Pkcs11Object:
    attributes: Template = field(repr=False)
    stored: ObjectInfo | None = None
    """The HSM's object. None if the object exists only in this process."""
    public_key: PublicKey | None = None
    session: int | None = None
    """The session that owns a session object."""

    @property
    def object_class(self) -> CKO:
        return CKO(number(self.attributes, CKA.CLASS))

    def is_sensitive(self, attribute: int) -> bool:
        """Returns whether the attribute is key material that can't be read."""
        if self.attributes.get(CKA.EXTRACTABLE, True) and not self.attributes.get(CKA.SENSITIVE):
            return False
        return attribute in (RSA_SECRETS if self.attributes[CKA.KEY_TYPE] == CKK.RSA else (CKA.VALUE,))

    def matches(self, template: Template) -> bool:
        return all(self.attributes.get(key) == value and not self.is_sensitive(key) for key, value in template.items())


def number(template: Template, attribute: int) -> int:
    """Returns a numeric attribute, or `UNAVAILABLE`."""
    value = template.get(attribute)
    return value if isinstance(value, int) else UNAVAILABLE


def defaults(object_class: CKO) -> Template:
    """Returns the attributes that all objects of a class have, for a session object."""
    common: Template = {CKA.CLASS: object_class, CKA.TOKEN: False, CKA.COPYABLE: True}
    return {**common, **_FIXED[object_class], **SETTABLE[object_class]}


def present(info: ObjectInfo) -> tuple[Pkcs11Object, Pkcs11Object | None]:
    """Returns the object for a certificate, an AES key or a private key, and the object for its public key."""
    extra = read_extra(info.attributes)
    common: Template = {CKA.TOKEN: True, CKA.LABEL: info.attributes.label.encode(), CKA.ID: info.attributes.id}

    def build(object_class: CKO, own: Template, chosen: Chosen) -> Template:
        # The owner of a shared key controls `extra`, so it mustn't replace the public key, for example.
        settable = SETTABLE[object_class]
        valid = {key: value for key, value in chosen.items() if type(value) is type(settable.get(key))}
        valid = {key: value for key, value in valid.items() if not isinstance(value, int) or value >= 0}
        return {**defaults(object_class), **common, **own, **valid}

    if info.key_type is None:
        return Pkcs11Object(build(CKO.CERTIFICATE, certificate_attributes(info.public), extra.attributes), info), None
    generator = CKM.RSA_PKCS_KEY_PAIR_GEN if info.key_type.is_rsa else CKM.EC_KEY_PAIR_GEN
    if not info.is_imported:
        common |= {CKA.LOCAL: True, CKA.KEY_GEN_MECHANISM: CKM.AES_KEY_GEN if info.key_type.is_aes else generator}
    secret: Template = {attribute: True for attribute, usage in USAGE_ATTRIBUTES.items() if info.usage & usage}
    secret |= dict.fromkeys((CKA.ALWAYS_SENSITIVE, CKA.NEVER_EXTRACTABLE), not info.is_imported)
    secret[CKA.COPYABLE] = extra.is_session_key
    if info.key_type.is_aes:
        secret |= {CKA.KEY_TYPE: CKK.AES, CKA.VALUE_LEN: info.key_type.bits // 8}
        return Pkcs11Object(build(CKO.SECRET_KEY, secret, extra.attributes), info), None
    key = load_der_public_key(info.public)
    if not isinstance(key, PublicKey):
        raise TypeError("the HSM returned a public key of an unknown type")
    shared = public_key_attributes(key)
    private = Pkcs11Object(build(CKO.PRIVATE_KEY, shared | secret, extra.attributes), info, key)
    if extra.public_key is None:
        return private, None
    shared |= {CKA.VERIFY: bool(info.usage & Usage.SIGN), CKA.ENCRYPT: bool(info.usage & Usage.DECRYPT)}
    return private, Pkcs11Object(build(CKO.PUBLIC_KEY, shared, extra.public_key), info, key)


def public_key_attributes(key: PublicKey) -> Template:
    info = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    if isinstance(key, rsa.RSAPublicKey):
        numbers = key.public_numbers()
        return {
            CKA.KEY_TYPE: CKK.RSA,
            CKA.PUBLIC_KEY_INFO: info,
            CKA.MODULUS: _unsigned(numbers.n),
            CKA.MODULUS_BITS: key.key_size,
            CKA.PUBLIC_EXPONENT: _unsigned(numbers.e),
        }
    point = key.public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)
    return {
        CKA.KEY_TYPE: CKK.EC,
        CKA.PUBLIC_KEY_INFO: info,
        CKA.EC_PARAMS: CURVES[KeyType(f"p-{key.key_size}")][0],
        CKA.EC_POINT: _der(0x04, point),
    }


def certificate_attributes(der: bytes) -> Template:
    """Returns the attributes that follow from a certificate. Only CKA_VALUE, if it can't be parsed."""
    from cryptography import x509  # noqa: PLC0415  # Slow to import, and every application starts a process.

    attributes: Template = {CKA.VALUE: der}
    with suppress(ValueError, TypeError, x509.InvalidVersion, UnsupportedAlgorithm):
        certificate = x509.load_der_x509_certificate(der)
        serial = certificate.serial_number
        attributes |= {
            CKA.SUBJECT: certificate.subject.public_bytes(),
            CKA.ISSUER: certificate.issuer.public_bytes(),
            CKA.SERIAL_NUMBER: _der(0x02, serial.to_bytes(serial.bit_length() // 8 + 1, signed=True)),
        }
    return attributes


def _unsigned(value: int) -> bytes:
    return value.to_bytes((value.bit_length() + 7) // 8)


def _der(tag: int, content: bytes) -> bytes:
    length = _unsigned(len(content))
    return bytes([tag]) + (length if len(content) < 0x80 else bytes([0x80 + len(length)]) + length) + content
