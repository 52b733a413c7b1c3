"""The PKCS #11 attributes of an AES key that never leaves its token."""

from typing import Final

from keycluster.cluster.wire.pkcs11 import CKA, CKK, CKO
from keycluster.node.common.pkcs11.structures import Template

KEY_BYTES: Final = 32

AES: Final[Template] = ((CKA.CLASS, CKO.SECRET_KEY), (CKA.KEY_TYPE, CKK.AES))
FIXED: Final[Template] = ((CKA.COPYABLE, False), (CKA.MODIFIABLE, False))
"""These come last in a template, because SoftHSM rejects any attribute after MODIFIABLE."""
NO_SIGNATURES: Final[Template] = ((CKA.SIGN, False), (CKA.VERIFY, False), (CKA.DERIVE, False))

ENCRYPTION_KEY: Final[Template] = (
    *AES,
    (CKA.PRIVATE, True),
    (CKA.SENSITIVE, True),
    (CKA.EXTRACTABLE, False),
    (CKA.ENCRYPT, True),
    (CKA.DECRYPT, True),
    (CKA.WRAP, False),
    (CKA.UNWRAP, False),
    *NO_SIGNATURES,
    *FIXED,
)
