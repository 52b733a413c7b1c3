"""The state inside a batch's transaction: a write-back cache in front of SQLite.

Modified rows stay in memory and are written to SQLite together. Most commands read and write the same few rows (the
clock, the caller's, the account's counts), which are then verified once and sealed once for the whole batch. Also, each
SQL statement releases the GIL, which a busy event loop takes immediately, so the number of statements matters more than
their size.

Savepoints are rolled back in memory too. If a row was already flushed to SQLite, its old value is written again.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence, Set
from contextlib import contextmanager
from itertools import batched, chain
from pathlib import Path
from typing import Final, override

import apsw
from msgspec import Struct

from keycluster.cluster.store.authentication import RECORD_HEAD_BYTES, SET_MODULUS_MASK, StateAuthentication
from keycluster.cluster.store.errors import translated
from keycluster.cluster.store.rows import RowReader

HELD_BYTES_MAX: Final = 4 << 20
"""The size limit of the row cache. Beyond it, the cache is flushed and cleared."""
MOVED_BYTES: Final = 64 << 10  # Bytes migrated to a new generation per transaction. Applying entries waits meanwhile.
MOVED_ROWS: Final = 16  # Rows read at a time during a migration: one row may have 180 kB.

_ROW_BYTES: Final = 400  # Memory overhead of a cached row, excluding its value.
_STATEMENT_ROWS: Final = 32  # Each row count needs its own prepared statement, and a connection caches 100.

Place = tuple[int, bytes]
"""A row's address: table and key."""


class _Row(Struct, frozen=True, gc=False):
    value: bytes | None
    """The row's value, or None if the row doesn't exist."""
    authentication: StateAuthentication
    """The authenticator for the generation of the row's MAC and set hash term."""
    term: int | None = None
    """The row's term in the set hash, or None if it hasn't been computed."""


class StateTx:
    """The state, including the transaction's own uncommitted writes. Call `flush` before the commit."""

    def __init__(
        self, connection: apsw.Connection, path: Path, authentication: StateAuthentication, total: int
    ) -> None:
        """Internal: `StateStore.apply` creates one per batch."""
        self._connection = connection
        self._path = path
        self._authentication = authentication
        self._reader = RowReader(connection, path, authentication)
        self._absent = _Row(None, authentication, 0)
        self._held: dict[Place, _Row] = {}
        self._held_bytes = 0
        self._unwritten: defaultdict[int, dict[bytes, _Row | None]] = defaultdict(dict)
        """Dirty rows by table and key, each with the version that SQLite has, or None if that is unknown."""
        self._touched: list[Place] = []
        self._undo: list[tuple[Place, _Row]] | None = None
        """The undo log of the open savepoints: each write's previous row. None outside savepoints."""
        self.total = total

    @property
    def touched(self) -> Set[Place]:
        """The rows put or deleted so far, in write order. A plain set's order would make simulations irreproducible."""
        return dict.fromkeys(self._touched).keys()

    def get(self, table: int, key: bytes) -> bytes | None:
        """The row's value, or None if there is no such row. Raises `StoreDamaged` if it isn't authentic."""
        place = table, key
        return (self._held.get(place) or self._load(place)).value

    def scan(
        self, table: int, *, prefix: bytes = b"", after: bytes | None = None, limit: int
    ) -> list[tuple[bytes, bytes]]:
        """Up to `limit` pairs (key, value) of keys that begin with `prefix` and come after `after`, in byte order."""
        self._flush_tables([table])
        return self._reader.scan(table, prefix=prefix, after=after, limit=limit)

    def put(self, table: int, key: bytes, value: bytes) -> None:
        """Inserts the row or replaces its value."""
        place, authentication = (table, key), self._authentication
        self._replace(place, _Row(value, authentication, authentication.set_term(table, key, value)))

    def delete(self, table: int, key: bytes) -> None:
        """Deletes the row if it exists."""
        if self.get(table, key) is not None:
            self._replace((table, key), self._absent)

    def rewrite_from(self, start: Place) -> Place | None:
        """Re-authenticates a batch of rows under the transaction's domain key. Returns the next row, if any."""
        written = 0
        while written < MOVED_BYTES:
            self.flush()
            rows = self._reader.rows_from(*start, limit=MOVED_ROWS)
            if not rows:
                return None
            for table, key, value in rows:
                self.put(table, key, value)
                written += len(key) + RECORD_HEAD_BYTES + len(value)
                start = table, key + b"\0"
        return start

    @contextmanager
    def savepoint(self) -> Iterator[None]:
        """Rolls back the block's writes if it raises an exception, which then propagates. May be nested."""
        outer = self._undo
        undo = self._undo = [] if outer is None else outer
        total, touched, kept = self.total, len(self._touched), len(undo)
        try:
            yield
        except BaseException:
            while len(undo) > kept:
                self._set(*undo.pop())
            self.total = total
            del self._touched[touched:]
            raise
        finally:
            self._undo = outer

    def flush(self) -> None:
        """Writes all dirty rows to SQLite."""
        self._flush_tables(sorted(self._unwritten))

    def _flush_tables(self, tables: Sequence[int]) -> None:
        records: list[tuple[int, bytes, bytes]] = []
        for table in tables:
            unwritten, deleted = self._unwritten.pop(table, {}), []
            for key in sorted(unwritten):
                row = self._held[table, key]
                if row is unwritten[key]:
                    continue
                if row.value is None:
                    deleted.append(key)
                else:
                    records.append((table, key, row.authentication.seal_row(table, key, row.value)))
            self._delete_rows(table, deleted)
        for some in batched(records, _STATEMENT_ROWS):
            marks = ", ".join(["(?, ?, ?)"] * len(some))
            self._execute(f"INSERT OR REPLACE INTO rows VALUES {marks}", tuple(chain.from_iterable(some)))  # noqa: S608

    def _load(self, place: Place) -> _Row:
        if self._held_bytes > HELD_BYTES_MAX:
            self.flush()
            self._held.clear()
            self._held_bytes = 0
        found = self._reader.read(*place)
        row = self._held[place] = self._absent if found is None else _Row(*found)
        self._held_bytes += _ROW_BYTES + len(row.value or b"")
        return row

    def _replace(self, place: Place, new: _Row) -> None:
        old = self._held.get(place) or self._load(place)
        self.total = (self.total - _term(place, old) + _term(place, new)) & SET_MODULUS_MASK
        self._touched.append(place)
        if self._undo is not None:
            self._undo.append((place, old))
        self._set(place, new)

    def _set(self, place: Place, row: _Row) -> None:
        table, key = place
        self._unwritten[table].setdefault(key, self._held.get(place))
        self._held[place] = row
        self._held_bytes += len(row.value or b"")

    def _delete_rows(self, table: int, keys: Sequence[bytes]) -> None:
        for some in batched(keys, _STATEMENT_ROWS):
            marks = ", ".join("?" * len(some))
            self._execute(f"DELETE FROM rows WHERE tab = ? AND key IN ({marks})", (table, *some))  # noqa: S608

    def _execute(self, statement: str, values: tuple[int | bytes, ...]) -> None:
        try:
            self._connection.execute(statement, values)
        except (apsw.Error, OSError) as error:
            raise translated(error, self._path) from error


class UndoNeeded(Exception):
    """A savepoint of a `BulkTx` failed after a write, so the whole transaction must be rolled back."""


class BulkTx(StateTx):
    """A transaction without an undo log or a list of touched rows, both of which grow with every write."""

    @contextmanager
    @override
    def savepoint(self) -> Iterator[None]:
        """Raises `UndoNeeded` if the block changes the state and then raises an exception."""
        total = self.total
        try:
            yield
        except Exception as error:
            if self.total != total:
                raise UndoNeeded from error
            raise

    @override
    def _replace(self, place: Place, new: _Row) -> None:
        super()._replace(place, new)
        self._touched.clear()


def _term(place: Place, row: _Row) -> int:
    return row.authentication.set_term(*place, row.value or b"") if row.term is None else row.term
