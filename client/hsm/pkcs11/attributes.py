"""Presents an HSM's keys, certificates and data as PKCS #11 objects.

The HSM stores a key pair as one object, which PKCS #11 shows as two: a private and a public key. The HSM interprets
only an object's label, id and usage. This library encodes the other attributes that an application may set (`Extra`),
and the HSM stores them as opaque bytes (`Attributes.extra`).
"""

from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_der_public_key
lazy from cryptography import x509

from keycluster.client.hsm.pkcs11.types import Template
from keycluster.cluster.wire.hsm_allowed_mechanisms import allowed_mechanisms
from keycluster.cluster.wire.hsm_applications import ContentType, ObjectInfo
from keycluster.cluster.wire.hsm_attributes import Chosen, read_extra
from keycluster.cluster.wire.hsm_mechanisms import CURVE_OIDS, KeyType, Usage
from keycluster.cluster.wire.pkcs11 import CKA, CKK, CKM, CKO, UNAVAILABLE

PublicKey = rsa.RSAPublicKey | ec.EllipticCurvePublicKey

CURVES: Final[dict[KeyType, ec.EllipticCurve]] = {
    KeyType.P256: ec.SECP256R1(),
    KeyType.P384: ec.SECP384R1(),
    KeyType.P521: ec.SECP521R1(),
    KeyType.SECP256K1: ec.SECP256K1(),
}
USAGE_ATTRIBUTES: Final[dict[int, Usage]] = {
    CKA.SIGN: Usage.SIGN,
    CKA.DECRYPT: Usage.DECRYPT,
    CKA.DERIVE: Usage.DERIVE,
    CKA.ENCRYPT: Usage.ENCRYPT,
    CKA.VERIFY: Usage.VERIFY,
}
RSA_SECRETS: Final = (CKA.PRIVATE_EXPONENT, CKA.PRIME_1, CKA.PRIME_2, CKA.EXPONENT_1, CKA.EXPONENT_2, CKA.COEFFICIENT)

_STORAGE: Final[Template] = {CKA.LABEL: b"", CKA.MODIFIABLE: True, CKA.DESTROYABLE: True, CKA.COPYABLE: True}
_DATED: Final[Template] = {**_STORAGE, CKA.ID: b"", CKA.START_DATE: b"", CKA.END_DATE: b""}
SETTABLE: Final[dict[int, Template]] = {
    CKO.DATA: {**_STORAGE, CKA.PRIVATE: False, CKA.APPLICATION: b"", CKA.OBJECT_ID: b"", CKA.VALUE: b""},
    CKO.CERTIFICATE: {
        **_DATED,
        CKA.PRIVATE: False,
        CKA.CERTIFICATE_CATEGORY: 0,
        CKA.HASH_OF_SUBJECT_PUBLIC_KEY: b"",
        CKA.HASH_OF_ISSUER_PUBLIC_KEY: b"",
    },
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

    @property
    def is_half_of_pair(self) -> bool:
        """Whether this is a public key that the HSMs store in one object together with its private key."""
        return self.object_class is CKO.PUBLIC_KEY and self.stored is not None and self.stored.key_type is not None

    def is_sensitive(self, attribute: int) -> bool:
        """Whether this PKCS #11 attribute holds secret key material, which the application isn't allowed to read."""
        if self.attributes.get(CKA.EXTRACTABLE, True) and not self.attributes.get(CKA.SENSITIVE):
            return False
        return attribute in (RSA_SECRETS if self.attributes[CKA.KEY_TYPE] == CKK.RSA else (CKA.VALUE,))

    def matches(self, template: Template) -> bool:
        return all(self.attributes.get(key) == value and not self.is_sensitive(key) for key, value in template.items())


def number(template: Template, attribute: int) -> int:
    """Returns the value of a numeric attribute in a PKCS #11 template, or `UNAVAILABLE` if there is no such value."""
    value = template.get(attribute)
    return value if isinstance(value, int) else UNAVAILABLE


def defaults(object_class: CKO) -> Template:
    """Returns the default PKCS #11 attributes for objects of this class. CKA_TOKEN is false."""
    return {CKA.CLASS: object_class, CKA.TOKEN: False, **_FIXED[object_class], **SETTABLE[object_class]}


def present(info: ObjectInfo) -> tuple[Pkcs11Object, Pkcs11Object | None]:
    """Converts an HSM's object to a PKCS #11 object, or a key pair to two: its private and its public key."""
    extra = read_extra(info.attributes)
    if info.key_type is None:
        return _present_content(info, extra.attributes), None
    origin: Template = {} if info.is_imported else {CKA.LOCAL: True, CKA.KEY_GEN_MECHANISM: _generator(info.key_type)}
    secret: Template = {attribute: True for attribute, usage in USAGE_ATTRIBUTES.items() if info.usage & usage}
    secret |= origin | dict.fromkeys((CKA.ALWAYS_SENSITIVE, CKA.NEVER_EXTRACTABLE), not info.is_imported)
    secret[CKA.COPYABLE] = extra.is_session_key  # Unless its creator chose a value.
    listed = allowed_mechanisms(info.key_type, info.mechanisms) if info.key_type.is_aes else info.mechanisms
    secret[CKA.ALLOWED_MECHANISMS] = tuple(listed)
    if info.key_type.is_symmetric:
        size = extra.attributes.get(CKA.VALUE_LEN) if info.key_type is KeyType.HMAC else None
        secret[CKA.VALUE_LEN] = size if type(size) is int and size > 0 else info.key_type.bits // 8
        secret[CKA.KEY_TYPE] = CKK.AES if info.key_type.is_aes else CKK.GENERIC_SECRET
        return Pkcs11Object(_attributes(info, CKO.SECRET_KEY, secret, extra.attributes), info), None
    key = _public_key(info)
    shared = public_key_attributes(key)
    private = Pkcs11Object(_attributes(info, CKO.PRIVATE_KEY, shared | secret, extra.attributes), info, key)
    if extra.public_key is None:
        return private, None
    shared |= origin | {CKA.VERIFY: bool(info.usage & Usage.SIGN), CKA.ENCRYPT: bool(info.usage & Usage.DECRYPT)}
    return private, Pkcs11Object(_attributes(info, CKO.PUBLIC_KEY, shared, extra.public_key), info, key)


def _present_content(info: ObjectInfo, chosen: Chosen) -> Pkcs11Object:
    if info.content_type is ContentType.CERTIFICATE:
        return Pkcs11Object(_attributes(info, CKO.CERTIFICATE, certificate_attributes(info.public), chosen), info)
    if info.content_type is ContentType.PUBLIC_KEY:
        key = _public_key(info)
        own = public_key_attributes(key) | {CKA.ENCRYPT: isinstance(key, rsa.RSAPublicKey)}
        return Pkcs11Object(_attributes(info, CKO.PUBLIC_KEY, own, chosen), info, key)
    attributes = _attributes(info, CKO.DATA, {}, chosen) | {CKA.VALUE: info.public}
    del attributes[CKA.ID]
    return Pkcs11Object(attributes, info)


def _attributes(info: ObjectInfo, object_class: CKO, own: Template, chosen: Chosen) -> Template:
    names: Template = {CKA.TOKEN: True, CKA.LABEL: info.attributes.label.encode(), CKA.ID: info.attributes.id}
    # The owner of a shared key controls `chosen`, so it mustn't replace the public key, for example.
    settable = SETTABLE[object_class]
    valid = {key: value for key, value in chosen.items() if type(value) is type(settable.get(key))}
    valid = {key: value for key, value in valid.items() if not isinstance(value, int) or value >= 0}
    return {**defaults(object_class), **names, **own, **valid}


def _generator(key_type: KeyType) -> CKM:
    if key_type.is_symmetric:
        return CKM.AES_KEY_GEN if key_type.is_aes else CKM.GENERIC_SECRET_KEY_GEN
    return CKM.RSA_PKCS_KEY_PAIR_GEN if key_type.is_rsa else CKM.EC_KEY_PAIR_GEN


def _public_key(info: ObjectInfo) -> PublicKey:
    key = load_der_public_key(info.public)
    if not isinstance(key, PublicKey):
        raise TypeError("the HSM returned a public key of an unknown type")
    return key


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
        CKA.EC_PARAMS: next(CURVE_OIDS[each] for each, curve in CURVES.items() if curve.name == key.curve.name),
        CKA.EC_POINT: _der(0x04, point),
    }


def certificate_attributes(der: bytes) -> Template:
    """Returns the PKCS #11 attributes that are derived from a DER-encoded certificate.

    If the certificate can't be parsed, the result has only CKA_VALUE, the certificate's raw bytes.
    """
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
