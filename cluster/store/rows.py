"""Rows of the state database: the schema, authenticated reads, and verification of a whole database.

A row is (table, key) → record. The record's MAC covers table and key too (`authentication.py`). Tables are plain
numbers here; `cluster/schema/records.py` gives them a meaning.

A row's MAC can't reveal a missing row, an extra row, or a row that was rolled back to an older value. The set hash
reveals these when the whole database is verified: at every start, and before a snapshot is installed.
"""

import struct
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated, Any

import apsw
import msgspec

from keycluster.cluster.raft.messages import Membership, SnapshotMeta
from keycluster.cluster.store.authentication import SET_MODULUS_MASK, NotAuthentic, StateAuthentication, StateKeys
from keycluster.cluster.store.database import Schema, check_schema
from keycluster.cluster.store.errors import READ_ERRORS, StoreDamaged, translated
from keycluster.cluster.types import LogIndex, NodeId, Term
from keycluster.cluster.versions import Since, encode

SCHEMA = Schema(
    (
        "CREATE TABLE meta(id INTEGER PRIMARY KEY, record BLOB NOT NULL)",
        "CREATE TABLE rows(tab INTEGER NOT NULL, key BLOB NOT NULL, record BLOB NOT NULL, PRIMARY KEY(tab, key))"
        " WITHOUT ROWID",
    )
)

ALL_ROWS = -1

SumElsewhere = Callable[[Path, StateKeys, int], int | None]
"""A function that computes `sum_terms` another way, from the database's path, keys and row count.

If it returns None, the caller uses `sum_terms`.
"""

# Errors for a row that this code didn't write. The last two come from values of another type or out of range.
_NOT_OURS = (NotAuthentic, TypeError, struct.error)

_GET = "SELECT record FROM rows WHERE tab = ? AND key = ?"
_ALL_FROM = "SELECT tab, key, record FROM rows WHERE (tab, key) >= (?, ?) ORDER BY tab, key LIMIT ?"
_SCAN = "SELECT key, record FROM rows WHERE tab = ? AND key >= ? ORDER BY key LIMIT ?"
_SCAN_BELOW = "SELECT key, record FROM rows WHERE tab = ? AND key >= ? AND key < ? ORDER BY key LIMIT ?"
_PEEK = (
    "SELECT listed.key, listed.record FROM rows AS entry"
    " CROSS JOIN rows AS listed ON listed.tab = ? AND listed.key = substr(entry.key, ?)"
    " WHERE entry.tab = ? AND entry.key > ? AND entry.key < ? ORDER BY entry.key LIMIT ?"
)


class StateMeta(msgspec.Struct, frozen=True, array_like=True):
    """The content of the state's only meta row. It is authenticated, and each batch replaces it in its transaction."""

    applied_index: LogIndex
    applied_term: Term
    membership: Membership
    last_leader: NodeId | None
    installed_index: LogIndex  # Index of the snapshot that the state was installed from, or 0.
    sealed_sum: bytes
    unmoved: Annotated[tuple[int, bytes] | None, Since(2)] = None
    """The (table, key) from which rows may still use an older generation. None if no migration is in progress."""

    @property
    def snapshot(self) -> SnapshotMeta:
        """The metadata under which a snapshot of this state is announced."""
        return SnapshotMeta(self.applied_index, self.applied_term, self.membership, self.last_leader)


encode_meta = encode
_decoder = msgspec.msgpack.Decoder(StateMeta)


class RowReader:
    """Authenticated reads through one connection. Not thread-safe."""

    def __init__(self, connection: apsw.Connection, path: Path, authentication: StateAuthentication) -> None:
        self._cursor = connection.cursor()
        self._path = path
        self.authentication = authentication
        """The authenticator for the database's own generation, once `meta` has been called."""

    def get(self, table: int, key: bytes) -> bytes | None:
        """The row's value, or None if there is no such row. Raises `StoreDamaged` or `StoreFailed`."""
        found = self._select(_GET, (table, key))
        return self._open(table, key, found[0][0]) if found else None

    def read(self, table: int, key: bytes) -> tuple[bytes, StateAuthentication] | None:
        """Like `get`, but also returns the authenticator for the row's generation."""
        found = self._select(_GET, (table, key))
        if not found:
            return None
        record = found[0][0]
        return self._open(table, key, record), self.authentication.of(record)

    def rows_from(self, table: int, key: bytes, *, limit: int) -> list[tuple[int, bytes, bytes]]:
        """Returns (table, key, value) of up to `limit` rows, starting at the given row and continuing across tables."""
        found = self._select(_ALL_FROM, (table, key, limit))
        return [(tab, row, self._open(tab, row, record)) for tab, row, record in found]

    def scan(
        self, table: int, *, prefix: bytes = b"", after: bytes | None = None, limit: int
    ) -> list[tuple[bytes, bytes]]:
        """Up to `limit` pairs (key, value) of keys that begin with `prefix` and come after `after`, in byte order."""
        start = prefix if after is None else max(prefix, after + b"\0")
        end = _end_of(prefix)
        if end is None:
            found = self._select(_SCAN, (table, start, limit))
        else:
            found = self._select(_SCAN_BELOW, (table, start, end, limit))
        return [(key, self._open(table, key, record)) for key, record in found]

    def peek(
        self, table: int, *, index: int, prefix: bytes, after: bytes, limit: int, bytes_max: int
    ) -> list[tuple[bytes, bytes]]:
        """Returns (key, stored bytes) of the rows of `table` that have a row `prefix` ‖ key in the table `index`.

        The keys follow `after`, in byte order. The list ends at `limit` rows, or with the row that reaches `bytes_max`.
        The stored bytes end with the row's value, and are NOT authenticated, which makes this several times as fast as
        `get`. Use them only to rule rows out, as if they were missing, and read the others with `get`.
        """
        values = (table, len(prefix) + 1, index, prefix + after, prefix + b"\xff", limit)
        _check_types(values)
        found = []
        try:
            for row in self._cursor.execute(_PEEK, values):
                found.append(row)
                bytes_max -= len(row[1])
                if bytes_max <= 0:
                    break
            self._cursor.execute("")  # Resets the statement, which would otherwise keep its snapshot.
        except READ_ERRORS as error:
            raise translated(error, self._path) from error
        return found

    def count(self, table: int) -> int:
        """Returns the number of rows in the table, in linear time."""
        return int(self._select("SELECT count(*) FROM rows WHERE tab = ?", (table,))[0][0])

    def meta(self) -> StateMeta:
        found = self._select("SELECT id, record FROM meta", ())
        if len(found) != 1 or not isinstance(found[0][1], bytes):
            raise StoreDamaged(self._path, "it has no meta record")
        try:
            self.authentication = self.authentication.of(found[0][1])
            return _decoder.decode(self.authentication.open_meta(found[0][1]))
        except NotAuthentic as error:
            raise StoreDamaged(self._path, f"its meta record is not authentic: {error}") from None

    def _select(self, statement: str, values: Sequence[int | bytes]) -> list[Any]:
        _check_types(values)
        try:
            return self._cursor.execute(statement, values).fetchall()
        except READ_ERRORS as error:
            raise translated(error, self._path) from error

    def _open(self, table: int, key: bytes, record: bytes) -> bytes:
        try:
            return self.authentication.of(record).open_row(table, key, record)
        except _NOT_OURS as error:
            raise StoreDamaged(self._path, f"a row of table {table} is not authentic ({error})") from None


def verify_state(
    connection: apsw.Connection, path: Path, authentication: StateAuthentication, elsewhere: SumElsewhere | None = None
) -> tuple[StateMeta, int]:
    """Checks the schema, the meta record, every row and the set hash.

    Returns the meta record's content and the sum behind the set hash. Raises `StoreDamaged`.
    """
    check_schema(connection, path, SCHEMA)
    meta, authentication = read_meta(connection, path, authentication)
    total = None
    if elsewhere is not None and meta.unmoved is None:
        total = elsewhere(path, authentication.keys, connection.execute("SELECT count(*) FROM rows").get)
    if total is None:
        total = sum_terms(connection, path, authentication, is_moving=meta.unmoved is not None)
    try:
        expected = authentication.open_sum(meta.sealed_sum, meta.applied_index)
    except NotAuthentic as error:
        raise StoreDamaged(path, str(error)) from None
    if total != expected:
        raise StoreDamaged(
            path, f"its rows don't match index {meta.applied_index}: some are missing, outdated or extra"
        )
    return meta, total


def sum_terms(
    connection: apsw.Connection,
    path: Path,
    authentication: StateAuthentication,
    *,
    is_moving: bool = False,
    skip: int = 0,
    count: int = ALL_ROWS,
) -> int:
    """Verifies rows and returns the sum of their set hash terms. Raises `StoreDamaged`.

    With `is_moving`, rows may use another generation than `authentication`.
    """
    total = 0
    for table, key, record in connection.execute("SELECT tab, key, record FROM rows LIMIT ? OFFSET ?", (count, skip)):
        try:
            total += (authentication.of(record) if is_moving else authentication).verified_term(table, key, record)
        except _NOT_OURS as error:
            raise StoreDamaged(path, f"a row of table {table} is not authentic ({error})") from None
    return total & SET_MODULUS_MASK


def read_meta(
    connection: apsw.Connection, path: Path, authentication: StateAuthentication
) -> tuple[StateMeta, StateAuthentication]:
    """Returns the verified meta record and the authenticator for its generation. Raises `StoreDamaged`."""
    rows = RowReader(connection, path, authentication)
    return rows.meta(), rows.authentication


def _check_types(values: Sequence[object]) -> None:
    """Raises TypeError for a caller's bug that would otherwise fail in SQLite or at a row's MAC, as damage does."""
    for value in values:
        if not isinstance(value, (int, bytes)):
            raise TypeError(f"rows are selected by integers and bytes, not by {type(value).__name__}")


def _end_of(prefix: bytes) -> bytes | None:
    """The smallest key above all keys with this prefix, or None if there is none."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else None
