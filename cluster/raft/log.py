"""The core's view of its log: older entries through a reader of the disk, the newest in memory.

    base        stable          unsaved_from     last
     |  on disk   |   being written   |   not yet handed out   |
                 [----------------- tail, in memory -----------]

Invariant, on which acknowledgements depend: everything up to `stable_index` is on disk, and no outstanding write will
remove it. Dissertation 10.2.1 describes parallel writes, but not this second condition. It matters when entries are
replaced while they are being written:

1. Entry 7 is being written.
2. A new leader replaces it by another entry 7, and the next leader puts the first one back. Both writes are queued.
3. The first write completes. The log now ends with the entry that is on disk, but the second write will remove it
   before the third restores it. A crash in between loses it, so it must not be acknowledged yet.

So a truncation also lowers the index that each outstanding write makes durable (`_Write.covers`).
"""

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

from keycluster.cluster.invariant import InvariantBroken, require
from keycluster.cluster.marks import Mark
from keycluster.cluster.raft.messages import Entry, SnapshotMeta, entry_bytes
from keycluster.cluster.types import LogIndex, Term

_TAKEN_BACK = Mark("a write under way loses what it covered", within=("core",))


class LogReader(Protocol):
    """Reads durable entries. Indices begin with 1.

    The base, at `first_index` - 1, is the last compacted entry; its term is still known.
    """

    @property
    def first_index(self) -> LogIndex: ...

    @property
    def last_index(self) -> LogIndex:
        """The last entry's index, the base's index if there are no entries, or 0 in a new log."""
        ...

    def term(self, index: LogIndex) -> Term:
        """The term of a durable entry or of the base; 0 for index 0."""
        ...

    def entries(self, lo: LogIndex, hi: LogIndex, bytes_max: int) -> list[Entry]:
        """Entries lo <= index < hi, as many as fit into `bytes_max` but at least one; none if `lo` is compacted."""
        ...


@dataclass(slots=True)
class _Write:
    """An outstanding write. Once it has completed, the log is durable up to `covers`."""

    ticket: int
    covers: LogIndex


class RaftLog:
    def __init__(self, reader: LogReader, *, applied: LogIndex, tail_bytes_max: int) -> None:
        self._reader = reader
        self._tail_bytes_max = tail_bytes_max
        self._writes: deque[_Write] = deque()
        self._truncate_from: LogIndex | None = None  # The index from which the next write must truncate the log.
        last = reader.last_index
        require(reader.first_index - 1 <= applied <= last, f"applied {applied} outside the log, which ends at {last}")
        self.commit_index = applied
        self.applied_index = applied
        self.stable_index = last
        self.last_index = last
        self.last_term = reader.term(last)
        self._unsaved_from = LogIndex(last + 1)
        self._tail: list[Entry] = list(read_all(reader, LogIndex(applied + 1), LogIndex(last + 1)))
        self._tail_first = LogIndex(applied + 1)
        self._tail_bytes = sum(map(entry_bytes, self._tail))
        self.uncommitted_bytes = self._tail_bytes

    # Queries

    @property
    def first_index(self) -> LogIndex:
        return self._reader.first_index

    def term(self, index: LogIndex) -> Term | None:
        """The entry's term; None if it is compacted or doesn't exist. The base's term is known."""
        if index == self.last_index:
            return self.last_term
        if index >= self._tail_first:
            return self._tail[index - self._tail_first].term if index < self.last_index else None
        if index < self._reader.first_index - 1 or index > self.last_index:
            return None
        return self._reader.term(index)

    def entries(self, lo: LogIndex, hi: LogIndex, bytes_max: int) -> list[Entry]:
        """Returns entries lo <= index < hi, up to `bytes_max` but at least one, or none if `lo` is compacted.

        May return fewer than would fit: one call reads either from disk or from memory.
        """
        if lo >= hi:
            return []
        if lo < self._tail_first:
            return self._reader.entries(lo, min(hi, self._tail_first), bytes_max) if lo >= self.first_index else []
        found = self._tail[lo - self._tail_first : hi - self._tail_first]
        if self._tail_bytes <= bytes_max:
            return found
        return found[: _count_within(found, bytes_max)]

    def unapplied(self) -> Sequence[Entry]:
        """Returns the entries above the applied index. Valid only at construction, to scan for memberships."""
        return self._tail

    def last_with_term_up_to(self, index: LogIndex, term: Term) -> tuple[LogIndex, Term]:
        """Index and term of the last entry at or below `index` whose term is at most `term`.

        Leader and follower both use it to find where their logs meet, and skip whole terms: an entry whose term is
        higher than the other log's at that index can't be in the other log. The search ends at the base.
        """
        index = min(index, self.last_index)
        while (found := self.term(index)) is not None and found > term:
            index = LogIndex(index - 1)
        return index, found if found is not None else Term(0)

    def is_up_to_date(self, *, last_index: LogIndex, last_term: Term) -> bool:
        """Whether a candidate's log with this last entry is at least as up to date as this log (3.6.1)."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    # Changes

    def append(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            if entry.index != self.last_index + 1 or entry.term < self.last_term:
                raise InvariantBroken(f"{entry} cannot follow index {self.last_index} of term {self.last_term}")
            self._tail.append(entry)
            self.last_index, self.last_term = entry.index, entry.term
            size = entry_bytes(entry)
            self._tail_bytes += size
            self.uncommitted_bytes += size

    def truncate(self, first: LogIndex) -> None:
        """Removes the entries from `first` on. Committed entries can't be removed."""
        require(self.commit_index < first <= self.last_index, f"truncation at {first}, committed {self.commit_index}")
        last = LogIndex(first - 1)
        last_term = self.term(last)
        require(last_term is not None, f"no entry {last} below a truncation")
        cut = sum(map(entry_bytes, self._tail[first - self._tail_first :]))
        del self._tail[first - self._tail_first :]
        self._tail_bytes -= cut
        self.uncommitted_bytes -= cut
        self.last_index, self.last_term = last, last_term or Term(0)
        if self._writes and self._writes[-1].covers > last:
            _TAKEN_BACK.hit()
        if first < self._unsaved_from:
            self._unsaved_from = first
            self._truncate_from = first if self._truncate_from is None else min(first, self._truncate_from)
        self.stable_index = min(self.stable_index, last)
        for write in self._writes:
            write.covers = min(write.covers, last)

    def commit_to(self, index: LogIndex) -> None:
        if index <= self.commit_index:
            return
        if index > self.last_index:
            raise InvariantBroken(f"commit of {index} beyond the end, {self.last_index}")
        start = self.commit_index + 1 - self._tail_first
        self.uncommitted_bytes -= sum(map(entry_bytes, self._tail[start : index + 1 - self._tail_first]))
        self.commit_index = index

    def applied_to(self, index: LogIndex) -> None:
        if index > self.commit_index:
            raise InvariantBroken(f"applied {index} beyond what is committed, {self.commit_index}")
        self.applied_index = max(self.applied_index, index)
        self._forget(min(self.applied_index, self.stable_index))

    # Writing

    @property
    def has_unsaved(self) -> bool:
        return self._unsaved_from <= self.last_index or self._truncate_from is not None

    def hand_out(self, ticket: int) -> tuple[LogIndex | None, tuple[Entry, ...]]:
        """Starts the write `ticket`. Returns the index to truncate from, if any, and the entries to append."""
        truncate_from, self._truncate_from = self._truncate_from, None
        entries = tuple(self._tail[self._unsaved_from - self._tail_first :])
        self._unsaved_from = LogIndex(self.last_index + 1)
        self._writes.append(_Write(ticket, self.last_index))
        return truncate_from, entries

    def persisted(self, ticket: int) -> None:
        """Records that all writes up to `ticket` have completed."""
        while self._writes and self._writes[0].ticket <= ticket:
            self.stable_index = max(self.stable_index, self._writes.popleft().covers)
        keep_from = self.applied_index if self._tail_bytes <= self._tail_bytes_max else self.commit_index
        self._forget(min(keep_from, self.stable_index))

    def has_entry(self, index: LogIndex, term: Term) -> bool:
        return self.term(index) == term

    def install(self, meta: SnapshotMeta, *, keeps_suffix: bool) -> None:
        """Records that a snapshot has replaced the log up to `meta.index`.

        Later entries stay only if the log had the snapshot's last entry (Raft paper, section 7). Entries that follow a
        different one belong to an abandoned history, and with them every later append would fail.
        """
        if keeps_suffix:
            self.commit_to(meta.index)
            self.stable_index = max(self.stable_index, meta.index)
            self.applied_to(meta.index)
            return
        self._tail, self._tail_bytes, self.uncommitted_bytes = [], 0, 0
        self._tail_first = self._unsaved_from = LogIndex(meta.index + 1)
        self.last_index, self.last_term = meta.index, meta.term
        self.commit_index = self.applied_index = self.stable_index = meta.index
        self._truncate_from = None
        for write in self._writes:
            write.covers = LogIndex(0)

    def _forget(self, index: LogIndex) -> None:
        """Evicts entries up to `index` from memory. They remain available through the reader."""
        count = index + 1 - self._tail_first
        if count > 0:
            self._tail_bytes -= sum(map(entry_bytes, self._tail[:count]))
            del self._tail[:count]
            self._tail_first = LogIndex(index + 1)


def read_all(reader: LogReader, lo: LogIndex, hi: LogIndex) -> Iterable[Entry]:
    """Yields all entries lo <= index < hi, read in batches."""
    while lo < hi:
        entries = reader.entries(lo, hi, 1 << 20)
        require(bool(entries) and entries[0].index == lo, f"the log has no entry {lo} below its end, {hi - 1}")
        yield from entries
        lo = LogIndex(lo + len(entries))


def _count_within(entries: Sequence[Entry], bytes_max: int) -> int:
    """Returns the number of leading entries that fit into `bytes_max`, but at least one."""
    total = 0
    for count, entry in enumerate(entries):
        total += entry_bytes(entry)
        if total > bytes_max and count:
            return count
    return len(entries)
