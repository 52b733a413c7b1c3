"""Merges the records of many files into one stream, in time order and without duplicates.

A file's name bounds the times of its records. So files are read in the order of that bound, and a record is released
once no unread file can have one that precedes it. A record passes through three stages:

1. `read` puts a file's records into `_waiting`, unsorted, in one bucket for each minute.
2. A minute is *settled* once the next file's bound has passed it. Its bucket can then get no more records.
3. `peek` sorts the first settled bucket into `_ready`, from which `pop` takes the records.

The command line iterates over the stream, in either direction. A node's page calls `peek`, `pop` and `read` itself, so
that it can stop after any step. Only pages limit the memory: the records below a *floor* are then dropped, and another
stream reads their files again.
"""

import math
from collections.abc import Iterable, Iterator
from datetime import datetime
from itertools import chain
from typing import Final, NamedTuple

from keycluster.trail.reading.events import Event, SeenEvents
from keycluster.trail.reading.files import TrailFile

MEMORY_FACTOR: Final = 3
"""A decoded record takes about this many times the size of its JSON."""

Position = tuple[int, str, int, str]
"""The sort key of an event, which its duplicates share. It begins with the time in Unix seconds."""


class MatchedRecord(NamedTuple):
    """A record that matches a query."""

    time: datetime
    """See `TrailFile.time_of`."""
    event: Event
    text: bytes
    """The record's JSON, exactly as in its file."""


class FileMatches(NamedTuple):
    file: TrailFile
    parts: Iterable[list[MatchedRecord]]
    """The file may be read only while its parts are iterated."""


class Placed(NamedTuple):
    position: Position
    record: MatchedRecord
    file: TrailFile


def _newest_first(placed: Placed) -> tuple[Position, bool]:
    """A key for a descending sort. Only the first record of a position is shown, so the full record comes first."""
    return placed.position, _is_full(placed.record)


def _oldest_first(placed: Placed) -> tuple[Position, bool]:
    return placed.position, not _is_full(placed.record)


def _is_full(record: MatchedRecord) -> bool:
    """Whether the record has the request's details, which the leader's record of a write from the journal lacks."""
    return bool(record.event.user_agent) or b'"tlsDetails"' in record.text


class TimeOrder:
    """The merged stream.

    With `newest_first`, few records wait. Otherwise a day's records do, because a file's name doesn't give the time of
    its oldest record.
    """

    def __init__(
        self,
        by_file: Iterable[FileMatches],
        *,
        newest_first: bool,
        after: Position | None = None,
        bytes_max: float = math.inf,
    ) -> None:
        """`by_file` must have the stream's direction. `after` and `bytes_max` need `newest_first`.

        Beyond `bytes_max`, the oldest records are dropped, and the stream ends before them: see `is_cut`.
        """
        self.last = after
        """The position of the last record that was taken."""
        self._files = iter(by_file)
        self.upcoming = next(self._files, None)
        """The next file to `read`."""
        self._newest_first = newest_first
        self._after = after
        self._bytes_max = bytes_max
        self._seen = SeenEvents()
        self._waiting: dict[int, list[Placed]] = {}
        """Records by minute since the epoch."""
        self._settled: list[int] = []
        """The settled minutes of `_waiting`. The next minute comes last."""
        self._ready: list[Placed] = []
        """The sorted records of the current minute. The next record comes last."""
        self._size = 0
        """The estimated memory of the records in `_waiting` and `_ready`."""
        self._floor: Position | None = None
        """The oldest position that is kept, once records have been dropped."""
        self._dropped: dict[TrailFile, int] = {}
        """The newest second of each file's records below the floor."""

    def __iter__(self) -> Iterator[MatchedRecord]:
        while True:
            while self.peek() is not None:
                yield self.pop().record
            if self.upcoming is None:
                return
            self.read()

    def peek(self) -> Placed | None:
        """Returns the next record, or None if that takes a further `read`."""
        while self._ready or self._settled:
            if not self._ready:
                order = _newest_first if self._newest_first else _oldest_first
                self._ready = sorted(self._waiting.pop(self._settled.pop()), key=order, reverse=self._newest_first)
                self._ready.reverse()
            if self._ready[-1].position != self.last:
                return self._ready[-1]
            self.pop()
        return None

    def pop(self) -> Placed:
        """Takes the record that `peek` has returned."""
        placed = self._ready.pop()
        self.last = placed.position
        self._size -= MEMORY_FACTOR * len(placed.record.text)
        return placed

    def read(self) -> None:
        """Reads the `upcoming` file. Call it only if `peek` returns None."""
        if self.upcoming is not None:
            file, parts = self.upcoming
            self._seen.turn_to(file)
            for records in parts:
                self._add(file, records)
                if self._size > self._bytes_max:
                    self._drop_oldest()
        self.upcoming = upcoming = next(self._files, None)
        if upcoming is None:
            self._settled = list(self._waiting)
        elif self._newest_first:
            bound = int(upcoming.file.newest.timestamp()) // 60
            self._settled = [minute for minute in self._waiting if minute > bound]
        else:
            bound = int(upcoming.file.oldest.timestamp()) // 60
            self._settled = [minute for minute in self._waiting if minute < bound]
        self._settled.sort(reverse=not self._newest_first)

    @property
    def is_cut(self) -> bool:
        """Whether the next record was dropped. Another stream can continue with the `unfinished` files."""
        return self._floor is not None and self.peek() is None and not self._waiting

    def unfinished(self) -> dict[TrailFile, int]:
        """Returns the files that were read and have records left, each with the newest such record's second."""
        newest = {id(one.file): one for one in sorted(chain(self._ready, *self._waiting.values()), key=_second_of)}
        return self._dropped | {one.file: one.position[0] for one in newest.values()}

    def _add(self, file: TrailFile, records: list[MatchedRecord]) -> None:
        bound = int(file.newest.timestamp())
        for record in records:
            event = record.event
            position = _position(event, min(int(record.time.timestamp()), bound))
            if self._after is not None and position >= self._after:
                continue
            if self._floor is not None and position < self._floor:
                self._dropped[file] = max(position[0], self._dropped.get(file, 0))
            # The records of an applied write have one position, so their ids needn't take memory.
            elif event.chain.applied_at is not None or self._seen.is_first(event):
                self._waiting.setdefault(position[0] // 60, []).append(Placed(position, record, file))
                self._size += MEMORY_FACTOR * len(record.text)

    def _drop_oldest(self) -> None:
        """Keeps half of the limit, so that dropping is rare."""
        newest = sorted(chain.from_iterable(self._waiting.values()), key=_newest_first, reverse=True)
        self._waiting, self._size = {}, 0
        for placed in newest:
            if self._size <= self._bytes_max / 2:
                self._waiting.setdefault(placed.position[0] // 60, []).append(placed)
                self._size += MEMORY_FACTOR * len(placed.record.text)
                self._floor = placed.position
            elif placed.position[0] > self._dropped.get(placed.file, -1):
                self._dropped[placed.file] = placed.position[0]


def _second_of(placed: Placed) -> int:
    return placed.position[0]


def _position(event: Event, second: int) -> Position:
    """Within a second, one process's records keep their order. Writes come first, in the order of the log, because two
    nodes may each have recorded the same write."""
    chain, name = event.chain, f"{event.event_id} {event.event_name}"
    if chain.applied_at is not None:
        return second, "", chain.applied_at.microsecond, name
    if not event.error_code and event.may_be_retried:
        return second, "", 0, name
    return second, chain.incarnation, chain.number, name
