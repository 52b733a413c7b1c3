"""The PKCS #11 attributes that keep keys secret (security.md, 15).

Anyone with the token's user PIN can call any function with any key visible to the user. With these attributes, no such
call reveals a masking key or tenant key in plaintext:

- A key that unwraps can't also decrypt; otherwise wrapped keys could be decrypted like any other ciphertext.
- A key's attributes can't be modified, and the key can't be copied with different ones.
- An unwrapped key gets the attributes in the unwrapping key's UNWRAP_TEMPLATE, or the unwrap fails.
- A masking key can be wrapped only under a key that the security officer has marked TRUSTED.
- A masking key allows only authenticated key wrap. Unwrapping with AES-CBC would be a padding oracle for wrapped keys.

MODIFIABLE comes last, because SoftHSM rejects any attribute after it.
"""

from collections.abc import Mapping
from typing import Final

from keycluster.node.hsm.token.pkcs11.constants import (
    CKA_ALLOWED_MECHANISMS,
    CKA_CLASS,
    CKA_COPYABLE,
    CKA_DECRYPT,
    CKA_DERIVE,
    CKA_ENCRYPT,
    CKA_EXTRACTABLE,
    CKA_ID,
    CKA_KEY_TYPE,
    CKA_LABEL,
    CKA_MODIFIABLE,
    CKA_MODULUS_BITS,
    CKA_PRIVATE,
    CKA_PUBLIC_EXPONENT,
    CKA_SENSITIVE,
    CKA_SIGN,
    CKA_SIGN_RECOVER,
    CKA_TOKEN,
    CKA_TRUSTED,
    CKA_UNWRAP,
    CKA_UNWRAP_TEMPLATE,
    CKA_VALUE_LEN,
    CKA_VERIFY,
    CKA_VERIFY_RECOVER,
    CKA_WRAP,
    CKA_WRAP_WITH_TRUSTED,
    CKK_AES,
    CKK_RSA,
    CKO_PRIVATE_KEY,
    CKO_PUBLIC_KEY,
    CKO_SECRET_KEY,
)
from keycluster.node.hsm.token.pkcs11.structures import Mechanism, Template, Value, encoded_value

KEY_BYTES: Final = 32
TRANSPORT_KEY_BITS: Final = 3_072
"""128 bits of security (NIST SP 800-57, part 1)."""
TRANSPORT_KEY_BYTES: Final = TRANSPORT_KEY_BITS // 8
TRANSPORT_KEY_EXPONENT: Final = 65_537

_AES: Final[Template] = ((CKA_CLASS, CKO_SECRET_KEY), (CKA_KEY_TYPE, CKK_AES))
FIXED: Final[Template] = ((CKA_COPYABLE, False), (CKA_MODIFIABLE, False))
_NO_SIGNATURES: Final[Template] = ((CKA_SIGN, False), (CKA_VERIFY, False), (CKA_DERIVE, False))

TENANT_KEY: Final[Template] = (
    *_AES,
    (CKA_PRIVATE, True),
    (CKA_SENSITIVE, True),
    (CKA_EXTRACTABLE, False),
    (CKA_ENCRYPT, True),
    (CKA_DECRYPT, True),
    (CKA_WRAP, False),
    (CKA_UNWRAP, False),
    *_NO_SIGNATURES,
    *FIXED,
)
"""Attributes of an imported (unwrapped) tenant key."""

NEW_TENANT_KEY: Final[Template] = (
    *_AES,
    (CKA_VALUE_LEN, KEY_BYTES),
    (CKA_TOKEN, False),
    (CKA_PRIVATE, True),
    (CKA_SENSITIVE, True),
    (CKA_EXTRACTABLE, True),
    (CKA_ENCRYPT, True),
    (CKA_DECRYPT, False),
    (CKA_WRAP, False),
    (CKA_UNWRAP, False),
    *_NO_SIGNATURES,
    *FIXED,
)
"""Attributes of a newly generated tenant key. It is a session object, private to the process that wraps it."""

MASKING_ATTRIBUTES: Final[Template] = (
    *_AES,
    (CKA_PRIVATE, True),
    (CKA_SENSITIVE, True),
    (CKA_EXTRACTABLE, True),
    (CKA_WRAP_WITH_TRUSTED, True),
    (CKA_ENCRYPT, False),
    (CKA_DECRYPT, False),
    (CKA_WRAP, True),
    (CKA_UNWRAP, True),
    *_NO_SIGNATURES,
)

MASKING_KEY: Final[Template] = (*MASKING_ATTRIBUTES, (CKA_UNWRAP_TEMPLATE, TENANT_KEY), *FIXED)
"""Attributes of the masking key. It must be extractable, or a lost member could never be replaced."""

NEW_MASKING_KEY: Final[Template] = (
    *_AES,
    (CKA_VALUE_LEN, KEY_BYTES),
    (CKA_TOKEN, False),
    (CKA_PRIVATE, True),
    (CKA_SENSITIVE, True),
    (CKA_EXTRACTABLE, True),
    (CKA_ENCRYPT, False),
    (CKA_DECRYPT, False),
    (CKA_WRAP, False),
    (CKA_UNWRAP, False),
    *_NO_SIGNATURES,
    *FIXED,
)
"""Attributes of the newly generated masking key, before the first member imports it as all later members do."""

CARRIER_KEY: Final[Template] = (
    *_AES,
    (CKA_VALUE_LEN, KEY_BYTES),
    (CKA_TOKEN, False),
    (CKA_PRIVATE, True),
    (CKA_SENSITIVE, True),
    (CKA_EXTRACTABLE, False),
    (CKA_ENCRYPT, False),
    (CKA_DECRYPT, False),
    (CKA_WRAP, True),
    (CKA_UNWRAP, True),
    *_NO_SIGNATURES,
    (CKA_UNWRAP_TEMPLATE, (*MASKING_ATTRIBUTES, *FIXED)),
    *FIXED,
)
"""Attributes of the temporary key that wraps the new masking key on the first member, instead of a transport key."""

TRANSPORT_PRIVATE_KEY: Final[Template] = (
    (CKA_CLASS, CKO_PRIVATE_KEY),
    (CKA_KEY_TYPE, CKK_RSA),
    (CKA_TOKEN, False),
    (CKA_PRIVATE, True),
    (CKA_SENSITIVE, True),
    (CKA_EXTRACTABLE, False),
    (CKA_DECRYPT, False),
    (CKA_SIGN, False),
    (CKA_SIGN_RECOVER, False),
    (CKA_DERIVE, False),
    (CKA_UNWRAP, True),
    (CKA_UNWRAP_TEMPLATE, (*MASKING_ATTRIBUTES, *FIXED)),
    *FIXED,
)
"""Attributes of the private transport key. It is a session object, so the user's other processes never see it."""

TRANSPORT_PUBLIC_KEY: Final[Template] = (
    (CKA_CLASS, CKO_PUBLIC_KEY),
    (CKA_KEY_TYPE, CKK_RSA),
    (CKA_TOKEN, False),
    (CKA_PRIVATE, False),
    (CKA_ENCRYPT, False),
    (CKA_VERIFY, False),
    (CKA_VERIFY_RECOVER, False),
    (CKA_WRAP, True),
)

NEW_TRANSPORT_PUBLIC_KEY: Final[Template] = (
    *TRANSPORT_PUBLIC_KEY,
    (CKA_MODULUS_BITS, TRANSPORT_KEY_BITS),
    (CKA_PUBLIC_EXPONENT, TRANSPORT_KEY_EXPONENT.to_bytes(3, "big")),
)

TRUSTED_PUBLIC_KEY: Final[Template] = (*TRANSPORT_PUBLIC_KEY, (CKA_TRUSTED, True))
"""Attributes of a new member's public transport key, which the security officer imports as trusted."""


def only_mechanism(mechanism: Mechanism) -> Template:
    """Returns the attribute that limits a key to one mechanism."""
    return ((CKA_ALLOWED_MECHANISMS, encoded_value(mechanism.mechanism)),)


def temporary(template: Template) -> Template:
    """Returns the template of a session object with these attributes."""
    return ((CKA_TOKEN, False), *template)


def lasting(template: Template, label: str, id_: bytes) -> Template:
    """Returns the template of a token object with these attributes."""
    return ((CKA_TOKEN, True), (CKA_LABEL, label.encode()), (CKA_ID, id_), *template)


def changed(template: Template, changes: Mapping[int, Value]) -> Template:
    """Returns the template with other values for some of its attributes."""
    return tuple((type_, changes.get(type_, value)) for type_, value in template)
