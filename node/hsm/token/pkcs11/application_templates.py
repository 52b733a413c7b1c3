"""The PKCS #11 attributes that keep application keys secret. The rules of `templates.py` apply.

A masking key has only one unwrap template, and the template must fix the key's class and type: otherwise a private key
could be unwrapped as a secret key, whose value other mechanisms expose. So RSA, EC and AES keys each have their own
masking key.
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import Final

from keycluster.cluster.wire.hsm_mechanisms import KeyType
from keycluster.node.hsm.token.pkcs11.constants import (
    CKA_CLASS,
    CKA_DECRYPT,
    CKA_DERIVE,
    CKA_EC_PARAMS,
    CKA_ENCRYPT,
    CKA_EXTRACTABLE,
    CKA_KEY_TYPE,
    CKA_MODULUS_BITS,
    CKA_PRIVATE,
    CKA_PUBLIC_EXPONENT,
    CKA_SENSITIVE,
    CKA_SIGN,
    CKA_SIGN_RECOVER,
    CKA_TOKEN,
    CKA_UNWRAP,
    CKA_UNWRAP_TEMPLATE,
    CKA_VALUE,
    CKA_VALUE_LEN,
    CKA_VERIFY,
    CKA_WRAP,
    CKK_AES,
    CKK_EC,
    CKK_GENERIC_SECRET,
    CKK_RSA,
    CKO_PRIVATE_KEY,
    CKO_PUBLIC_KEY,
    CKO_SECRET_KEY,
)
from keycluster.node.hsm.token.pkcs11.structures import Mechanism, Template
from keycluster.node.hsm.token.pkcs11.templates import (
    FIXED,
    KEY_BYTES,
    MASKING_ATTRIBUTES,
    TENANT_KEY,
    TRANSPORT_KEY_EXPONENT,
    TRANSPORT_PRIVATE_KEY,
    changed,
    only_mechanism,
    temporary,
)


class Family(StrEnum):
    """The key types that share a masking key. Members exchange the masking keys in this order."""

    RSA = "rsa"
    EC = "ec"
    AES = "aes"

    @classmethod
    def of(cls, key_type: KeyType) -> "Family":
        return cls.RSA if key_type.is_rsa else cls.EC if key_type.is_ec else cls.AES


CURVE_OIDS: Final = {
    KeyType.P256: bytes.fromhex("06082a8648ce3d030107"),
    KeyType.P384: bytes.fromhex("06052b81040022"),
    KeyType.P521: bytes.fromhex("06052b81040023"),
}

_PRIVATE_KEY: Final[Template] = (
    (CKA_CLASS, CKO_PRIVATE_KEY),
    (CKA_PRIVATE, True),
    (CKA_SENSITIVE, True),
    (CKA_EXTRACTABLE, False),
    (CKA_SIGN, True),
    (CKA_SIGN_RECOVER, False),
    (CKA_UNWRAP, False),
)

STORED_KEYS: Final[Mapping[Family, Template]] = {
    Family.RSA: (*_PRIVATE_KEY, (CKA_KEY_TYPE, CKK_RSA), (CKA_DECRYPT, True), (CKA_DERIVE, False), *FIXED),
    Family.EC: (*_PRIVATE_KEY, (CKA_KEY_TYPE, CKK_EC), (CKA_DECRYPT, False), (CKA_DERIVE, True), *FIXED),
    Family.AES: TENANT_KEY,
}
"""Attributes of stored application keys. The node, not the token, enforces the usage that a key's owner chose."""

IMPORT_CARRIER_KEY: Final = changed(TENANT_KEY, {CKA_ENCRYPT: False, CKA_DECRYPT: False, CKA_UNWRAP: True})
"""Attributes of the AES key under which a user has wrapped a key for import. It can't decrypt that key."""

IMPORT_PRIVATE_KEY: Final = changed(TRANSPORT_PRIVATE_KEY, {CKA_UNWRAP_TEMPLATE: IMPORT_CARRIER_KEY})

TEST_KEY: Final[Template] = (
    (CKA_CLASS, CKO_SECRET_KEY),
    (CKA_KEY_TYPE, CKK_AES),
    (CKA_TOKEN, False),
    (CKA_EXTRACTABLE, True),
    (CKA_VALUE, b"keycluster/hsm/witness/1".ljust(KEY_BYTES, b".")),
)
"""A public, constant key. Wrapped under a masking key, it is that key's check value."""

READABLE_SECRET: Final[Template] = (
    (CKA_CLASS, CKO_SECRET_KEY),
    (CKA_KEY_TYPE, CKK_GENERIC_SECRET),
    (CKA_TOKEN, False),
    (CKA_PRIVATE, True),
    (CKA_SENSITIVE, False),
    (CKA_EXTRACTABLE, True),
)
"""Attributes of an ECDH shared secret, which is returned to the user."""


def masking_key(family: Family, wrapping: Mechanism) -> Template:
    return (*MASKING_ATTRIBUTES, *only_mechanism(wrapping), (CKA_UNWRAP_TEMPLATE, STORED_KEYS[family]), *FIXED)


def new_key(family: Family) -> Template:
    """Returns the attributes of a generated or imported key, which only its process sees until it is wrapped."""
    return temporary(changed(STORED_KEYS[family], {CKA_EXTRACTABLE: True}))


def new_aes_key(key_type: KeyType) -> Template:
    return ((CKA_VALUE_LEN, key_type.bits // 8), *new_key(Family.AES))


def new_public_key(key_type: KeyType) -> Template:
    common = ((CKA_CLASS, CKO_PUBLIC_KEY), (CKA_TOKEN, False), (CKA_VERIFY, True), (CKA_WRAP, False))
    if key_type.is_ec:
        return (*common, (CKA_KEY_TYPE, CKK_EC), (CKA_EC_PARAMS, CURVE_OIDS[key_type]))
    exponent = TRANSPORT_KEY_EXPONENT.to_bytes(3)
    return (*common, (CKA_KEY_TYPE, CKK_RSA), (CKA_MODULUS_BITS, key_type.bits), (CKA_PUBLIC_EXPONENT, exponent))
