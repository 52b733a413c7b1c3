"""Validates the templates with which an application creates or changes objects."""

from collections.abc import Collection
from typing import Final

from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat
from msgspec import msgpack

from keycluster.client.hsm.pkcs11.attributes import (
    CURVES,
    RSA_SECRETS,
    SETTABLE,
    USAGE_ATTRIBUTES,
    Pkcs11Object,
    PublicKey,
    certificate_attributes,
    defaults,
    number,
    public_key_attributes,
)
from keycluster.client.hsm.pkcs11.types import Pkcs11Error, Template
from keycluster.cluster.wire.hsm_allowed_mechanisms import possible_mechanisms
from keycluster.cluster.wire.hsm_applications import (
    CERTIFICATE_BYTES_MAX,
    EXTRA_BYTES_MAX,
    ID_BYTES_MAX,
    LABEL_CHARS_MAX,
    MECHANISMS_MAX,
    Attributes,
)
from keycluster.cluster.wire.hsm_attributes import RESTRICTIONS, Chosen, Extra
from keycluster.cluster.wire.hsm_mechanisms import CURVE_OIDS, HMAC_KEY_BYTES, KeyType, Usage, possible_usage
from keycluster.cluster.wire.pkcs11 import CKA, CKK, CKO, CKR

PUBLIC_EXPONENT: Final = 65_537
PUBLIC_MODULUS_BITS_MAX: Final = 16_384
LOCAL_OBJECT_BYTES_MAX: Final = 1 << 20

_FUNCTIONS: Final = (*USAGE_ATTRIBUTES, CKA.WRAP, CKA.UNWRAP, CKA.SIGN_RECOVER, CKA.VERIFY_RECOVER)
_KEY: Final = (CKA.KEY_TYPE, *_FUNCTIONS)
_PAIR: Final = (*_KEY, CKA.MODULUS, CKA.MODULUS_BITS, CKA.PUBLIC_EXPONENT, CKA.EC_PARAMS, CKA.PUBLIC_KEY_INFO)
_PROTECTION: Final = (CKA.SENSITIVE, CKA.EXTRACTABLE, CKA.WRAP_WITH_TRUSTED, CKA.ALLOWED_MECHANISMS)
_ON_CREATION: Final[dict[int, Collection[int]]] = {
    CKO.DATA: (),
    CKO.CERTIFICATE: (CKA.CERTIFICATE_TYPE, CKA.VALUE, CKA.SUBJECT, CKA.ISSUER, CKA.SERIAL_NUMBER),
    CKO.PUBLIC_KEY: (*_PAIR, CKA.EC_POINT),
    CKO.PRIVATE_KEY: (*_PAIR, *_PROTECTION, *RSA_SECRETS, CKA.VALUE, CKA.EC_POINT),
    CKO.SECRET_KEY: (*_KEY, *_PROTECTION, CKA.VALUE, CKA.VALUE_LEN),
}
"""The attributes that a new object's template may have besides `SETTABLE`. Generic tools request functions that a key
can't have, such as CKA_WRAP, so those are accepted, and read as false."""
_TIGHTER: Final[dict[int, bool]] = {
    **RESTRICTIONS,
    **dict.fromkeys((*USAGE_ATTRIBUTES, CKA.EXTRACTABLE), False),
    CKA.SENSITIVE: True,
}
"""Maps each PKCS #11 flag to the stricter of its values, the only one to which a copy of an object may change it."""


def class_of(template: Template) -> CKO:
    if CKA.CLASS not in template:
        raise Pkcs11Error(CKR.TEMPLATE_INCOMPLETE, "the template has no CKA_CLASS")
    if template[CKA.CLASS] not in SETTABLE:
        raise Pkcs11Error(CKR.ATTRIBUTE_VALUE_INVALID, "this CKA_CLASS isn't supported")
    return CKO(number(template, CKA.CLASS))


def check_new(template: Template, object_class: CKO, key_type: CKK | None = None) -> None:
    """Raises `Pkcs11Error` if the template asks for attributes that a new object of this kind can't have."""
    if template.get(CKA.CLASS, object_class) != object_class:
        raise Pkcs11Error(CKR.TEMPLATE_INCONSISTENT, "CKA_CLASS doesn't fit the mechanism")
    if key_type is not None and template.get(CKA.KEY_TYPE, key_type) != key_type:
        raise Pkcs11Error(CKR.TEMPLATE_INCONSISTENT, "CKA_KEY_TYPE doesn't fit the mechanism")
    fixed = defaults(object_class)
    accepted = {CKA.CLASS, CKA.TOKEN, CKA.PRIVATE, *SETTABLE[object_class], *_ON_CREATION[object_class]}
    for attribute, value in template.items():
        if attribute not in accepted and fixed.get(attribute) != value:
            code = CKR.ATTRIBUTE_READ_ONLY if attribute in fixed else CKR.ATTRIBUTE_TYPE_INVALID
            raise Pkcs11Error(code, f"a new object can't have the attribute {_name(attribute)}")
    _check_values(template)


def changes_to(target: Pkcs11Object, template: Template, *, is_copy: bool = False) -> Template:
    """Returns the template's attributes that differ from `target`'s. Raises `Pkcs11Error` for a forbidden change."""
    changes = {key: value for key, value in template.items() if not target.matches({key: value})}
    for attribute, value in changes.items():
        if attribute not in target.attributes and not target.is_sensitive(attribute):
            raise Pkcs11Error(CKR.ATTRIBUTE_TYPE_INVALID)
        is_fixed = attribute in RESTRICTIONS or (attribute == CKA.VALUE and target.stored is not None)
        is_settable = attribute in SETTABLE[target.object_class] and not is_fixed
        if is_copy and attribute in _TIGHTER:
            is_settable = value is _TIGHTER[attribute]
        if not is_settable and not (is_copy and attribute in (CKA.TOKEN, CKA.ALLOWED_MECHANISMS)):
            raise Pkcs11Error(CKR.ATTRIBUTE_READ_ONLY)
    _check_values(changes)
    return changes


def _check_values(template: Template) -> None:
    if sum(len(value) for value in template.values() if isinstance(value, bytes)) > LOCAL_OBJECT_BYTES_MAX:
        raise Pkcs11Error(CKR.DEVICE_MEMORY, f"an object has at most {LOCAL_OBJECT_BYTES_MAX} bytes")
    if any(len(_bytes(template, date, b"")) not in (0, 8) for date in (CKA.START_DATE, CKA.END_DATE)):
        raise Pkcs11Error(CKR.ATTRIBUTE_VALUE_INVALID, "a date must have 8 digits")


def chosen(template: Template, object_class: CKO) -> Chosen:
    """Filters a template down to the attributes that an application may set to any value, such as CKA_LABEL."""
    settable = SETTABLE[object_class]
    return {int(key): value for key, value in template.items() if key in settable and not isinstance(value, tuple)}


def stored_attributes(own: Chosen, public_key: Chosen | None, *, is_session_key: bool) -> Attributes:
    """Converts the PKCS #11 attributes that an application has set to the form in which the HSMs store them.

    `own` has the object's attributes, and `public_key` those of its public half if it is a key pair. Raises
    `Pkcs11Error` if they are too large, or the label isn't UTF-8.
    """
    names: Template = {key: own.get(key, b"") for key in (CKA.LABEL, CKA.ID)}
    try:
        label = _bytes(names, CKA.LABEL).decode()
    except UnicodeDecodeError:
        raise Pkcs11Error(CKR.ATTRIBUTE_VALUE_INVALID, "CKA_LABEL must be UTF-8") from None
    if public_key is not None:  # It inherits the label and the id, unless it has different ones.
        public_key = {key: value for key, value in public_key.items() if names.get(key) != value}
    extra = Extra({key: value for key, value in own.items() if key not in names}, public_key, is_session_key)
    stored = Attributes(label, _bytes(names, CKA.ID), msgpack.encode(extra))
    if len(label) > LABEL_CHARS_MAX or len(stored.id) > ID_BYTES_MAX or len(stored.extra) > EXTRA_BYTES_MAX:
        raise Pkcs11Error(
            CKR.ATTRIBUTE_VALUE_INVALID,
            f"the limits are {LABEL_CHARS_MAX} characters for CKA_LABEL, {ID_BYTES_MAX} bytes for CKA_ID and "
            f"{EXTRA_BYTES_MAX} bytes for other attributes",
        )
    return stored


def usage_of(template: Template, key_type: KeyType) -> Usage:
    """Returns a new key's permitted operations, from the template's flags such as CKA_SIGN and CKA_DECRYPT.

    If the template sets no such flag to true, the key gets every operation of its key type, except those whose flag is
    explicitly false.
    """
    if template.get(CKA.EXTRACTABLE):
        raise Pkcs11Error(CKR.ATTRIBUTE_VALUE_INVALID, "keys can't leave the HSMs, so CKA_EXTRACTABLE must be false")
    possible = {key: usage for key, usage in USAGE_ATTRIBUTES.items() if usage in possible_usage(key_type)}
    enabled = [usage for key, usage in possible.items() if template.get(key)]
    enabled = enabled or [usage for key, usage in possible.items() if key not in template]
    if not enabled:
        raise Pkcs11Error(CKR.TEMPLATE_INCONSISTENT, "the template disables every use of the key")
    return Usage(sum(enabled))


def mechanisms_of(template: Template, key_type: KeyType) -> tuple[int, ...]:
    """Returns the template's CKA_ALLOWED_MECHANISMS. If the result is empty, the key gets the default mechanisms."""
    listed = template.get(CKA.ALLOWED_MECHANISMS, ())
    if not isinstance(listed, tuple) or len(listed) > MECHANISMS_MAX or any(each >> 32 for each in listed):
        raise Pkcs11Error(CKR.ATTRIBUTE_VALUE_INVALID, f"a key can list at most {MECHANISMS_MAX} valid mechanisms")
    if listed and not set(listed) & set(possible_mechanisms(key_type)):
        raise Pkcs11Error(CKR.TEMPLATE_INCONSISTENT, f"this token has none of the allowed mechanisms for {key_type}")
    return listed


def generated_type(template: Template, key_type: CKK | None) -> KeyType:
    """Returns the size or curve that a template for key generation asks for."""
    if key_type is CKK.EC:
        return _curve(template)
    size = CKA.MODULUS_BITS if key_type is CKK.RSA else CKA.VALUE_LEN
    if size not in template:
        raise Pkcs11Error(CKR.TEMPLATE_INCOMPLETE, f"the template has no {_name(size)}")
    if key_type is CKK.AES:
        return _sized("aes", 8 * number(template, size))
    if key_type is CKK.GENERIC_SECRET:
        return _hmac(number(template, size))
    if CKA.PUBLIC_EXPONENT in template and _integer(template, CKA.PUBLIC_EXPONENT) != PUBLIC_EXPONENT:
        raise Pkcs11Error(CKR.ATTRIBUTE_VALUE_INVALID, f"CKA_PUBLIC_EXPONENT must be {PUBLIC_EXPONENT}")
    return _sized("rsa", number(template, size))


def key_material(template: Template, object_class: CKO) -> tuple[KeyType, bytes, bytes]:
    """Returns the type, the material and the public key for importing a private or secret key."""
    key: rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey
    if object_class is CKO.SECRET_KEY:
        material = _bytes(template, CKA.VALUE)
        if _secret_type(template) is CKK.AES:
            return _sized("aes", 8 * len(material)), material, b""
        return _hmac(len(material)), material.ljust(HMAC_KEY_BYTES, b"\0"), b""
    try:
        if _pair_type(template) is CKK.EC:
            key_type = _curve(template)
            key = ec.derive_private_key(_integer(template, CKA.VALUE), CURVES[key_type])
        else:
            public = rsa.RSAPublicNumbers(_integer(template, CKA.PUBLIC_EXPONENT), _integer(template, CKA.MODULUS))
            key_type = _sized("rsa", public.n.bit_length())
            d, p, q, dp, dq, inverse = (_integer(template, attribute) for attribute in RSA_SECRETS)
            key = rsa.RSAPrivateNumbers(p, q, d, dp, dq, inverse, public).private_key()
    except ValueError:
        raise Pkcs11Error(CKR.ATTRIBUTE_VALUE_INVALID, "the private key is invalid") from None
    material = key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
    return key_type, material, key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def certificate_of(template: Template) -> bytes:
    der = _bytes(template, CKA.VALUE)
    if template.get(CKA.CERTIFICATE_TYPE) or len(der) > CERTIFICATE_BYTES_MAX or len(certificate_attributes(der)) == 1:
        raise Pkcs11Error(
            CKR.ATTRIBUTE_VALUE_INVALID, f"a certificate must be X.509 in DER, of at most {CERTIFICATE_BYTES_MAX} bytes"
        )
    return der


def data_of(template: Template) -> bytes:
    value = _bytes(template, CKA.VALUE, b"")
    if len(value) > CERTIFICATE_BYTES_MAX:
        raise Pkcs11Error(CKR.DEVICE_MEMORY, f"a data object on the token has at most {CERTIFICATE_BYTES_MAX} bytes")
    return value


def local_object(template: Template, object_class: CKO) -> Pkcs11Object:
    """Builds an object that exists only in this process: data, a certificate, a public key or a secret key."""
    attributes, key = defaults(object_class), None
    if object_class is CKO.CERTIFICATE:
        attributes |= certificate_attributes(certificate_of(template))
    elif object_class is CKO.PUBLIC_KEY:
        key = _public_key(template)
        attributes |= {**public_key_attributes(key), CKA.ENCRYPT: isinstance(key, rsa.RSAPublicKey)}
    elif object_class is CKO.SECRET_KEY:
        key_type, value = _secret_type(template), _bytes(template, CKA.VALUE)
        if template.get(CKA.ALLOWED_MECHANISMS):
            raise Pkcs11Error(CKR.TEMPLATE_INCONSISTENT, "only keys in the HSMs can list their mechanisms")
        attributes |= {CKA.KEY_TYPE: key_type, CKA.VALUE: value, CKA.VALUE_LEN: len(value)}
        if key_type is CKK.GENERIC_SECRET:
            attributes |= {function: template.get(function, True) for function in (CKA.SIGN, CKA.VERIFY)}
        attributes[CKA.SENSITIVE] = template.get(CKA.SENSITIVE, False)
        attributes[CKA.EXTRACTABLE] = template.get(CKA.EXTRACTABLE, True)
    attributes.update(chosen(template, object_class))
    return Pkcs11Object(attributes, public_key=key)


def _public_key(template: Template) -> PublicKey:
    try:
        if _pair_type(template) is CKK.RSA:
            modulus = _integer(template, CKA.MODULUS)
            if not 2_048 <= modulus.bit_length() <= PUBLIC_MODULUS_BITS_MAX:
                raise Pkcs11Error(CKR.ATTRIBUTE_VALUE_INVALID, f"RSA needs 2048 to {PUBLIC_MODULUS_BITS_MAX} bits")
            return rsa.RSAPublicNumbers(_integer(template, CKA.PUBLIC_EXPONENT), modulus).public_key()
        key_type = _curve(template)
        point = _bytes(template, CKA.EC_POINT)[-2 * ((key_type.bits + 7) // 8) - 1 :]  # With or without a DER header.
        return ec.EllipticCurvePublicKey.from_encoded_point(CURVES[key_type], point)
    except ValueError:
        raise Pkcs11Error(CKR.ATTRIBUTE_VALUE_INVALID, "the public key is invalid") from None


def _secret_type(template: Template) -> CKK:
    if template.get(CKA.KEY_TYPE) not in (CKK.GENERIC_SECRET, CKK.AES):
        raise Pkcs11Error(CKR.ATTRIBUTE_VALUE_INVALID, "a secret key must be CKK_AES or CKK_GENERIC_SECRET")
    return CKK(number(template, CKA.KEY_TYPE))


def _hmac(size: int) -> KeyType:
    if not 0 < size <= HMAC_KEY_BYTES:
        raise Pkcs11Error(CKR.KEY_SIZE_RANGE, f"an HMAC key has 1 to {HMAC_KEY_BYTES} bytes")
    return KeyType.HMAC


def _pair_type(template: Template) -> CKK:
    if CKA.KEY_TYPE not in template:
        raise Pkcs11Error(CKR.TEMPLATE_INCOMPLETE, "the template has no CKA_KEY_TYPE")
    if template[CKA.KEY_TYPE] not in (CKK.RSA, CKK.EC):
        raise Pkcs11Error(CKR.ATTRIBUTE_VALUE_INVALID, "a key pair must be CKK_RSA or CKK_EC")
    return CKK(number(template, CKA.KEY_TYPE))


def _curve(template: Template) -> KeyType:
    parameters = _bytes(template, CKA.EC_PARAMS)
    for key_type, oid in CURVE_OIDS.items():
        if oid == parameters:
            return key_type
    raise Pkcs11Error(CKR.CURVE_NOT_SUPPORTED, "the curve must be P-256, P-384, P-521 or secp256k1, given by its OID")


def _sized(algorithm: str, bits: int) -> KeyType:
    try:
        return KeyType(f"{algorithm}-{bits}")
    except ValueError:
        sizes = ", ".join(str(each.bits) for each in KeyType if each.startswith(algorithm))
        raise Pkcs11Error(CKR.KEY_SIZE_RANGE, f"the sizes of {algorithm.upper()} keys are {sizes} bits") from None


def _bytes(template: Template, attribute: int, default: bytes | None = None) -> bytes:
    value = template.get(attribute, default)
    if not isinstance(value, bytes):
        raise Pkcs11Error(CKR.TEMPLATE_INCOMPLETE, f"the template has no {_name(attribute)}")
    return value


def _integer(template: Template, attribute: int) -> int:
    return int.from_bytes(_bytes(template, attribute))


def _name(attribute: int) -> str:
    return next((f"CKA_{each.name}" for each in CKA if each == attribute), hex(attribute))
