"""Caches a summary of each audit file, with which a search can skip the file. Files are immutable."""

from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from keycluster.node.audit_tools.reading.events import Event
from keycluster.node.audit_tools.reading.files import DATED, TrailFile, batched
from keycluster.node.audit_tools.reading.query import QueryFilter, terms_of

CACHE_BYTES_MAX: Final = 64 << 20
"""Enough for about ten million records."""
RECORDS_PER_STEP: Final = 2_000
_ENTRY_BYTES: Final = 600
_MINUTE_BYTES: Final = 120
_HASH_MASK: Final = 0xFFFF_FFFF


@dataclass(frozen=True, slots=True)
class Summary:
    oldest: int
    records: int
    minutes: Sequence[tuple[int, int, int, int]]
    """The start of each minute with records, and the numbers of calls, of errors and of console reads in it."""
    hashes: "array[int]"
    """The sorted hashes of the file's terms. A collision only costs a read."""

    def may_match(self, wanted: QueryFilter) -> bool:
        return self.oldest <= wanted.last and all(any(map(self._has, choices)) for choices in wanted.terms)

    def _has(self, term: str) -> bool:
        hashed = hash(term) & _HASH_MASK
        place = bisect_left(self.hashes, hashed)
        return place < len(self.hashes) and self.hashes[place] == hashed

    @property
    def size(self) -> int:
        return _ENTRY_BYTES + _MINUTE_BYTES * len(self.minutes) + self.hashes.itemsize * len(self.hashes)


class Summaries:
    """Summaries by file name. When the cache is full, those that were added first are dropped."""

    def __init__(self, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self._summaries: dict[str, Summary] = {}
        self._free = bytes_max

    def get(self, file: TrailFile) -> Summary | None:
        return self._summaries.get(file.name)

    def add(self, file: TrailFile, events: Iterable[Event]) -> Iterator[None]:
        """Summarises a file that has no summary yet. Yields after each short step, so that a search needn't wait."""
        oldest, records, errors = int(file.newest.timestamp()), Counter[int](), Counter[int]()
        console_reads, hashes, total = Counter[int](), set[int](), 0
        for part in batched(events, RECORDS_PER_STEP):
            kinds = Counter((one.event_time, bool(one.error_code), one.is_console_read, one.calls) for one in part)
            total += len(part)
            for (time, is_error, is_console_read, calls), alike in kinds.items():
                second, count = second_of(file, time), alike * calls
                oldest = min(oldest, second)
                records[second - second % 60] += count
                errors[second - second % 60] += count * is_error
                console_reads[second - second % 60] += count * is_console_read
            hashes.update(hash(term) & _HASH_MASK for term in terms_of(part))
            yield
        minutes = tuple((minute, count, errors[minute], console_reads[minute]) for minute, count in records.items())
        self._summaries[file.name] = summary = Summary(oldest, total, minutes, array("I", sorted(hashes)))
        self._free -= summary.size
        while self._free < 0:
            self._free += self._summaries.pop(next(iter(self._summaries))).size


def second_of(file: TrailFile, time: datetime) -> int:
    """Returns a record's time in Unix seconds. It is never later than the file's name says."""
    return int((time if DATED <= time <= file.newest else file.newest).timestamp())
