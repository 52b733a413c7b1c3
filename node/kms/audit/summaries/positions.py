"""Sets of hash chain positions. A redelivered record has the same position, whichever file it is in."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from operator import itemgetter
from typing import Final

from msgspec import Struct

_LAST: Final = itemgetter(1)


class ChainRange(Struct, frozen=True, array_like=True, gc=False):
    """Consecutive records of one hash chain. Both ends are inclusive."""

    incarnation: str
    account: str
    first: int
    last: int


class Positions:
    """A set of positions. Adjacent ranges are joined, so a chain without gaps takes constant memory."""

    def __init__(self, ranges: Iterable[ChainRange] = ()) -> None:
        self._chains: dict[tuple[str, str], list[list[int]]] = {}
        self.update(ranges)

    def __iter__(self) -> Iterator[ChainRange]:
        for (incarnation, account), ranges in sorted(self._chains.items()):
            yield from (ChainRange(incarnation, account, first, last) for first, last in ranges)

    def has(self, incarnation: str, account: str, number: int) -> bool:
        return self._has_any(incarnation, account, number, number)

    def overlaps(self, ranges: Iterable[ChainRange]) -> bool:
        return any(self._has_any(one.incarnation, one.account, one.first, one.last) for one in ranges)

    def _has_any(self, incarnation: str, account: str, first: int, last: int) -> bool:
        ranges = self._chains.get((incarnation, account), [])
        at = bisect_left(ranges, first, key=_LAST)
        return at < len(ranges) and ranges[at][0] <= last

    def add(self, incarnation: str, account: str, number: int) -> bool:
        """Adds a position, and returns whether it is new."""
        ranges = self._chains.get((incarnation, account))
        if ranges and ranges[-1][1] + 1 == number:
            ranges[-1][1] = number
            return True
        is_new = not self.has(incarnation, account, number)
        self.update([ChainRange(incarnation, account, number, number)])
        return is_new

    def update(self, added: Iterable[ChainRange]) -> None:
        for one in added:
            ranges, first, last = self._chains.setdefault((one.incarnation, one.account), []), one.first, one.last
            begin = end = bisect_left(ranges, first - 1, key=_LAST)
            while end < len(ranges) and ranges[end][0] <= last + 1:
                first, last, end = min(first, ranges[end][0]), max(last, ranges[end][1]), end + 1
            ranges[begin:end] = [[first, last]]
