"""An LRU cache of decoded rows, bounded in bytes because rows differ in size, with a share for each account."""

from collections import OrderedDict
from dataclasses import dataclass
from typing import Any

from keycluster.cluster.types import AccountId

Row = tuple[int, bytes]
"""Table and key."""


@dataclass(frozen=True, slots=True)
class CacheStatistics:
    """For metrics and tests. `bytes_kept` is an estimate, never too low."""

    entries: int
    bytes_kept: int


class _Share:
    """One account's rows in the cache, in order of use, and their weight."""

    __slots__ = ("bytes_kept", "rows")

    def __init__(self) -> None:
        self.bytes_kept = 0
        self.rows: OrderedDict[Row, None] = OrderedDict()


class RowCache:
    """Caches objects that were made from rows. When the cache is full, the least recently used ones are dropped.

    If an account holds more than half of a full cache, its own objects are dropped first. So half of the cache is left
    to the other accounts, however many keys one account uses. While they don't need it, one account may fill it all.

    Callers cache nothing for rows that don't exist: requests for random keys must not push out real ones.
    """

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.loads = 0
        """How often something was cached, because it wasn't there."""
        self._bytes_kept = 0
        self._kept: OrderedDict[Row, tuple[Any, int, AccountId]] = OrderedDict()
        self._shares: dict[AccountId, _Share] = {}
        self._largest: AccountId | None = None  # The last account that held more than half. It may hold less by now.

    def get(self, row: Row) -> Any:
        """Returns None if nothing is kept for the row."""
        kept = self._kept.get(row)
        if kept is None:
            return None
        self._kept.move_to_end(row)
        self._shares[kept[2]].rows.move_to_end(row)
        return kept[0]

    def keep(self, row: Row, value: object, weight: int, *, account: AccountId) -> None:
        """Caches `value`, of `weight` bytes, for `account`, unless it exceeds a sixteenth of the cache."""
        if weight > self._bytes_max // 16:
            return
        self.drop(row)
        self.loads += 1
        self._kept[row] = (value, weight, account)
        self._bytes_kept += weight
        share = self._shares.get(account)
        if share is None:
            share = self._shares[account] = _Share()
        share.rows[row] = None
        share.bytes_kept += weight
        if share.bytes_kept > self._bytes_max // 2:
            self._largest = account
        while self._bytes_kept > self._bytes_max:
            self.drop(self._next_to_go())

    def _next_to_go(self) -> Row:
        largest = None if self._largest is None else self._shares.get(self._largest)
        if largest is not None and largest.bytes_kept > self._bytes_max // 2:
            return next(iter(largest.rows))
        return next(iter(self._kept))

    def drop(self, row: Row) -> None:
        kept = self._kept.pop(row, None)
        if kept is None:
            return
        _, weight, account = kept
        self._bytes_kept -= weight
        share = self._shares[account]
        share.bytes_kept -= weight
        del share.rows[row]
        if not share.rows:
            del self._shares[account]

    def clear(self) -> None:
        self._kept.clear()
        self._shares.clear()
        self._largest = None
        self._bytes_kept = 0

    @property
    def bytes_max(self) -> int:
        return self._bytes_max

    def statistics(self) -> CacheStatistics:
        return CacheStatistics(len(self._kept), self._bytes_kept)
