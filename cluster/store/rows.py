"""Rows of the state database: the schema and authenticated reads.

A row is (table, key) → record. The record's MAC covers table and key too (`authentication.py`). Tables are plain
numbers here; `cluster/schema/records.py` gives them a meaning.

An absent row has no MAC, yet its absence may grant something: a session without a revocation is valid. So each read
that finds nothing, or finds the end of a range, verifies the rows on both sides of the gap (`RowReader._verify_gap`).

No read can detect a page whose remaining rows are all authentic and in order: an older version of the page, or one
whose count of rows has become lower. The set hash reveals these (`verification.py`).
"""

import struct
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any

import apsw
import msgspec

from keycluster.cluster.raft.messages import Membership, SnapshotMeta
from keycluster.cluster.store.authentication import NotAuthentic, StateAuthentication
from keycluster.cluster.store.database import Schema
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

# Errors for a row that this code didn't write. The last two come from values of another type or out of range.
NOT_OURS = (NotAuthentic, TypeError, struct.error)

_GET = "SELECT record FROM rows WHERE tab = ? AND key = ?"
_ALL_FROM = "SELECT tab, key, record FROM rows WHERE (tab, key) >= (?, ?) ORDER BY tab, key LIMIT ?"
_SCAN = "SELECT key, record FROM rows WHERE tab = ? AND key >= ? ORDER BY key LIMIT ?"
_SCAN_BELOW = "SELECT key, record FROM rows WHERE tab = ? AND key >= ? AND key < ? ORDER BY key LIMIT ?"
_COUNT_BACK = "SELECT key FROM rows WHERE tab = ? AND key <= ? ORDER BY key DESC LIMIT 1 OFFSET ?"
# Damage can turn a row's table or key into NULL, and SQLite would skip that row because no comparison is true for it.
# So this condition comes first, and aborts the statement with an integer overflow: a query has no RAISE.
_WELL_TYPED = "iif(typeof(tab) = 'integer' AND typeof(key) = 'blob', 1, abs(-9223372036854775808))"
# The nearest row on each side of a place, and whether one step from that row leads back across the place.
_NEIGHBOURS = f"""
SELECT * FROM (
    SELECT tab, key, record, (
        SELECT (tab, key) >= (?1, ?2) FROM rows WHERE (tab, key) >= (below.tab, below.key)
        ORDER BY tab, key LIMIT 1 OFFSET 1
    ) FROM rows AS below WHERE {_WELL_TYPED} AND (tab, key) < (?1, ?2) ORDER BY tab DESC, key DESC LIMIT 1
) UNION ALL SELECT * FROM (
    SELECT tab, key, record, (
        SELECT (tab, key) < (?1, ?2) FROM rows WHERE (tab, key) <= (above.tab, above.key)
        ORDER BY tab DESC, key DESC LIMIT 1 OFFSET 1
    ) FROM rows AS above WHERE {_WELL_TYPED} AND (tab, key) >= (?1, ?2) ORDER BY tab, key LIMIT 1
)"""  # noqa: S608  # It is built from constants.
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
        if not found:
            self._verify_gap(table, key, key + b"\0")
            return None
        return self._open(table, key, found[0][0])

    def read(self, table: int, key: bytes) -> tuple[bytes, StateAuthentication] | None:
        """Like `get`, but also returns the authenticator for the row's generation."""
        found = self._select(_GET, (table, key))
        if not found:
            self._verify_gap(table, key, key + b"\0")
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
        rows = [(key, self._open(table, key, record)) for key, record in found]
        if rows:
            self._verify_gap(table, start, rows[0][0])
            self._verify_consecutive(table, [key for key, _ in rows])
        if len(rows) < limit:
            self._verify_gap(table, rows[-1][0] + b"\0" if rows else start, end)
        return rows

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

    def _verify_gap(self, table: int, start: bytes, end: bytes | None) -> None:
        """Raises `StoreDamaged` unless the table has no key from `start` up to, but not including, `end`.

        An `end` of None is the end of the table. A B-tree search can miss a row for two reasons (security.md, 5):

        - A damaged row misleads a comparison. The binary search then ends next to that row, whose MAC fails.
        - A damaged pointer leads to another row or page. The search ends next to an authentic row that belongs
          elsewhere. A new search for that row finds it in its true place, where no step leads back across the gap.
        """
        for tab, key, record, leads_back in self._select(_NEIGHBOURS, (table, start)):
            self._open(tab, key, record)
            is_in_gap = tab == table and start <= key and (end is None or key < end)
            if is_in_gap or leads_back == 0:  # It is None at either end of the database.
                raise self._disordered(table)

    def _verify_consecutive(self, table: int, keys: Sequence[bytes]) -> None:
        """Raises `StoreDamaged` if a damaged pointer has made a scan jump.

        A jump backwards breaks the order. After a jump forwards, counting back from the last key misses the first.
        """
        if len(keys) > 1 and (
            any(one >= following for one, following in pairwise(keys))
            or self._select(_COUNT_BACK, (table, keys[-1], len(keys) - 1)) != [(keys[0],)]
        ):
            raise self._disordered(table)

    def _disordered(self, table: int) -> StoreDamaged:
        return StoreDamaged(self._path, f"rows of table {table} are out of order")

    def _select(self, statement: str, values: Sequence[int | bytes]) -> list[Any]:
        _check_types(values)
        try:
            return self._cursor.execute(statement, values).fetchall()
        except READ_ERRORS as error:
            raise translated(error, self._path) from error

    def _open(self, table: int, key: bytes, record: bytes) -> bytes:
        try:
            return self.authentication.of(record).open_row(table, key, record)
        except NOT_OURS as error:
            raise not_authentic(self._path, table, error) from None


def not_authentic(path: Path, table: object, error: Exception) -> StoreDamaged:
    """Returns the error for a row that failed verification. A `table` that isn't a number may hold row content."""
    row = f"a row of table {table}" if isinstance(table, int) else "a row"
    return StoreDamaged(path, f"{row} is not authentic ({error})")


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
