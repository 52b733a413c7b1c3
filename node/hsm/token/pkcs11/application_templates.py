"""The PKCS #11 attributes that keep crypto users' keys secret. The rules of `templates.py` apply.

Keys are replicated by wrapping them under a *masking key*. A masking key's CKA_UNWRAP_TEMPLATE must fix the class and
type of the unwrapped key. Otherwise an attacker could unwrap a private key as a secret key, and expose its value
through other mechanisms. A masking key can have only one such template, so RSA, EC, AES and HMAC keys each have their
own masking key.
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import Final

from keycluster.cluster.wire.hsm_mechanisms import CURVE_OIDS, KeyType
from keycluster.cluster.wire.pkcs11 import CKA, CKK, CKO
from keycluster.node.common.pkcs11.attributes import FIXED, KEY_BYTES
from keycluster.node.common.pkcs11.structures import Mechanism, Template
from keycluster.node.hsm.token.masking import Purpose
from keycluster.node.hsm.token.pkcs11.templates import (
    MASKING_ATTRIBUTES,
    TENANT_KEY,
    TRANSPORT_KEY_EXPONENT,
    TRANSPORT_PRIVATE_KEY,
    changed,
    only_mechanism,
    temporary,
)


class Family(StrEnum):
    """A group of key types, such as all RSA sizes, that share one masking key."""

    RSA = "rsa"
    EC = "ec"
    AES = "aes"
    HMAC = "hmac"

    @property
    def purpose(self) -> Purpose:
        return Purpose.HMAC if self is Family.HMAC else Purpose.APPLICATIONS

    @classmethod
    def having(cls, purpose: Purpose) -> list[Family]:
        return [family for family in cls if family.purpose is purpose]

    @classmethod
    def of(cls, key_type: KeyType) -> Family:
        return cls.RSA if key_type.is_rsa else cls.EC if key_type.is_ec else cls.AES if key_type.is_aes else cls.HMAC


_PRIVATE_KEY: Final[Template] = (
    (CKA.CLASS, CKO.PRIVATE_KEY),
    (CKA.PRIVATE, True),
    (CKA.SENSITIVE, True),
    (CKA.EXTRACTABLE, False),
    (CKA.SIGN, True),
    (CKA.SIGN_RECOVER, False),
    (CKA.UNWRAP, False),
)

STORED_KEYS: Final[Mapping[Family, Template]] = {
    Family.RSA: (*_PRIVATE_KEY, (CKA.KEY_TYPE, CKK.RSA), (CKA.DECRYPT, True), (CKA.DERIVE, False), *FIXED),
    Family.EC: (*_PRIVATE_KEY, (CKA.KEY_TYPE, CKK.EC), (CKA.DECRYPT, False), (CKA.DERIVE, True), *FIXED),
    Family.AES: TENANT_KEY,
    Family.HMAC: changed(
        TENANT_KEY,
        {CKA.KEY_TYPE: CKK.GENERIC_SECRET, CKA.ENCRYPT: False, CKA.DECRYPT: False, CKA.SIGN: True, CKA.VERIFY: True},
    ),
}
"""Attributes of stored application keys. The node, not the token, enforces the usage that a key's owner chose."""

IMPORT_CARRIER_KEY: Final = changed(TENANT_KEY, {CKA.ENCRYPT: False, CKA.DECRYPT: False, CKA.UNWRAP: True})
"""Attributes of the AES key under which a user has wrapped a key for import. It can't decrypt that key."""

IMPORT_PRIVATE_KEY: Final = changed(TRANSPORT_PRIVATE_KEY, {CKA.UNWRAP_TEMPLATE: IMPORT_CARRIER_KEY})

TEST_KEY: Final[Template] = (
    (CKA.CLASS, CKO.SECRET_KEY),
    (CKA.KEY_TYPE, CKK.AES),
    (CKA.TOKEN, False),
    (CKA.EXTRACTABLE, True),
    (CKA.VALUE, b"keycluster/hsm/witness/1".ljust(KEY_BYTES, b".")),
)
"""A public, constant key. Wrapped under a masking key, it is that key's check value."""

READABLE_SECRET: Final[Template] = (
    (CKA.CLASS, CKO.SECRET_KEY),
    (CKA.KEY_TYPE, CKK.GENERIC_SECRET),
    (CKA.TOKEN, False),
    (CKA.PRIVATE, True),
    (CKA.SENSITIVE, False),
    (CKA.EXTRACTABLE, True),
)
"""Attributes of an ECDH shared secret, which is returned to the user."""


def masking_key(family: Family, wrapping: Mechanism) -> Template:
    return (*MASKING_ATTRIBUTES, *only_mechanism(wrapping), (CKA.UNWRAP_TEMPLATE, STORED_KEYS[family]), *FIXED)


def new_key(family: Family) -> Template:
    """Returns the PKCS #11 template for a key that was just generated or imported, and is about to be wrapped.

    The key is a session object, so no other process can see it.
    """
    return temporary(changed(STORED_KEYS[family], {CKA.EXTRACTABLE: True}))


def new_secret_key(key_type: KeyType) -> Template:
    return ((CKA.VALUE_LEN, key_type.bits // 8), *new_key(Family.of(key_type)))


def new_public_key(key_type: KeyType) -> Template:
    common = ((CKA.CLASS, CKO.PUBLIC_KEY), (CKA.TOKEN, False), (CKA.VERIFY, True), (CKA.WRAP, False))
    if key_type.is_ec:
        return (*common, (CKA.KEY_TYPE, CKK.EC), (CKA.EC_PARAMS, CURVE_OIDS[key_type]))
    exponent = TRANSPORT_KEY_EXPONENT.to_bytes(3)
    return (*common, (CKA.KEY_TYPE, CKK.RSA), (CKA.MODULUS_BITS, key_type.bits), (CKA.PUBLIC_EXPONENT, exponent))
