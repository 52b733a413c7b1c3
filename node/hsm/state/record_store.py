"""An HSM node's database: the cluster's signed records (`Fact`), and local state about keys and members.

Everything is also held in memory, because key operations can't wait for the disk. Rows are encrypted under a key that
only this node has, so a stolen disk reveals nothing and modified rows are detected. (A row can be rolled back to an
older value, but the other members' newer records supersede it.)

A record's *place* is its sequence number in this store. Other members use it as their replication cursor.

    rows(tab, key, record)      record = nonce 12 ‖ AES-256-GCM of the row, AAD = tab u8 ‖ key

    1  facts                    kind u8 ‖ name → [place, fact]
    2  keys                     material name → `LocalKeyState`. A key with no fact awaits removal from the token
    3  places                   another member's id → the last place read from that member
    4  withheld                 name of a new KMIP object → 0. Hides the object until a second AZ has a copy
    5  set aside                kind u8 ‖ name → a fact set aside after a CA rotation (`set_aside.py`)

`write` runs in a worker thread, one call at a time. `remember` then updates the in-memory copy on the event loop.
"""

from bisect import bisect_right
from collections.abc import Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from pathlib import Path
from typing import Any, Final

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from msgspec import Struct

from keycluster.cluster.environment import Disk, Entropy
from keycluster.cluster.store.database import Database, Schema
from keycluster.cluster.store.errors import StoreDamaged, store_errors
from keycluster.cluster.store.structure import check_structure
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm import KEY_NAME_BYTES
from keycluster.cluster.wire.hsm_facts import Fact, FactKind
from keycluster.node.common.hsm_protocol.facts import RecordId, is_news, is_restriction

FILE_NAME: Final = "facts.db"
DAMAGED_NAME: Final = "damaged"
"""A marker beside the database, which has failed a verification. Only a running node knows which rows it has written,
so after a restart the same file would pass, and the member would serve without the lost keys and revocations."""
STORE_KEY_BYTES: Final = 32
NONCE_BYTES: Final = 12
REWRITTEN: Final = 1
"""The value in the database's header that says that no record was deleted or replaced since its last rewrite."""

_SCHEMA: Final = Schema(
    (
        "CREATE TABLE rows(tab INTEGER NOT NULL, key BLOB NOT NULL, record BLOB NOT NULL, PRIMARY KEY(tab, key))"
        " WITHOUT ROWID",
    )
)


class _Table(IntEnum):
    FACTS = 1
    KEYS = 2
    PLACES = 3
    WITHHELD = 4
    SET_ASIDE = 5


class LocalKeyState(Struct, frozen=True, array_like=True):
    """An HSM node's local bookkeeping for one version of a key's material. It isn't replicated.

    It tracks how many more AES-GCM encryptions this node may perform with the material, and which AZs have a copy.
    """

    left: int
    """Remaining encryption budget on this node, excluding reserved blocks."""
    azs: tuple[str, ...]
    """The AZs that are known to have the key on disk, sorted."""
    used: int = 0
    """Encryptions that this node has performed or reserved."""


@dataclass(frozen=True, slots=True)
class StoreUpdate:
    """The writes of one database transaction, which are synced to disk together."""

    records: Sequence[Fact] = ()
    erased: Sequence[RecordId] = ()
    keys: Mapping[bytes, LocalKeyState] = field(default_factory=dict)
    """New key states, by material name."""
    forgotten: Sequence[bytes] = ()
    """Names of the key materials whose `LocalKeyState` rows are to be deleted."""
    places: Mapping[NodeId, int] = field(default_factory=dict)
    withheld: Sequence[bytes] = ()
    """Names of the new KMIP objects in `records` that clients must not see until another AZ has a copy. A later update
    that writes the record without listing it here makes it visible."""
    set_aside: Sequence[Fact] = ()
    settled: Sequence[RecordId] = ()
    """The ids of records to remove from those that await the officer's decision after a rotation."""


class RecordStore:
    """The database of signed records, with an in-memory copy. Create it with `open`; the caller must close it."""

    def __init__(self, database: Database, key: bytes, entropy: Entropy) -> None:
        self.database = database
        self._cipher = AESGCM(key)
        self._entropy = entropy
        self._records: dict[FactKind, dict[bytes, tuple[int, Fact]]] = {kind: {} for kind in FactKind}
        self._order: list[tuple[int, RecordId]] = []
        """Local sequence numbers with their records' ids, in ascending order. A rewritten record gets a new number, and
        readers skip its old entry until `_compact_order` drops it."""
        self.keys: dict[bytes, LocalKeyState] = {}
        self.places: dict[NodeId, int] = {}
        self.withheld: set[bytes] = set()
        self.restrictions: dict[bytes, set[bytes]] = {}
        """The names of restriction records, even erased ones, by the prefix that identifies the permission."""
        self.set_aside: dict[RecordId, Fact] = {}
        self._nonces: dict[tuple[int, bytes], bytes] = {}
        """The nonce of each committed row. It identifies the row's version, so a verification finds lost writes."""
        self._load()

    @classmethod
    def open(cls, folder: Path, *, key: bytes, disk: Disk, entropy: Entropy) -> RecordStore:
        """Opens the database, creating it if necessary. Blocking. Raises `StoreError`."""
        path = folder / FILE_NAME
        if disk.size(folder / DAMAGED_NAME):
            raise StoreDamaged(path, f"it has failed a verification, as {folder / DAMAGED_NAME} records")
        if not disk.size(path):
            Database.create(disk, path, _SCHEMA, lambda _connection: None)
        database = Database.open(disk, path, _SCHEMA)
        try:
            with store_errors(path):
                # No set hash proves that all rows are there, so only damage outside their pages can be repaired.
                check_structure(database.writer, path, table="rows")
            store = cls(database, key, entropy)
            database.repair()
        except BaseException:
            database.close()
            raise
        return store

    def verification(self) -> Generator[None]:
        """Verifies in steps that the file has exactly the committed rows. Raises `StoreDamaged`.

        The first step checks the file's structure, and blocks. Each later step verifies one row.
        """
        with self.database.checked_commit(_SCHEMA, self._nonces.copy) as (connection, expected):
            yield
            for table, key, sealed in connection.execute("SELECT tab, key, record FROM rows"):
                self._open(table, key, sealed)
                if expected.pop((table, key), None) != sealed[:NONCE_BYTES]:
                    raise StoreDamaged(self.database.path, f"a row of table {table} is outdated")
                yield
            if expected:
                raise StoreDamaged(self.database.path, "some of its rows are missing")

    def close(self) -> None:
        self.database.close()

    # Reads, on the event loop.

    def get(self, kind: FactKind, name: bytes) -> Fact | None:
        known = self._records[kind].get(name)
        return None if known is None else known[1]

    def of(self, kind: FactKind) -> Iterator[Fact]:
        return (record for _, record in self._records[kind].values())

    def is_withheld(self, record: Fact) -> bool:
        return record.kind is FactKind.OBJECT and record.name in self.withheld

    @property
    def last_place(self) -> int:
        return self._order[-1][0] if self._order else 0

    def after(self, place: int) -> Iterator[tuple[int, Fact]]:
        """Yields each record whose local sequence number is above `place`, with that number, in order."""
        order = self._order  # `_compact_order` may replace the list while the caller waits between two records.
        for position in range(bisect_right(order, place, key=lambda entry: entry[0]), len(order)):
            came, (kind, name) = order[position]
            known = self._records[kind].get(name)
            if known is not None and known[0] == came:
                yield came, known[1]

    # Writes.

    def without_obsolete_set_aside(self, change: StoreUpdate) -> StoreUpdate:
        """Extends the database transaction `change` to delete the set-aside records that it makes obsolete.

        After a CA rotation, records that may come from an attacker with the old CA's key are set aside for manual
        review. There is nothing left to review once `change` stores the same record, a newer version of it, or its
        deletion.
        """
        if not (change.set_aside or (change.records and self.set_aside)):
            return change
        written = {(record.kind, record.name): record for record in change.records}
        materials = {_material(record) for record in change.records if record.kind is FactKind.KEY}

        def is_obsolete(record: Fact) -> bool:
            if record.kind is FactKind.KEY and _material(record) in materials:  # A peer has kept it under its own name.
                return True
            # Member records from different CAs aren't comparable (`adoption.is_undone`).
            return record.kind is not FactKind.MEMBER and not is_news(record, lambda *name: written.get(name))

        added = {(record.kind, record.name): record for record in change.set_aside}
        obsolete = [name for name, record in (self.set_aside | added).items() if is_obsolete(record)]
        return replace(change, settled=[*change.settled, *obsolete])

    def write(self, change: StoreUpdate) -> None:
        """Commits the change to disk. Blocking. Raises `StoreError`."""
        rows = {(table, key): self._seal(table, key, value) for table, key, value in self._rows_of(change)}
        with self.database.writing:
            with self.database.transaction() as connection:
                for row, sealed in rows.items():
                    if sealed is None:
                        connection.execute("DELETE FROM rows WHERE tab = ? AND key = ?", row)
                    else:
                        connection.execute("INSERT OR REPLACE INTO rows VALUES(?, ?, ?)", (*row, sealed))
                if any(row[0] in (_Table.FACTS, _Table.SET_ASIDE) and row in self._nonces for row in rows):
                    connection.pragma("user_version", 0)  # Removes `REWRITTEN`: the old record may hold a wrapped key.
            for row, sealed in rows.items():
                if sealed is None:
                    self._nonces.pop(row, None)
                else:
                    self._nonces[row] = sealed[:NONCE_BYTES]
        if self.database.wal_is_large:
            self.database.checkpoint()

    def _rows_of(self, change: StoreUpdate) -> Iterator[tuple[_Table, bytes, Any]]:
        """Yields the table, key and value of each database row that `change` writes. The value None means a deletion.

        If a row is yielded more than once, the last value applies.
        """
        for place, record in enumerate(change.records, self.last_place + 1):
            yield _Table.FACTS, _row_name((record.kind, record.name)), (place, record)
        for name in change.erased:
            yield _Table.FACTS, _row_name(name), None
        for material, state in change.keys.items():
            yield _Table.KEYS, material, state
        for material in change.forgotten:
            yield _Table.KEYS, material, None
        for node, place in change.places.items():
            yield _Table.PLACES, node.encode(), place
        for released in self._released(change):
            yield _Table.WITHHELD, released, None
        for withheld in change.withheld:
            yield _Table.WITHHELD, withheld, 0
        for record in change.set_aside:
            yield _Table.SET_ASIDE, _row_name((record.kind, record.name)), record
        for name in change.settled:
            yield _Table.SET_ASIDE, _row_name(name), None

    def remember(self, change: StoreUpdate) -> None:
        """Applies `change` to the in-memory copy of the database. Call this after `write` has committed `change`."""
        for place, record in enumerate(change.records, self.last_place + 1):
            self._index(place, record)
        for kind, erased in change.erased:
            self._records[kind].pop(erased, None)
        if len(self._order) > 2 * sum(map(len, self._records.values())):
            self._compact_order()
        self.keys.update(change.keys)
        for material in change.forgotten:
            self.keys.pop(material, None)
        self.places.update(change.places)
        self.withheld.difference_update(self._released(change))
        self.withheld.update(change.withheld)
        self.set_aside.update({(record.kind, record.name): record for record in change.set_aside})
        for name in change.settled:
            self.set_aside.pop(name, None)

    def _index(self, place: int, record: Fact) -> None:
        self._records[record.kind][record.name] = place, record
        self._order.append((place, (record.kind, record.name)))
        if is_restriction(record):
            self.restrictions.setdefault(record.name.rpartition(b"/")[0], set()).add(record.name)

    def _compact_order(self) -> None:
        """Drops the entries of rewritten and erased records."""
        # The last entry always stays. Otherwise its number would be reused, and peers would skip the new record.
        kept = {self.last_place, *(place for of_kind in self._records.values() for place, _ in of_kind.values())}
        self._order = [entry for entry in self._order if entry[0] in kept]

    def _released(self, change: StoreUpdate) -> list[bytes]:
        return [record.name for record in change.records if self.is_withheld(record)]

    def _load(self) -> None:
        with store_errors(self.database.path):
            rows: list[Any] = self.database.writer.execute("SELECT tab, key, record FROM rows").fetchall()
        for table, key, sealed in rows:
            content = self._open(table, key, sealed)
            self._nonces[table, key] = sealed[:NONCE_BYTES]
            if table == _Table.FACTS:
                self._index(*msgspec.msgpack.decode(content, type=tuple[int, Fact]))
            elif table == _Table.KEYS:
                self.keys[key] = msgspec.msgpack.decode(content, type=LocalKeyState)
            elif table == _Table.WITHHELD:
                self.withheld.add(key)
            elif table == _Table.SET_ASIDE:
                record = msgspec.msgpack.decode(content, type=Fact)
                self.set_aside[record.kind, record.name] = record
            else:
                self.places[NodeId(key.decode())] = msgspec.msgpack.decode(content, type=int)
        self._order.sort()

    def _seal(self, table: _Table, key: bytes, value: Any) -> bytes | None:
        if value is None:
            return None
        nonce = self._entropy.random_bytes(NONCE_BYTES)
        return nonce + self._cipher.encrypt(nonce, msgspec.msgpack.encode(value), bytes([table]) + key)

    def _open(self, table: int, key: bytes, record: bytes) -> bytes:
        try:
            return self._cipher.decrypt(record[:NONCE_BYTES], record[NONCE_BYTES:], bytes([table]) + key)
        except InvalidTag, TypeError, ValueError:
            raise StoreDamaged(self.database.path, f"a row of table {table} is corrupt, or isn't this node's") from None


def _material(key: Fact) -> tuple[bytes, bytes]:
    """Returns a value that identifies the key material in a record, regardless of which HSM node signed the record."""
    return key.name[:KEY_NAME_BYTES], key.content


def _row_name(name: RecordId) -> bytes:
    return bytes([name[0]]) + name[1]
