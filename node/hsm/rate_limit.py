"""Limits how many uses of keys an HSM node carries out in a second.

Somebody who has taken over a KMS node can use the store's keys as long as it is connected. This bounds what they can
open before it is noticed. What isn't used of a second's share may be used up to `BURST_S` later.
"""

from typing import Final

from keycluster.cluster.environment import Clock
from keycluster.cluster.types import SECOND

BURST_S: Final = 2


class KeyUseLimiter:
    """A bucket that fills evenly and never holds more than `BURST_S` seconds' uses."""

    def __init__(self, clock: Clock, uses_per_second: int) -> None:
        self._clock = clock
        self._uses_per_second = uses_per_second
        self._full = uses_per_second * BURST_S * SECOND
        self._left = self._full
        self._filled_at = clock.now()

    def take(self, wanted: int) -> int:
        """Returns how many of these uses may be carried out now."""
        now = self._clock.now()
        self._left = min(self._full, self._left + (now - self._filled_at) * self._uses_per_second)
        self._filled_at = now
        taken = min(wanted, self._left // SECOND)
        self._left -= taken * SECOND
        return taken
