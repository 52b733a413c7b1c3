"""Masking keys under an RSA key, for backups. Both kinds of token use the same format.

It is the format in which PKCS #11 tokens send masking keys to each other: one RSA-OAEP block for each key, the
cluster's first masking key first. The hash is SHA-1, the only one that SoftHSM supports; OAEP doesn't rely on collision
resistance.
"""

from collections.abc import Iterable
from typing import Final

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa

from keycluster.cluster.environment import Entropy, WrapError
from keycluster.cluster.wire.hsm_mechanisms import KeyType
from keycluster.node.hsm.token.interface import TRANSPORT_INFO, KeyNotAccepted, TokenKind
from keycluster.node.hsm.token.public_keys import load_public_key

RECOVERY_KEY_TYPE: Final = KeyType.RSA_3072
RECOVERY_KEY_EXPONENT: Final = 65_537

_BLOCK_BYTES: Final = RECOVERY_KEY_TYPE.bits // 8
_OAEP: Final = padding.OAEP(padding.MGF1(hashes.SHA1()), hashes.SHA1(), None)  # noqa: S303


def load_recovery_key(der: bytes) -> rsa.RSAPublicKey:
    """Parses a recovery key's SubjectPublicKeyInfo. Raises `KeyNotAccepted`."""
    key = load_public_key(RECOVERY_KEY_TYPE, der)
    if not isinstance(key, rsa.RSAPublicKey) or key.public_numbers().e != RECOVERY_KEY_EXPONENT:
        raise KeyNotAccepted(f"a recovery key must have the public exponent {RECOVERY_KEY_EXPONENT:,}")
    return key


def wrap_each(masking_keys: Iterable[bytes], to: rsa.RSAPublicKey) -> bytes:
    return b"".join(to.encrypt(key, _OAEP) for key in masking_keys)


def rewrap_masking_keys(
    wrapped: bytes, recovery_key: rsa.RSAPrivateKey, *, kind: TokenKind, transport_key: bytes, entropy: Entropy
) -> bytes:
    """Turns the result of `Token.back_up_masking_keys` into the argument of a new token's `take_masking_key`.

    The masking keys pass through this process's memory. That reveals nothing new: the caller has the backup and the
    recovery key. Raises `KeyNotAccepted`.
    """
    blocks = [wrapped[start : start + _BLOCK_BYTES] for start in range(0, len(wrapped), _BLOCK_BYTES)]
    try:
        masking_keys = [recovery_key.decrypt(block, _OAEP) for block in blocks or [b""]]
    except ValueError:
        raise KeyNotAccepted("the masking keys weren't wrapped for this recovery key") from None
    try:
        if kind is TokenKind.SOFTWARE:
            return entropy.wrap(b"".join(masking_keys), to=transport_key, info=TRANSPORT_INFO)
        numbers = rsa.RSAPublicNumbers(RECOVERY_KEY_EXPONENT, int.from_bytes(transport_key))
        return wrap_each(masking_keys, numbers.public_key())
    except (WrapError, ValueError):
        raise KeyNotAccepted(f"this is not a {kind} token's transport key") from None
