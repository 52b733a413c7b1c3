"""The PKCS #11 attributes that keep keys secret (security.md, 15).

Anyone with the token's user PIN can call any function with any key visible to the user. With these attributes, no such
call reveals a custom key store's key or a masking key:

- A key that unwraps can't also decrypt; otherwise wrapped keys could be decrypted like any other ciphertext.
- A key's attributes can't be modified, and the key can't be copied with different ones.
- An unwrapped key gets the attributes in the unwrapping key's UNWRAP_TEMPLATE, or the unwrap fails.
- A masking key can be wrapped only under a key that the security officer has marked TRUSTED.
- A masking key allows only authenticated key wrap. Unwrapping with AES-CBC would be a padding oracle for wrapped keys.
"""

from collections.abc import Mapping
from typing import Final

from keycluster.cluster.wire.pkcs11 import CKA, CKK, CKO
from keycluster.node.common.pkcs11.attributes import AES, ENCRYPTION_KEY, FIXED, KEY_BYTES, NO_SIGNATURES
from keycluster.node.common.pkcs11.structures import Mechanism, Template, Value, encoded_value

TRANSPORT_KEY_BITS: Final = 3_072
"""The size of the RSA key that brings masking keys to a member: 128 bits of security (NIST SP 800-57, part 1)."""
TRANSPORT_KEY_BYTES: Final = TRANSPORT_KEY_BITS // 8
TRANSPORT_KEY_EXPONENT: Final = 65_537

TENANT_KEY: Final = ENCRYPTION_KEY
"""Attributes of an imported (unwrapped) tenant key."""

NEW_TENANT_KEY: Final[Template] = (
    *AES,
    (CKA.VALUE_LEN, KEY_BYTES),
    (CKA.TOKEN, False),
    (CKA.PRIVATE, True),
    (CKA.SENSITIVE, True),
    (CKA.EXTRACTABLE, True),
    (CKA.ENCRYPT, True),
    (CKA.DECRYPT, False),
    (CKA.WRAP, False),
    (CKA.UNWRAP, False),
    *NO_SIGNATURES,
    *FIXED,
)
"""Attributes of a newly generated tenant key. It is a session object, private to the process that wraps it."""

MASKING_ATTRIBUTES: Final[Template] = (
    *AES,
    (CKA.PRIVATE, True),
    (CKA.SENSITIVE, True),
    (CKA.EXTRACTABLE, True),
    (CKA.WRAP_WITH_TRUSTED, True),
    (CKA.ENCRYPT, False),
    (CKA.DECRYPT, False),
    (CKA.WRAP, True),
    (CKA.UNWRAP, True),
    *NO_SIGNATURES,
)

MASKING_KEY: Final[Template] = (*MASKING_ATTRIBUTES, (CKA.UNWRAP_TEMPLATE, TENANT_KEY), *FIXED)
"""Attributes of the masking key. It must be extractable, or a lost member could never be replaced."""

NEW_MASKING_KEY: Final[Template] = (
    *AES,
    (CKA.VALUE_LEN, KEY_BYTES),
    (CKA.TOKEN, False),
    (CKA.PRIVATE, True),
    (CKA.SENSITIVE, True),
    (CKA.EXTRACTABLE, True),
    (CKA.ENCRYPT, False),
    (CKA.DECRYPT, False),
    (CKA.WRAP, False),
    (CKA.UNWRAP, False),
    *NO_SIGNATURES,
    *FIXED,
)
"""Attributes of the newly generated masking key, before the first member imports it as all later members do."""

CARRIER_KEY: Final[Template] = (
    *AES,
    (CKA.VALUE_LEN, KEY_BYTES),
    (CKA.TOKEN, False),
    (CKA.PRIVATE, True),
    (CKA.SENSITIVE, True),
    (CKA.EXTRACTABLE, False),
    (CKA.ENCRYPT, False),
    (CKA.DECRYPT, False),
    (CKA.WRAP, True),
    (CKA.UNWRAP, True),
    *NO_SIGNATURES,
    (CKA.UNWRAP_TEMPLATE, (*MASKING_ATTRIBUTES, *FIXED)),
    *FIXED,
)
"""Attributes of the temporary key that wraps the new masking key on the first member, instead of a transport key."""

TRANSPORT_PRIVATE_KEY: Final[Template] = (
    (CKA.CLASS, CKO.PRIVATE_KEY),
    (CKA.KEY_TYPE, CKK.RSA),
    (CKA.TOKEN, False),
    (CKA.PRIVATE, True),
    (CKA.SENSITIVE, True),
    (CKA.EXTRACTABLE, False),
    (CKA.DECRYPT, False),
    (CKA.SIGN, False),
    (CKA.SIGN_RECOVER, False),
    (CKA.DERIVE, False),
    (CKA.UNWRAP, True),
    (CKA.UNWRAP_TEMPLATE, (*MASKING_ATTRIBUTES, *FIXED)),
    *FIXED,
)
"""Attributes of the private transport key. It is a session object, so the user's other processes never see it."""

TRANSPORT_PUBLIC_KEY: Final[Template] = (
    (CKA.CLASS, CKO.PUBLIC_KEY),
    (CKA.KEY_TYPE, CKK.RSA),
    (CKA.TOKEN, False),
    (CKA.PRIVATE, False),
    (CKA.ENCRYPT, False),
    (CKA.VERIFY, False),
    (CKA.VERIFY_RECOVER, False),
    (CKA.WRAP, True),
)

NEW_TRANSPORT_PUBLIC_KEY: Final[Template] = (
    *TRANSPORT_PUBLIC_KEY,
    (CKA.MODULUS_BITS, TRANSPORT_KEY_BITS),
    (CKA.PUBLIC_EXPONENT, TRANSPORT_KEY_EXPONENT.to_bytes(3, "big")),
)

TRUSTED_PUBLIC_KEY: Final[Template] = (*TRANSPORT_PUBLIC_KEY, (CKA.TRUSTED, True))
"""Attributes of a new member's public transport key, which the security officer imports as trusted."""


def only_mechanism(mechanism: Mechanism) -> Template:
    """Returns the attribute that limits a key to one mechanism."""
    return ((CKA.ALLOWED_MECHANISMS, encoded_value(mechanism.mechanism)),)


def temporary(template: Template) -> Template:
    """Returns the template of a session object with these attributes."""
    return ((CKA.TOKEN, False), *template)


def lasting(template: Template, label: str, id_: bytes) -> Template:
    """Extends `template` to describe a persistent (CKA_TOKEN) object with this label and id."""
    return ((CKA.TOKEN, True), (CKA.LABEL, label.encode()), (CKA.ID, id_), *template)


def changed(template: Template, changes: Mapping[int, Value]) -> Template:
    """Returns the template with other values for some of its attributes."""
    return tuple((type_, changes.get(type_, value)) for type_, value in template)
