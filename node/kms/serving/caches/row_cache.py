"""An LRU cache of decoded rows. It is bounded in bytes, because rows differ in size, and limits each account's share.

Python's garbage collector pauses the node while it visits every object that could be part of a cycle. With 100,000 keys
that would take longer than an election timeout. The cache therefore consists of structs with `gc=False`, which the
collector doesn't track. That leaves it an HMAC for each key, and two objects for a key's own policy. In return, no
cached object may refer back to the cache, because that cycle would never be freed.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final

import msgspec

from keycluster.cluster.types import AccountId

Row = tuple[int, bytes]
"""A row's table and key."""

_NAME: Final = b"%c%b"
"""The format that combines a row's table and key into one byte string."""
_NEWEST_PART: Final = 8
"""A cache hit doesn't update the LRU position of a row that is among the newest eighth. So hits stop reordering the
cache while no rows are being added."""
_OLDEST_PART: Final = 2_048
_DEPENDENCY_BYTES: Final = 500
"""The memory for tracking one row that a cached object depends on, rounded up."""


@dataclass(frozen=True, slots=True)
class CacheStatistics:
    """The cache's size, for metrics and tests. `bytes_kept` is an upper bound."""

    entries: int
    bytes_kept: int


class _Entry(msgspec.Struct, gc=False):
    value: Any
    weight: int
    account: AccountId
    moves_at: int
    """Once `RowCache.loads` reaches this, the next hit moves the entry to the most recently used end."""
    depends_on: tuple[bytes, ...]


class _Share:
    """One account's rows in the cache, in order of use, and their total size."""

    __slots__ = ("bytes_kept", "names")

    def __init__(self) -> None:
        self.bytes_kept = 0
        self.names: dict[bytes, None] = {}


class RowCache:
    """Caches objects that were decoded from rows. When the cache is full, the least recently used ones are evicted.

    If an account holds more than half of a full cache, its own objects are evicted first. Half of the cache is thus
    available to the other accounts, however many keys one account uses. While they don't need it, one account may fill
    the whole cache. Callers don't cache missing rows, so that requests for random keys can't evict real ones.
    """

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.loads = 0
        """The number of insertions so far, each of which follows a cache miss."""
        self._bytes_kept = 0
        self._kept: dict[bytes, _Entry] = {}
        self._dependents: dict[bytes, dict[bytes, None]] = {}
        self._shares: dict[AccountId, _Share] = {}
        self._largest: AccountId | None = None  # The last account that held more than half. It may hold less by now.

    def get(self, row: Row) -> Any:
        """Returns the object cached for the row, or None."""
        name = _NAME % row
        kept = self._kept.get(name)
        if kept is None:
            return None
        if self.loads >= kept.moves_at:
            kept.moves_at = self._moves_next_at()
            names = self._shares[kept.account].names
            self._kept[name], names[name] = self._kept.pop(name), names.pop(name)
        return kept.value

    def keep(self, row: Row, value: object, weight: int, *, account: AccountId, depends_on: Iterable[Row] = ()) -> None:
        """Caches `value`, of `weight` bytes, for `account`, unless it exceeds a sixteenth of the cache.

        `depends_on` has other rows that the value was derived from. Dropping one of them drops the value too.
        """
        others = tuple({_NAME % other: None for other in depends_on})
        weight += _DEPENDENCY_BYTES * len(others)
        if weight > self._bytes_max // 16:
            return
        name = _NAME % row
        self._drop(name)
        self.loads += 1
        self._kept[name] = _Entry(value, weight, account, self._moves_next_at(), others)
        for other in others:
            self._dependents.setdefault(other, {})[name] = None
        self._bytes_kept += weight
        share = self._shares.get(account)
        if share is None:
            share = self._shares[account] = _Share()
        share.names[name] = None
        share.bytes_kept += weight
        if share.bytes_kept > self._bytes_max // 2:
            self._largest = account
        while self._bytes_kept > self._bytes_max:
            for old in self._next_to_go():
                self._drop(old)

    def _moves_next_at(self) -> int:
        return self.loads + max(1, len(self._kept) // _NEWEST_PART)

    def _next_to_go(self) -> list[bytes]:
        largest = None if self._largest is None else self._shares.get(self._largest)
        if largest is not None and largest.bytes_kept > self._bytes_max // 2:
            return oldest_of(largest.names)
        return oldest_of(self._kept)

    def drop(self, row: Row) -> None:
        """Evicts the objects that were derived from a row, because the row has changed."""
        name = _NAME % row
        self._drop(name)
        for dependent in tuple(self._dependents.get(name, ())):
            self._drop(dependent)

    def _drop(self, name: bytes) -> None:
        kept = self._kept.pop(name, None)
        if kept is None:
            return
        for other in kept.depends_on:
            dependents = self._dependents[other]
            del dependents[name]
            if not dependents:
                del self._dependents[other]
        self._bytes_kept -= kept.weight
        share = self._shares[kept.account]
        share.bytes_kept -= kept.weight
        del share.names[name]
        if not share.names:
            del self._shares[kept.account]

    def clear(self) -> None:
        self._kept.clear()
        self._dependents.clear()
        self._shares.clear()
        self._largest = None
        self._bytes_kept = 0

    @property
    def bytes_max(self) -> int:
        return self._bytes_max

    def statistics(self) -> CacheStatistics:
        return CacheStatistics(len(self._kept), self._bytes_kept)


def oldest_of[K](entries: Mapping[K, object]) -> list[K]:
    """Returns the oldest key or, for a large dictionary, a batch of the oldest keys.

    Evicting in batches is faster, because Python scans past all deleted entries to find a dictionary's first key.
    """
    return list(islice(entries, 1 + len(entries) // _OLDEST_PART))
