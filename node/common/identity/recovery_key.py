"""The region's recovery key, which decrypts its backups.

The whole key is derived from a secret of 32 random bytes. The secret is never on a node: it exists only as shares that
people keep (`recovery_shares.py`). Nodes have the public key, and the authentication key, which is sealed in the
region's state (`recovery_wraps.py`).

    salt               = b"keycluster/recovery-key/1"
    private key        = HKDF-SHA-256(secret, salt, info = b"key pair"), 96 bytes: as in `Entropy.new_wrap_key_pair`
    authentication key = HKDF-SHA-256(secret, salt, info = b"authentication"), 32 bytes

The key pair is a hybrid of X25519 and ML-KEM-768, because a backup may be kept for decades.

Anybody can encrypt to the public key. The authentication key lets a restore verify that a backup is the region's own,
and not a forgery with which an attacker would get applications to encrypt under keys that they know.
"""

from collections.abc import Callable
from dataclasses import dataclass
from hashlib import sha256
from typing import Final

from cryptography.hazmat.primitives.asymmetric.mlkem import MLKEM768PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from keycluster.cluster.environment import WrapKeyPair

SECRET_BYTES: Final = 32
AUTHENTICATION_BYTES: Final = 32
MLKEM_SEED_BYTES: Final = 64
X25519_KEY_BYTES: Final = 32
SALT: Final = b"keycluster/recovery-key/1"
FINGERPRINT_LABEL: Final = b"keycluster/recovery-fingerprint/1"


@dataclass(frozen=True, slots=True, repr=False)
class RecoveryKey:
    """The parts of the recovery key that nodes hold: its public key and its authentication key."""

    public_key: bytes
    authentication_key: bytes

    @property
    def fingerprint(self) -> bytes:
        """A hash of both parts, unlike the key's id."""
        return sha256(FINGERPRINT_LABEL + self.public_key + self.authentication_key).digest()


@dataclass(frozen=True, slots=True)
class NewRecoveryKey:
    """A newly generated recovery key whose shares haven't been distributed yet."""

    key: RecoveryKey
    hand_out: Callable[[], None]
    """Callback that distributes the shares to their holders. Nobody has them until it is called."""


@dataclass(frozen=True, slots=True, repr=False)
class OpenRecoveryKey:
    """The whole recovery key, including the private key. It is in memory only while a backup is being opened."""

    key_pair: WrapKeyPair
    authentication_key: bytes

    @property
    def for_nodes(self) -> RecoveryKey:
        return RecoveryKey(self.key_pair.public, self.authentication_key)


def derive_recovery_key(secret: bytes) -> OpenRecoveryKey:
    private = _derived(secret, b"key pair", MLKEM_SEED_BYTES + X25519_KEY_BYTES)
    lattice = MLKEM768PrivateKey.from_seed_bytes(private[:MLKEM_SEED_BYTES])
    curve = X25519PrivateKey.from_private_bytes(private[MLKEM_SEED_BYTES:])
    public = lattice.public_key().public_bytes_raw() + curve.public_key().public_bytes_raw()
    return OpenRecoveryKey(WrapKeyPair(private, public), _derived(secret, b"authentication", AUTHENTICATION_BYTES))


def _derived(secret: bytes, info: bytes, length: int) -> bytes:
    return HKDF(algorithm=SHA256(), length=length, salt=SALT, info=info).derive(secret)
