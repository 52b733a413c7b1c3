"""Shared counters that let a node's processes enforce one limit, without messages or locks.

Each process has a row of counters in shared memory. It writes its own row and reads the others. Two processes that
check at the same moment may both get the last slot, so a limit can be exceeded by one per additional process.

The number of accounts is unbounded, so each row is a count-min sketch: a holder adds to three counters chosen by a
hash, and its amount is the smallest of them. That overestimates only while other holders use all three.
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
    """Counts each holder's use of one resource across the processes of a node."""

    __slots__ = ("_others", "_own", "_resource")

    def __init__(self, own: memoryview | None = None, others: Sequence[memoryview] = (), resource: str = "") -> None:
        """Each row has `ROW_COUNTERS` integers. Pass no rows if the node is a single process."""
        self._own = own
        self._others = others
        self._resource = resource

    def of(self, resource: str) -> SharedCounters:
        """Returns the counters for another resource, stored in the same rows."""
        return ALONE if self._own is None else SharedCounters(self._own, self._others, f"{self._resource}/{resource}")

    def add(self, holder: str, amount: int) -> None:
        """Adds `amount`, which may be negative, to the holder's count in this process."""
        own = self._own
        if own is not None:
            for place in _places(self._resource, holder):
                own[place] += amount

    def elsewhere(self, holder: str) -> int:
        """Returns the holder's total in all other processes."""
        if not self._others:
            return 0
        first, second, third = _places(self._resource, holder)
        total = 0
        for row in self._others:  # A generator would cost more, five times for each new connection.
            total += min(row[first], row[second], row[third])
        return total


ALONE: Final = SharedCounters()


@lru_cache(maxsize=HOLDERS_KEPT)
def _places(resource: str, holder: str) -> tuple[int, ...]:
    drawn = memoryview(blake2s(f"{resource} {holder}".encode(), digest_size=2 * BANKS).digest()).cast("H")
    return tuple(bank * BANK_COUNTERS + number % BANK_COUNTERS for bank, number in enumerate(drawn))
