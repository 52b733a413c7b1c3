"""Chooses the algorithm for `encrypt`, `decrypt` and `re-encrypt` if none is given.

Looking up the key spec would cost every use of a symmetric key a second request, and a permission that an encrypt-only
caller lacks. So the symmetric algorithm is tried first, and RSA only if the region rejects it for this key.
"""

from collections.abc import Awaitable, Callable, Iterable
from typing import Final

import keycluster
from keycluster.cluster.key_specs import KEY_SPECS, Family
lazy from keycluster.cluster.wire.errors import KmsError

RSA_DEFAULT: Final = "RSAES_OAEP_SHA_256"
RSA_CIPHERTEXT_BYTES: Final = frozenset(spec.size // 8 for spec in KEY_SPECS.values() if spec.family is Family.RSA)


def to_encrypt(given: str | None) -> list[str | None]:
    """Returns the algorithms to try. None stands for the symmetric algorithm."""
    return [None, RSA_DEFAULT] if given is None else [given]


def to_decrypt(given: str | None, ciphertext: bytes, key: str | None) -> list[str | None]:
    """Returns the algorithms to try. An RSA ciphertext is as long as the modulus, and doesn't identify its key."""
    return to_encrypt(given) if key is not None and len(ciphertext) in RSA_CIPHERTEXT_BYTES else [given]


def is_rsa(algorithm: str | None) -> bool:
    return algorithm is not None and algorithm.startswith("RSAES_")


async def first_fitting[A, T](choices: Iterable[A], call: Callable[[A], Awaitable[T]]) -> T:
    """Returns the response for the first choice that fits the key. Other errors are raised immediately."""
    misfits: list[KmsError] = []
    for choice in choices:
        try:
            return await call(choice)
        # An RSA ciphertext may by chance start like a symmetric one, and then seems to name another key.
        except (keycluster.errors.InvalidKeyUsageException, keycluster.errors.IncorrectKeyException) as refusal:
            misfits.append(refusal)
    # Prefer any other error to one about an algorithm that the user never chose.
    raise min(misfits, key=lambda refusal: refusal.message.startswith("Algorithm "))
