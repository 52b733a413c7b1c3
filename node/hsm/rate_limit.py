"""The rate limit for key operations on an HSM node.

An attacker who controls a KMS node can use the keys of any connected custom key store. The rate limit bounds how much
the attacker can decrypt before being noticed. Unused allowance accumulates for up to `BURST_S` seconds.
"""

from typing import Final

from keycluster.cluster.environment import Clock
from keycluster.cluster.types import SECOND

BURST_S: Final = 2


class KeyUseLimiter:
    """A token bucket that holds at most `BURST_S` seconds' worth of operations."""

    def __init__(self, clock: Clock, uses_per_second: int) -> None:
        self._clock = clock
        self._uses_per_second = uses_per_second
        self._full = uses_per_second * BURST_S * SECOND
        self._left = self._full
        self._filled_at = clock.now()

    def take(self, wanted: int) -> int:
        """Takes up to `wanted` operations from the bucket, and returns how many are allowed."""
        now = self._clock.now()
        self._left = min(self._full, self._left + (now - self._filled_at) * self._uses_per_second)
        self._filled_at = now
        taken = min(wanted, self._left // SECOND)
        self._left -= taken * SECOND
        return taken
