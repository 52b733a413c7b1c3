"""Password hashing and verification with Argon2id.

Each hash takes 64 MiB and about 0.1 s, so hashes are computed off the event loop, one at a time.
"""

import hmac
from typing import Final

import trio
from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

from keycluster.cluster.environment import Entropy, Helpers
from keycluster.cluster.wire.hsm import PASSWORD_CHARS_MAX, PASSWORD_CHARS_MIN, HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_facts import PasswordHash
from keycluster.node.common.seals.sealing import ARGON2_ITERATIONS, ARGON2_LANES, ARGON2_LOCK, ARGON2_MEMORY_KIB

SALT_BYTES: Final = 16
HASH_BYTES: Final = 32


class Passwords:
    """Hashes and verifies passwords with Argon2id, off the event loop."""

    def __init__(self, entropy: Entropy, helpers: Helpers) -> None:
        self._entropy = entropy
        self._helpers = helpers
        self._turn = trio.Lock()  # Concurrent calls would only block their threads on `ARGON2_LOCK`.

    async def hash(self, password: str) -> PasswordHash:
        """Hashes a new password with a fresh salt. Raises `HsmRefusal` if it is too short or too long."""
        if not PASSWORD_CHARS_MIN <= len(password) <= PASSWORD_CHARS_MAX:
            raise HsmRefusal(
                HsmCode.INVALID, f"a password must have {PASSWORD_CHARS_MIN} to {PASSWORD_CHARS_MAX} characters"
            )
        salt = self._entropy.random_bytes(SALT_BYTES)
        return PasswordHash(salt, await self._derive(password, salt))

    async def is_right(self, password: str, known: PasswordHash) -> bool:
        return hmac.compare_digest(await self._derive(password, known.salt), known.hash)

    async def _derive(self, password: str, salt: bytes) -> bytes:
        async with self._turn:
            with trio.CancelScope(shield=True):  # Otherwise clients that disconnect could tie up every thread.
                derived = await self._helpers.run(__name__, salt + password.encode())
        return derived


def answer(question: bytes) -> bytes:
    """Returns the Argon2id hash for `question`, which is salt ‖ password."""
    salt, password = question[:SALT_BYTES], question[SALT_BYTES:]
    derivation = Argon2id(
        salt=salt, length=HASH_BYTES, iterations=ARGON2_ITERATIONS, lanes=ARGON2_LANES, memory_cost=ARGON2_MEMORY_KIB
    )
    with ARGON2_LOCK:
        return derivation.derive(password)
