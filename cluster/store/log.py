"""The Raft log with term and vote: entries chained by MAC, one synced transaction per write.

Invariant: `entries` returns exactly the entries that `write` was given. The terms and links of all entries are kept in
memory (40 bytes an entry). So an entry read from disk is checked against the links that this process wrote or verified
at start-up, not against the disk's current content.

The record of an entry is link 32 ‖ term u64 ‖ kind u8 ‖ payload, stored by index. The meta record holds the last index
and its link, so opening a log detects a truncated end.

Under a new domain key generation the chain continues from its last link. Older entries keep their links until they are
compacted, so nothing has to be rewritten.

Threads: `write`, `compact`, `reset_to` and `move_to` run in worker threads, one at a time. Everything else runs inline
on the event loop.
"""

import struct
import threading
from array import array
from collections import deque
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from struct import Struct
from typing import Annotated

import apsw
import msgspec

from keycluster.cluster.environment import Disk
from keycluster.cluster.invariant import InvariantBroken, require
from keycluster.cluster.raft.messages import Entry, EntryKind, HardState, SnapshotMeta, entry_bytes
from keycluster.cluster.store.authentication import (
    MAC_BYTES,
    LogAuthentication,
    NotAuthentic,
    StateKeys,
    generation_named,
)
from keycluster.cluster.store.database import Database, Schema
from keycluster.cluster.store.errors import StoreDamaged, store_errors
from keycluster.cluster.types import LogIndex, NodeId, Term
from keycluster.cluster.versions import Since, encode

FILE_NAME = "log.db"
TAIL_BYTES_MAX = 8 << 20  # Size of the cache of newest entries (by `entry_bytes`), for followers that keep up.

_SCHEMA = Schema(
    (
        "CREATE TABLE entries(idx INTEGER PRIMARY KEY, record BLOB NOT NULL)",
        "CREATE TABLE meta(id INTEGER PRIMARY KEY, record BLOB NOT NULL)",
    )
)
_HEAD = Struct(">32sQB")  # link, term, kind

Witness = dict[NodeId, tuple[Term, LogIndex]]


class LogMeta(msgspec.Struct, frozen=True, array_like=True):
    """The content of the log's only meta row. It is authenticated, and every write replaces it."""

    hard_state: HardState
    witness: tuple[tuple[NodeId, Term, LogIndex], ...]
    base_index: LogIndex  # Index of the entry before the first one kept; 0 if the log is complete.
    base_term: Term
    base_link: bytes
    last_index: LogIndex
    last_link: bytes
    node: Annotated[NodeId | None, Since(2)] = None  # The log's owner. A vote is valid only for the node that cast it.
    decided_index: Annotated[LogIndex, Since(2)] = LogIndex(0)  # `LogStore.decided_index`.
    older: Annotated[tuple[tuple[int, LogIndex], ...], Since(2)] = ()
    """Older generations still in use, oldest first, each with the last index that is chained under it."""


_decoder = msgspec.msgpack.Decoder(LogMeta)


class LogStore:
    """Implements the Raft core's `LogReader`. Use `create` or `open` to get one."""

    def __init__(self, database: Database, keys: StateKeys) -> None:
        """Internal: use `open`."""
        self.database = database
        self._path = database.path
        self._keys = keys
        self._reader = database.connect_reader()
        self._reading = threading.Lock()
        self._guard = threading.Lock()  # Guards all fields below. Held only briefly: the event loop waits for it.
        self._meta, self._authentication, self._older = _read_meta(database.writer, self._path, keys)
        self._terms: array[int] = array("Q")
        self._links = bytearray()
        self._before: tuple[LogIndex, Term, array[int]] = (self._meta.base_index, self._meta.base_term, array("Q"))
        self._tail: deque[Entry] = deque()
        self._tail_bytes = 0
        self._risen_at = LogIndex(0)

    @classmethod
    def create(cls, disk: Disk, folder: Path, keys: StateKeys, *, base: SnapshotMeta | None = None) -> LogStore:
        """Creates and opens an empty log that begins after `base`, if given. Raises `StoreFailed` if one exists."""
        authentication = LogAuthentication(keys)
        index = base.index if base else LogIndex(0)
        term = base.term if base else Term(0)
        link = authentication.chain_start(index, term)
        meta = LogMeta(HardState(Term(0), None), (), index, term, link, index, link)

        def fill(connection: apsw.Connection) -> None:
            connection.execute("INSERT INTO meta VALUES (1, ?)", (authentication.seal_meta(encode(meta)),))

        Database.create(disk, folder / FILE_NAME, _SCHEMA, fill)
        return cls.open(disk, folder, keys)

    @classmethod
    def exists(cls, disk: Disk, folder: Path) -> bool:
        return disk.size(folder / FILE_NAME) > 0

    @classmethod
    def open(cls, disk: Disk, folder: Path, keys: StateKeys, *, wal_pages_large: int | None = None) -> LogStore:
        """Opens the log, verifies every entry and the chain, and repairs damage that spared the entries. Blocking.

        Raises `StoreDamaged`, `StoreFailed` or `StoreLocked`.
        """
        database = Database.open(disk, folder / FILE_NAME, _SCHEMA, wal_pages_large=wal_pages_large)
        try:
            with store_errors(database.path):
                store = cls(database, keys)
                store._load()
                database.repair()
                return store
        except BaseException:
            database.close()
            raise

    @property
    def node(self) -> NodeId | None:
        """The node that owns this log, or None if `bind` hasn't recorded one."""
        return self._meta.node

    @property
    def decided_index(self) -> LogIndex:
        """The index up to which an operator has declared the log committed without a majority, or 0 if none has."""
        return self._meta.decided_index

    @property
    def generations(self) -> tuple[int, ...]:
        """The domain key generations needed to open the log, ascending. New entries use the last one."""
        with self._guard:
            return (*self._older, self._authentication.generation)

    @property
    def moved_at(self) -> LogIndex:
        """The last index whose MAC uses an older domain key. After its compaction, only the newest key is needed."""
        return max((last for _, last in self._meta.older), default=LogIndex(0))

    @property
    def risen_at(self) -> LogIndex:
        """The index of the entry that last raised the region's version, or 0 if the log has no such entry."""
        return self._risen_at if self._risen_at > self._meta.base_index else LogIndex(0)

    @property
    def hard_state(self) -> HardState:
        return self._meta.hard_state

    @property
    def witness(self) -> Witness:
        """The newest (term, index) that each member is known to have acknowledged (security.md, 5)."""
        return {node: (term, index) for node, term, index in self._meta.witness}

    @property
    def base(self) -> tuple[LogIndex, Term]:
        """Index and term of the entry before the first one kept."""
        return self._meta.base_index, self._meta.base_term

    @property
    def first_index(self) -> LogIndex:
        return LogIndex(self._meta.base_index + 1)

    @property
    def last_index(self) -> LogIndex:
        """The index of the last entry, or the base's index if the log is empty."""
        return self._meta.last_index

    def term(self, index: LogIndex) -> Term:
        """Returns the term of an entry in the log, or of the base.

        This also works for entries erased by the last compaction or reset, which may happen in the worker thread
        between the caller's check of `first_index` and this call. Raises `InvariantBroken` for any other index.
        """
        with self._guard:
            meta = self._meta
            for base_index, base_term, terms in ((meta.base_index, meta.base_term, self._terms), self._before):
                if index == base_index:
                    return base_term
                if base_index < index <= base_index + len(terms):
                    return Term(terms[index - base_index - 1])
        raise InvariantBroken(f"no entry {index} in {self._bounds(meta)}")

    def entries(self, lo: LogIndex, hi: LogIndex, bytes_max: int) -> list[Entry]:
        """Returns the entries with lo ≤ index < hi, up to `bytes_max` (by `entry_bytes`) but at least one.

        Returns an empty list if `lo` isn't in the log. That is not the caller's mistake: the worker thread may compact
        or reset the log between a check of `first_index` and this call. Raises `StoreDamaged` if the entries on disk
        differ from those written.
        """
        with self._guard:
            end = min(hi, self._meta.last_index + 1)
            if not self._meta.base_index < lo < end:
                return []
            if self._tail and self._tail[0].index <= lo:
                start = lo - self._tail[0].index
                return list(_bounded((self._tail[at] for at in range(start, start + end - lo)), bytes_max))
        found = self._read(lo, hi, bytes_max)
        if found is None:
            # A write may have committed a change to these very entries and not yet updated the fields in memory.
            # `writing` waits for it to finish. Any difference that remains after that is damage.
            with self.database.writing:
                if not self._meta.base_index < lo <= self._meta.last_index:
                    return []
                found = self._read(lo, hi, bytes_max)
        if found is None:
            raise StoreDamaged(self._path, f"entries {lo} and following were altered on disk")
        return found

    def write(
        self,
        *,
        hard_state: HardState | None = None,
        truncate_from: LogIndex | None = None,
        entries: Sequence[Entry] = (),
        witness: Mapping[NodeId, tuple[Term, LogIndex]] | None = None,
        is_decided: bool = False,
    ) -> None:
        """Writes everything given in one transaction. Blocking; durable when it returns.

        Entries from `truncate_from` on are erased first. `entries` must continue the log after the last one left. With
        `is_decided` the whole log counts as committed from then on (`decided_index`).
        """
        with self.database.writing:
            self._checkpoint_if_large()
            old = self._meta
            keep = old.last_index if truncate_from is None else LogIndex(min(old.last_index, truncate_from - 1))
            require(keep >= old.base_index, f"truncation from {truncate_from} in {self._bounds(old)}")
            links = self._chain(entries, after=keep)
            last = LogIndex(keep + len(entries))
            meta = LogMeta(
                hard_state or old.hard_state,
                old.witness if witness is None else tuple((node, *witness[node]) for node in sorted(witness)),
                old.base_index,
                old.base_term,
                old.base_link,
                last,
                links[-1] if links else self._link(keep),
                old.node,
                last if is_decided else old.decided_index,
                old.older,
            )
            records = [
                (entry.index, _HEAD.pack(link, entry.term, entry.kind) + entry.payload)
                for entry, link in zip(entries, links, strict=True)
            ]
            with self.database.transaction() as connection:
                if keep < old.last_index:
                    connection.execute("DELETE FROM entries WHERE idx > ?", (keep,))
                connection.executemany("INSERT INTO entries VALUES (?, ?)", records)
                self._put_meta(connection, meta)
            with self._guard:
                self._note(meta, keep=keep, entries=entries, links=links)

    def bind(self, node: NodeId) -> None:
        """Permanently records the log's owner. Call only from region version 2 on. Blocking."""
        with self.database.writing:
            if self._meta.node is None:
                meta = msgspec.structs.replace(self._meta, node=node)
                with self.database.transaction() as connection:
                    self._put_meta(connection, meta)
                with self._guard:
                    self._meta = meta

    def move_to(self, generation: int) -> None:
        """Authenticates future entries under a newer domain key, which the node must have stored already. Blocking."""
        with self.database.writing:
            old, before = self._meta, self._authentication
            if generation <= before.generation:
                return
            authentication = LogAuthentication(self._keys.other(generation))
            meta = _without_erased(
                msgspec.structs.replace(old, older=(*old.older, (before.generation, old.last_index)))
            )
            with self.database.transaction() as connection:
                self._put_meta(connection, meta, authentication)
            with self._guard:
                self._older = {number: self._older.get(number, before) for number, _ in meta.older}
                self._meta, self._authentication = meta, authentication

    def scrub(self) -> bool:
        """Empties the WAL, so that no erased entry remains in it. Returns whether that succeeded. Blocking."""
        with self.database.writing, self._reading:
            return self.database.empty_wal()

    def verification(self) -> Generator[None]:
        """Verifies the log on disk in steps, while writes may continue. Raises `StoreDamaged`.

        The first step checks the file's structure, and blocks. Each later step verifies one entry.
        """
        with self.database.checked_commit(_SCHEMA, lambda: self._meta) as (connection, written):
            meta, newest, older = _read_meta(connection, self._path, self._keys)
            if encode(meta) != encode(written):
                raise StoreDamaged(self._path, f"it has lost the write of entry {written.last_index}")
            yield
            for _ in self._verified_entries(connection, meta, partial(_next_link, meta, newest, older)):
                yield

    def compact(self, upto: LogIndex) -> None:
        """Erases all entries up to and including `upto`. Blocking.

        Call it only once the key state holds them durably.
        """
        with self.database.writing:
            old = self._meta
            require(upto <= old.last_index, f"compaction up to {upto} in {self._bounds(old)}")
            if upto > old.base_index:
                self._rebase(upto, self.term(upto), self._link(upto), drop_suffix=False)

    def reset_to(self, meta: SnapshotMeta) -> None:
        """Makes the log begin after the installed snapshot `meta`. Blocking.

        Later entries stay only if the log holds the snapshot's last entry with the same term.
        """
        with self.database.writing:
            old = self._meta
            require(meta.index >= old.base_index, f"reset to {meta.index} in {self._bounds(old)}")
            if meta.index <= old.last_index and self.term(meta.index) == meta.term:
                self.compact(meta.index)
            else:
                link = self._authentication.chain_start(meta.index, meta.term)
                self._rebase(meta.index, meta.term, link, drop_suffix=True)

    def close(self) -> None:
        """Closes the database. Idempotent."""
        with self._reading:
            self.database.close()

    def _rebase(self, index: LogIndex, term: Term, link: bytes, *, drop_suffix: bool) -> None:
        old = self._meta
        last = (index, link) if drop_suffix else (old.last_index, old.last_link)
        meta = msgspec.structs.replace(
            old, base_index=index, base_term=term, base_link=link, last_index=last[0], last_link=last[1]
        )
        meta = _without_erased(meta)
        with self.database.transaction() as connection:
            if drop_suffix:
                connection.execute("DELETE FROM entries")
            else:
                connection.execute("DELETE FROM entries WHERE idx <= ?", (index,))
            self._put_meta(connection, meta)
        gone = min(index, old.last_index) - old.base_index
        with self._guard:
            self._meta = meta
            self._before = old.base_index, old.base_term, self._terms[:]
            self._older = {number: self._older[number] for number, _ in meta.older}
            del self._terms[: None if drop_suffix else gone]
            del self._links[: None if drop_suffix else gone * MAC_BYTES]
            while self._tail and (drop_suffix or self._tail[0].index <= index):
                self._tail_bytes -= entry_bytes(self._tail.popleft())

    def _load(self) -> None:
        """Verifies the whole log and fills the fields in memory."""
        for entry, link in self._verified_entries(self.database.writer, self._meta, self._next_link):
            self._terms.append(entry.term)
            self._links += link
            self._keep_in_tail(entry)

    def _verified_entries(
        self, connection: apsw.Connection, meta: LogMeta, next_link: Callable[[bytes, Entry], bytes]
    ) -> Iterator[tuple[Entry, bytes]]:
        """Yields each stored entry with its link. Raises `StoreDamaged` unless they form the chain of `meta`."""
        expected, link = meta.base_index + 1, meta.base_link
        for index, record in connection.execute("SELECT idx, record FROM entries ORDER BY idx"):
            if index != expected:
                raise StoreDamaged(self._path, f"entry {expected} is missing")
            entry, stored = self._parse(index, record)
            link = next_link(link, entry)
            if link != stored:
                raise StoreDamaged(self._path, f"entry {index} was altered on disk")
            yield entry, link
            expected += 1
        if (meta.last_index, meta.last_link) != (expected - 1, link):
            raise StoreDamaged(self._path, f"it ends at entry {expected - 1}, but {meta.last_index} had been written")

    def _read(self, lo: LogIndex, hi: LogIndex, bytes_max: int) -> list[Entry] | None:
        """Reads entries from the disk. Returns None if they don't match the links in memory."""
        found: list[Entry] = []
        size = 0
        with self._reading, store_errors(self._path):
            cursor = self._reader.execute(
                "SELECT idx, record FROM entries WHERE idx >= ? AND idx < ? ORDER BY idx", (lo, hi)
            )
            for index, record in cursor:
                entry, _ = self._parse(index, record)
                if found and size + entry_bytes(entry) > bytes_max:
                    break
                found.append(entry)
                size += entry_bytes(entry)
            cursor.close(True)
        with self._guard:
            return found if self._is_written(lo, found) else None

    def _is_written(self, lo: LogIndex, found: list[Entry]) -> bool:
        if not found or not self._meta.base_index < lo:
            return False
        link = self._link(LogIndex(lo - 1))
        for index, entry in enumerate(found, start=lo):
            link = self._next_link(link, entry)
            if entry.index != index or index > self._meta.last_index or link != self._link(entry.index):
                return False
        return True

    def _parse(self, index: int, record: bytes) -> tuple[Entry, bytes]:
        try:
            link, term, kind = _HEAD.unpack_from(record)
            return Entry(Term(term), LogIndex(index), EntryKind(kind), record[_HEAD.size :]), link
        except ValueError, TypeError, struct.error:
            raise StoreDamaged(self._path, f"entry {index} is malformed") from None

    def _chain(self, entries: Sequence[Entry], *, after: LogIndex) -> list[bytes]:
        links = []
        link = self._link(after)
        for index, entry in enumerate(entries, start=after + 1):
            require(entry.index == index, f"entry {entry.index} where {index} follows")
            link = self._next_link(link, entry)
            links.append(link)
        return links

    def _next_link(self, link: bytes, entry: Entry) -> bytes:
        return _next_link(self._meta, self._authentication, self._older, link, entry)

    def _link(self, index: LogIndex) -> bytes:
        at = (index - self._meta.base_index - 1) * MAC_BYTES
        return self._meta.base_link if at < 0 else bytes(self._links[at : at + MAC_BYTES])

    def _put_meta(self, connection: apsw.Connection, meta: LogMeta, under: LogAuthentication | None = None) -> None:
        record = (under or self._authentication).seal_meta(encode(meta))
        connection.execute("UPDATE meta SET record = ? WHERE id = 1", (record,))

    def _note(self, meta: LogMeta, *, keep: LogIndex, entries: Sequence[Entry], links: list[bytes]) -> None:
        """Updates the fields in memory after a write has become durable."""
        kept = keep - meta.base_index
        del self._terms[kept:]
        del self._links[kept * MAC_BYTES :]
        while self._tail and self._tail[-1].index > keep:
            self._tail_bytes -= entry_bytes(self._tail.pop())
        self._meta = meta
        self._terms.extend(entry.term for entry in entries)
        self._links += b"".join(links)
        for entry in entries:
            self._keep_in_tail(entry)

    def _keep_in_tail(self, entry: Entry) -> None:
        if entry.kind is EntryKind.VERSION:
            self._risen_at = entry.index
        self._tail.append(entry)
        self._tail_bytes += entry_bytes(entry)
        while self._tail_bytes > TAIL_BYTES_MAX:
            self._tail_bytes -= entry_bytes(self._tail.popleft())

    def _checkpoint_if_large(self) -> None:
        # Reads of the log leave no transaction open, so this frees the WAL for the write that follows.
        if self.database.wal_is_large:
            self.database.checkpoint()

    def _bounds(self, meta: LogMeta) -> str:
        return f"{self._path} with entries {meta.base_index + 1}..{meta.last_index}"


def _next_link(
    meta: LogMeta, newest: LogAuthentication, older: Mapping[int, LogAuthentication], link: bytes, entry: Entry
) -> bytes:
    """Returns the link of the entry that follows `link`, under the generation that `meta` names for its index."""
    authentication = next((older[number] for number, last in meta.older if entry.index <= last), newest)
    return authentication.chain_next(link, index=entry.index, term=entry.term, kind=entry.kind, payload=entry.payload)


def _bounded(entries: Iterator[Entry], bytes_max: int) -> Iterator[Entry]:
    size = 0
    for at, entry in enumerate(entries):
        size += entry_bytes(entry)
        if at and size > bytes_max:
            return
        yield entry


def _without_erased(meta: LogMeta) -> LogMeta:
    """Returns `meta` without the older generations whose entries have all been compacted."""
    return msgspec.structs.replace(meta, older=tuple(part for part in meta.older if part[1] > meta.base_index))


def _read_meta(
    connection: apsw.Connection, path: Path, keys: StateKeys
) -> tuple[LogMeta, LogAuthentication, dict[int, LogAuthentication]]:
    """Returns the verified meta record, and the authenticators for its own generation and its older ones."""
    rows = connection.execute("SELECT id, record FROM meta").fetchall()
    if len(rows) != 1 or not isinstance(rows[0][1], bytes):
        raise StoreDamaged(path, "it has no meta record")
    try:
        authentication = LogAuthentication(keys.other(generation_named(rows[0][1])))
        meta = _decoder.decode(authentication.open_meta(rows[0][1]))
        return meta, authentication, {number: LogAuthentication(keys.other(number)) for number, _ in meta.older}
    except NotAuthentic as error:
        raise StoreDamaged(path, f"its meta record is not authentic: {error}") from None
