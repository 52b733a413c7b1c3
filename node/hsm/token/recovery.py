"""Encrypts an HSM cluster's masking keys for a backup, and decrypts them for a restore.

Each masking key is encrypted with RSA-OAEP under the recovery key. `masking.py` serialises the results. PKCS #11 tokens
use the same format to send masking keys to each other, and software tokens use it only for backups.

The hash is SHA-1, the only one that SoftHSM supports. That is safe, because OAEP doesn't rely on collision resistance.
"""

from collections.abc import Mapping
from typing import Final

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa

from keycluster.cluster.environment import Entropy, WrapError
from keycluster.cluster.wire.hsm_mechanisms import KeyType
from keycluster.node.hsm.token.interface import TRANSPORT_INFO, KeyNotAccepted, TokenKind
from keycluster.node.hsm.token.masking import PKCS11_NAMES, SOFTWARE_NAMES, Slot, pack, unpack
from keycluster.node.hsm.token.public_keys import load_public_key

RECOVERY_KEY_TYPE: Final = KeyType.RSA_3072
RECOVERY_KEY_EXPONENT: Final = 65_537

_BLOCK_BYTES: Final = RECOVERY_KEY_TYPE.bits // 8
_OAEP: Final = padding.OAEP(padding.MGF1(hashes.SHA1()), hashes.SHA1(), None)  # noqa: S303


def load_recovery_key(der: bytes) -> rsa.RSAPublicKey:
    """Parses the public key (SubjectPublicKeyInfo) to which backups are encrypted. Raises `KeyNotAccepted`."""
    key = load_public_key(RECOVERY_KEY_TYPE, der)
    if not isinstance(key, rsa.RSAPublicKey) or key.public_numbers().e != RECOVERY_KEY_EXPONENT:
        raise KeyNotAccepted(f"a recovery key must have the public exponent {RECOVERY_KEY_EXPONENT:,}")
    return key


def wrap_each(masking_keys: Mapping[Slot, bytes], to: rsa.RSAPublicKey, names: tuple[str, ...]) -> bytes:
    return pack({slot: to.encrypt(key, _OAEP) for slot, key in masking_keys.items()}, names)


def unwrap_each(wrapped: bytes, recovery_key: rsa.RSAPrivateKey, *, kind: TokenKind) -> dict[Slot, bytes]:
    """Decrypts the masking keys in a backup with the private recovery key.

    `wrapped` comes from `Token.back_up_masking_keys`. Raises `KeyNotAccepted`.
    """
    try:
        blocks = unpack(wrapped, SOFTWARE_NAMES if kind is TokenKind.SOFTWARE else PKCS11_NAMES, size=_BLOCK_BYTES)
        return {slot: recovery_key.decrypt(block, _OAEP) for slot, block in blocks.items()}
    except ValueError:
        raise KeyNotAccepted("the masking keys weren't wrapped for this recovery key") from None


def rewrap_masking_keys(
    wrapped: bytes, recovery_key: rsa.RSAPrivateKey, *, kind: TokenKind, transport_key: bytes, entropy: Entropy
) -> bytes:
    """Decrypts a backup's masking keys, and wraps them under a new token's public `transport_key`.

    `wrapped` comes from `Token.back_up_masking_keys`, and the result is for `Token.take_masking_key`.

    The masking keys pass through this process's memory. That reveals nothing new: the caller has the backup and the
    recovery key. Raises `KeyNotAccepted`.
    """
    masking_keys = unwrap_each(wrapped, recovery_key, kind=kind)
    try:
        if kind is TokenKind.SOFTWARE:
            return entropy.wrap(pack(masking_keys, SOFTWARE_NAMES), to=transport_key, info=TRANSPORT_INFO)
        numbers = rsa.RSAPublicNumbers(RECOVERY_KEY_EXPONENT, int.from_bytes(transport_key))
        return wrap_each(masking_keys, numbers.public_key(), PKCS11_NAMES)
    except WrapError, ValueError:
        raise KeyNotAccepted(f"this is not a {kind} token's transport key") from None
