"""Lets the processes of a node count towards one limit, without a message and without a lock.

Each process has a row of counters in shared memory. It writes its own and reads the others'. Two processes that ask at
the same moment may both get the last place, so a limit may be exceeded by one for each further process.

There may be any number of accounts, so a row is a count-min sketch: a holder adds to three counters that a hash
chooses, and the smallest of them is its amount. That is too high only while others use all three.
"""

from collections.abc import Sequence
from functools import lru_cache
from hashlib import blake2s
from typing import Final

BANKS: Final = 3
BANK_COUNTERS: Final = 4_096
ROW_COUNTERS: Final = BANKS * BANK_COUNTERS
HOLDERS_KEPT: Final = 4_096


class SharedCounters:
    """What the processes of a node hold of one resource, by holder."""

    __slots__ = ("_others", "_own", "_resource")

    def __init__(self, own: memoryview | None = None, others: Sequence[memoryview] = (), resource: str = "") -> None:
        """Rows have `ROW_COUNTERS` integers. Without any, the node has no other process."""
        self._own = own
        self._others = others
        self._resource = resource

    def of(self, resource: str) -> "SharedCounters":
        """The tally of another resource, in the same rows."""
        return ALONE if self._own is None else SharedCounters(self._own, self._others, f"{self._resource}/{resource}")

    def add(self, holder: str, amount: int) -> None:
        """In this process the holder has so much more, or less."""
        own = self._own
        if own is not None:
            for place in _places(self._resource, holder):
                own[place] += amount

    def elsewhere(self, holder: str) -> int:
        """What the holder has in all other processes together."""
        if not self._others:
            return 0
        first, second, third = _places(self._resource, holder)
        return sum(min(row[first], row[second], row[third]) for row in self._others)


ALONE: Final = SharedCounters()


@lru_cache(maxsize=HOLDERS_KEPT)
def _places(resource: str, holder: str) -> tuple[int, ...]:
    drawn = memoryview(blake2s(f"{resource} {holder}".encode(), digest_size=2 * BANKS).digest()).cast("H")
    return tuple(bank * BANK_COUNTERS + number % BANK_COUNTERS for bank, number in enumerate(drawn))
