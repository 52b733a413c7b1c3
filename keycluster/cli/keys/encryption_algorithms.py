"""Finds the algorithm for `encrypt`, `decrypt` and `re-encrypt` where none is given.

Asking for the key's spec would cost each use of a symmetric key a second call, and a right that who only encrypts
doesn't have. So the symmetric algorithm is tried first, and RSA's if the region says that it doesn't fit the key.
"""

from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, Final, TypeVar

import keycluster
from keycluster.cluster.key_specs import KEY_SPECS, Family

if TYPE_CHECKING:
    from keycluster.cluster.wire.errors import KmsError

A = TypeVar("A")
T = TypeVar("T")

RSA_DEFAULT: Final = "RSAES_OAEP_SHA_256"
RSA_CIPHERTEXT_BYTES: Final = frozenset(spec.size // 8 for spec in KEY_SPECS.values() if spec.family is Family.RSA)


def to_encrypt(given: str | None) -> list[str | None]:
    """The algorithms to try. None is the symmetric one."""
    return [None, RSA_DEFAULT] if given is None else [given]


def to_decrypt(given: str | None, ciphertext: bytes, key: str | None) -> list[str | None]:
    """The same for a ciphertext. RSA's are as long as their key, and don't name it."""
    return to_encrypt(given) if key is not None and len(ciphertext) in RSA_CIPHERTEXT_BYTES else [given]


def is_rsa(algorithm: str | None) -> bool:
    return algorithm is not None and algorithm.startswith("RSAES_")


async def first_fitting(choices: Iterable[A], call: Callable[[A], Awaitable[T]]) -> T:
    """The answer for the first choice that fits the key. Other refusals are raised at once."""
    misfits: list[KmsError] = []
    for choice in choices:
        try:
            return await call(choice)
        # An RSA ciphertext may by chance begin as a symmetric one does, and then seems to name another key.
        except (keycluster.errors.InvalidKeyUsageException, keycluster.errors.IncorrectKeyException) as refusal:
            misfits.append(refusal)
    # A refusal of an algorithm that the user never named tells least.
    raise min(misfits, key=lambda refusal: refusal.message.startswith("Algorithm "))
