"""The state inside a batch's transaction.

Changed rows stay in memory, and go to SQLite together. Most commands read and write the same few rows (the clock, the
caller's, the account's counts), which are then verified once and sealed once for the whole batch. And each statement
lets go of the interpreter, which a busy event loop takes at once: few statements matter more than small ones.

Savepoints are undone in memory too. A row that SQLite has already got is then written again as it was.
"""

from collections.abc import Iterator, Sequence, Set
from contextlib import contextmanager
from itertools import chain, groupby
from pathlib import Path
from typing import Final

import apsw
from msgspec import Struct

from keycluster.cluster.store.authentication import RECORD_HEAD_BYTES, SET_MODULUS_MASK, StateAuthentication
from keycluster.cluster.store.errors import translated
from keycluster.cluster.store.rows import RowReader

HELD_BYTES_MAX: Final = 4 << 20
"""Of rows in memory. Beyond it they are written and forgotten."""
MOVED_BYTES: Final = 64 << 10  # Moved to another generation in one transaction, which the next entries wait for.
MOVED_ROWS: Final = 16  # Read at a time for that: one row may have 180 kB.

_ROW_BYTES: Final = 400  # What a row takes in memory beside its value.
_STATEMENT_ROWS: Final = 32  # Each number of rows is another statement, and a connection keeps 100 prepared ones.

Place = tuple[int, bytes]
"""Table and key."""


class _Row(Struct, frozen=True, gc=False):
    value: bytes | None
    """None: there is no such row."""
    authentication: StateAuthentication
    """Of the generation that its MAC and its term are of."""
    term: int | None = None
    """Its term in the set hash, once that is computed."""


class StateTx:
    """The state with the transaction's own uncommitted writes. `flush` must come before the commit."""

    def __init__(
        self, connection: apsw.Connection, path: Path, authentication: StateAuthentication, total: int
    ) -> None:
        """Internal: `StateStore.apply` makes one per batch."""
        self._connection = connection
        self._path = path
        self._authentication = authentication
        self._reader = RowReader(connection, path, authentication)
        self._absent = _Row(None, authentication, 0)
        self._held: dict[Place, _Row] = {}
        self._held_bytes = 0
        self._unwritten: dict[Place, _Row | None] = {}
        """Rows that may differ from SQLite's, each with what SQLite has, if that is known."""
        self._touched: list[Place] = []
        self._undo: list[tuple[Place, _Row]] | None = None
        """Inside savepoints: what each change has replaced."""
        self.total = total

    @property
    def touched(self) -> Set[Place]:
        """Rows put or deleted so far, in that order: a set's own differs between processes, and simulations with it."""
        return dict.fromkeys(self._touched).keys()

    def get(self, table: int, key: bytes) -> bytes | None:
        """The row's value, or None if there is no such row. Raises `StoreDamaged` if it isn't authentic."""
        place = table, key
        return (self._held.get(place) or self._load(place)).value

    def scan(
        self, table: int, *, prefix: bytes = b"", after: bytes | None = None, limit: int
    ) -> list[tuple[bytes, bytes]]:
        """Up to `limit` pairs (key, value) of keys that begin with `prefix` and come after `after`, in byte order."""
        self.flush()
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
        """Writes some rows again as they are, under this transaction's generation. Returns where to go on."""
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
        """Undoes all changes made inside it when an exception leaves it. The exception propagates. May be nested."""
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
        """Hands all changes to SQLite."""
        records: list[tuple[int, bytes, bytes]] = []
        deleted: list[Place] = []
        for place in sorted(self._unwritten):
            row = self._held[place]
            if row is self._unwritten[place]:
                continue
            if row.value is None:
                deleted.append(place)
            else:
                records.append((*place, row.authentication.seal_row(*place, row.value)))
        self._unwritten.clear()
        for table, places in groupby(deleted, key=lambda place: place[0]):
            self._delete_rows(table, [key for _, key in places])
        for start in range(0, len(records), _STATEMENT_ROWS):
            some = records[start : start + _STATEMENT_ROWS]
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
        self._unwritten.setdefault(place, self._held.get(place))
        self._held[place] = row
        self._held_bytes += len(row.value or b"")

    def _delete_rows(self, table: int, keys: Sequence[bytes]) -> None:
        for start in range(0, len(keys), _STATEMENT_ROWS):
            some = keys[start : start + _STATEMENT_ROWS]
            marks = ", ".join("?" * len(some))
            self._execute(f"DELETE FROM rows WHERE tab = ? AND key IN ({marks})", (table, *some))  # noqa: S608

    def _execute(self, statement: str, values: tuple[int | bytes, ...]) -> None:
        try:
            self._connection.execute(statement, values)
        except apsw.Error as error:
            raise translated(error, self._path) from error


def _term(place: Place, row: _Row) -> int:
    return row.authentication.set_term(*place, row.value or b"") if row.term is None else row.term
