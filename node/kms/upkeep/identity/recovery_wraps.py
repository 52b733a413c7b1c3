"""Stores the recovery key in the region's state, and wraps the domain keys to it.

The region's state holds each domain key generation wrapped to the public key with HPKE, so that a disk can still be
decrypted when all seals are lost:

    wrap info = b"keycluster/recovery-wrap/1" ‖ generation u32 ‖ region                                 (big-endian)
"""

from hashlib import sha256
from typing import Final

from keycluster.cluster.crypto.hierarchy import Generations, Keyring, Purpose
from keycluster.cluster.crypto.token import NONCE_BYTES, open_secret, seal_secret
from keycluster.cluster.environment import Entropy
from keycluster.cluster.schema.region.backups import RecoveryKeyRecord, SetRecoveryKey
from keycluster.node.common.identity.recovery_key import OpenRecoveryKey, RecoveryKey

WRAP_LABEL: Final = b"keycluster/recovery-wrap/1"


def seal_recovery_key(
    key: RecoveryKey, generations: Generations, *, replaces: bytes, keyring: Keyring, entropy: Entropy
) -> SetRecoveryKey:
    """Builds the command that sets the region's recovery key. `replaces` is the current public key, if there is one."""
    wraps = tuple(
        (number, wrap_for_recovery(number, generation, to=key.public_key, region=keyring.region, entropy=entropy))
        for number, generation in generations
    )
    sealed = seal_secret(
        keyring,
        keyring.newest,
        Purpose.RECOVERY,
        secret=key.authentication_key,
        owner=_owner(key.public_key),
        nonce=entropy.random_bytes(NONCE_BYTES),
    )
    return SetRecoveryKey(key.public_key, sealed, wraps, replaces)


def wrap_for_recovery(number: int, generation: bytes, *, to: bytes, region: str, entropy: Entropy) -> bytes:
    return entropy.wrap(generation, to=to, info=_wrap_info(region, number))


def open_generations(record: RecoveryKeyRecord, key: OpenRecoveryKey, *, region: str, entropy: Entropy) -> Generations:
    """Unwraps the domain keys with the recovery key, for a region whose seals are lost. Raises `WrapError`.

    HPKE doesn't authenticate the sender: use `open_authentication_key` to check that the region itself wrote the
    record.
    """
    return tuple(
        (number, entropy.unwrap(wrapped, key_pair=key.key_pair, info=_wrap_info(region, number)))
        for number, wrapped in record.wraps
    )


def open_authentication_key(record: RecoveryKeyRecord, keyring: Keyring) -> bytes:
    """Unseals the recovery key's authentication key. Raises `TokenInvalid` or `GenerationUnknown`."""
    return open_secret(keyring, Purpose.RECOVERY, record.authentication_sealed, owner=_owner(record.public_key))


def _wrap_info(region: str, generation: int) -> bytes:
    return WRAP_LABEL + generation.to_bytes(4, "big") + region.encode()


def _owner(public_key: bytes) -> bytes:
    return sha256(public_key).digest()
