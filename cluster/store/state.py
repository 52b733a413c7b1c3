"""The applied key state: rows in SQLite, changed only by committed entries.

Invariant: rows, applied index, membership and set hash on disk always belong to the same index, because each batch of
entries changes all of them in one transaction. Reads go through the *view*, which stays at one commit until `refresh`
moves it to the newest. So handlers and caches see exactly one index.

The view holds a read transaction open, and SQLite can restart a WAL only if no reader uses it. So `apply` checkpoints a
large WAL *before* it writes, while the view is at the newest commit and everything can be copied. Then it ends the
view's transaction and begins another at that same commit, which is now read from the database file instead of the WAL.
The view's content doesn't change.

Threads: `apply`, `install_snapshot`, `move_to`, `rewrite` and checkpoints run in worker threads, one at a time.
`write_snapshot` and `verify` may run concurrently with them. `refresh` and the view are used inline on the event loop.
"""

import threading
from collections.abc import Callable, Generator, Sequence, Set
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import apsw
import msgspec

from keycluster.cluster.environment import Disk
from keycluster.cluster.invariant import require
from keycluster.cluster.raft.messages import Entry, EntryKind, Membership, SnapshotMeta, decode_membership_entry
from keycluster.cluster.store import snapshot
from keycluster.cluster.store.authentication import (
    RECORD_HEAD_BYTES,
    StateAuthentication,
    StateKeys,
)
from keycluster.cluster.store.database import Database
from keycluster.cluster.store.errors import SnapshotRefused, StoreDamaged, store_errors, translated
from keycluster.cluster.store.rows import (
    SCHEMA,
    RowReader,
    StateMeta,
    encode_meta,
    read_meta,
)
from keycluster.cluster.store.structure import check_structure, is_sound
from keycluster.cluster.store.transaction import BulkTx, StateTx, UndoNeeded
from keycluster.cluster.store.verification import SumElsewhere, check_sum, verified_terms, verify_state
from keycluster.cluster.types import LogIndex, NodeId, Term

FILE_NAME = "state.db"
COPY_LEAVES_BYTES = 1 << 30  # Free space that must remain after a snapshot; less if the state itself is smaller.
DIGESTS_KEPT = 4_096  # Number of recent indexes whose digests are kept. Peers compare only recent ones.
_BEHIND_ALL = (2**32 - 1, b"")  # Migration cursor once all rows are rewritten and only verification remains.


@dataclass(frozen=True, slots=True)
class AppliedBatch[T]:
    """The result of applying a batch."""

    index: LogIndex
    results: tuple[T | None, ...]  # One per entry. None for LEADER entries, for which `apply_one` isn't called.
    touched: Set[tuple[int, bytes]]  # Rows put or deleted, by table and key.


class StateView:
    """The state at exactly `applied_index`. Only `StateStore.refresh` moves it."""

    def __init__(self, connection: apsw.Connection, path: Path, authentication: StateAuthentication) -> None:
        """Internal: only `StateStore` creates a view."""
        self._connection = connection
        self._path = path
        self._rows = RowReader(connection, path, authentication)
        self._lock = threading.Lock()  # The worker thread calls `repin` after a checkpoint, perhaps during a read.
        self._meta: StateMeta
        self._digest: bytes | None
        self._pin()

    @property
    def applied_index(self) -> LogIndex:
        return self._meta.applied_index

    @property
    def applied_term(self) -> Term:
        return self._meta.applied_term

    @property
    def membership(self) -> Membership:
        """The Raft membership at `applied_index`."""
        return self._meta.membership

    @property
    def last_leader(self) -> NodeId | None:
        """The leader named by the newest applied LEADER entry."""
        return self._meta.last_leader

    @property
    def snapshot_meta(self) -> SnapshotMeta:
        return self._meta.snapshot

    @property
    def digest(self) -> bytes:
        """HMAC(sum, index): equal on all replicas that have the same rows at this index, under one generation."""
        with self._lock:
            if self._digest is None:
                authentication, meta = self._rows.authentication, self._meta
                total = authentication.open_sum(meta.sealed_sum, meta.applied_index)
                self._digest = _digest(authentication, meta, total, meta.applied_index)
            return self._digest

    @property
    def generation(self) -> int:
        """The domain key generation that authenticates all rows, or 0 while they are migrating to another one."""
        with self._lock:
            return self._rows.authentication.generation if self._meta.unmoved is None else 0

    def get(self, table: int, key: bytes) -> bytes | None:
        """The row's value, or None if there is no such row. Raises `StoreDamaged` if it isn't authentic."""
        with self._lock:
            return self._rows.get(table, key)

    def scan(
        self, table: int, *, prefix: bytes = b"", after: bytes | None = None, limit: int
    ) -> list[tuple[bytes, bytes]]:
        """Up to `limit` pairs (key, value) of keys that begin with `prefix` and come after `after`, in byte order."""
        with self._lock:
            return self._rows.scan(table, prefix=prefix, after=after, limit=limit)

    def peek(
        self, table: int, *, index: int, prefix: bytes, after: bytes, limit: int, bytes_max: int
    ) -> list[tuple[bytes, bytes]]:
        """Reads rows through an index without authenticating them: see `RowReader.peek`."""
        with self._lock:
            return self._rows.peek(table, index=index, prefix=prefix, after=after, limit=limit, bytes_max=bytes_max)

    def count(self, table: int) -> int:
        """Returns the number of rows in the table, in linear time."""
        with self._lock:
            return self._rows.count(table)

    def repin(self) -> None:
        """Ends the read transaction and begins another at the newest commit."""
        with self._lock:
            self._pin()

    def _pin(self) -> None:
        try:
            if self._connection.in_transaction:
                self._connection.execute("COMMIT")
            self._connection.execute("BEGIN")
        except apsw.Error as error:
            raise translated(error, self._path) from error
        self._meta = self._rows.meta()  # BEGIN alone doesn't pin a commit; the first read does.
        self._digest = None


class StateStore:
    """The state database: applies entries, and writes and installs snapshots. Use `create` or `open` to get one."""

    def __init__(
        self, disk: Disk, database: Database, authentication: StateAuthentication, meta: StateMeta, total: int
    ) -> None:
        """Internal: use `open`."""
        self._disk = disk
        self.database = database
        self._path = database.path
        self._authentication = authentication
        self._meta = meta
        self._total = total
        self._digests: dict[LogIndex, bytes] = {}
        self._note_digests([(meta.applied_index, _digest(authentication, meta, total, meta.applied_index))])
        self.view = StateView(database.connect_reader(), self._path, authentication)

    @classmethod
    def create(
        cls, disk: Disk, folder: Path, keys: StateKeys, *, membership: Membership, base: SnapshotMeta | None = None
    ) -> StateStore:
        """Creates and opens an empty state. Raises `StoreFailed` if one exists.

        It begins at index 0 with `membership`, or, if `base` is given, at `base` with that snapshot's membership.
        """
        authentication = StateAuthentication(keys)
        start = base or SnapshotMeta(LogIndex(0), Term(0), membership, None)
        sealed = authentication.seal_sum(0, start.index)
        meta = StateMeta(start.index, start.term, start.membership, start.last_leader, start.index, sealed)

        def fill(connection: apsw.Connection) -> None:
            connection.execute("INSERT INTO meta VALUES (1, ?)", (authentication.seal_meta(encode_meta(meta)),))

        Database.create(disk, folder / FILE_NAME, SCHEMA, fill)
        return cls.open(disk, folder, keys)

    @classmethod
    def exists(cls, disk: Disk, folder: Path) -> bool:
        return disk.size(folder / FILE_NAME) > 0

    @classmethod
    def open(
        cls,
        disk: Disk,
        folder: Path,
        keys: StateKeys,
        *,
        wal_pages_large: int | None = None,
        sum_elsewhere: SumElsewhere | None = None,
    ) -> StateStore:
        """Opens the state, verifies every row and the set hash, and repairs damage that spared the rows. Blocking.

        Raises `StoreDamaged`, `StoreFailed` or `StoreLocked`.
        """
        database = Database.open(disk, folder / FILE_NAME, SCHEMA, wal_pages_large=wal_pages_large)
        try:
            authentication = StateAuthentication(keys)
            with store_errors(database.path):
                meta, total = verify_state(database.writer, database.path, authentication, sum_elsewhere)
                _, authentication = read_meta(database.writer, database.path, authentication)
                database.repair()
                return cls(disk, database, authentication, meta, total)
        except BaseException:
            database.close()
            raise

    @property
    def installed_index(self) -> LogIndex:
        """The index of the snapshot that this state was installed from, or 0 if there was none."""
        return self._meta.installed_index

    def refresh(self) -> None:
        """Moves the view to the newest commit. Quick: call it on the event loop."""
        self.view.repin()

    def apply[T](self, entries: Sequence[Entry], apply_one: Callable[[StateTx, Entry], T]) -> AppliedBatch[T]:
        """Applies a batch of entries in one synced transaction. Blocking.

        The entries must follow the applied index without a gap. `apply_one` is called for COMMAND and MEMBERSHIP
        entries, in order. An exception from it rolls back the whole batch and propagates. So `apply_one` must itself
        catch failures that are deterministic, and undo their changes with `StateTx.savepoint`.
        """
        return self._apply(entries, apply_one, StateTx)

    def apply_bulk[T](self, entries: Sequence[Entry], apply_one: Callable[[StateTx, Entry], T]) -> tuple[T | None, ...]:
        """Like `apply`, but returns only the results, and its memory doesn't grow with the number of rows written.

        If a savepoint has writes to undo, the batch is rolled back and repeated by `apply`, without that bound.
        """
        try:
            return self._apply(entries, apply_one, BulkTx).results
        except UndoNeeded:
            return self.apply(entries, apply_one).results

    def _apply[T](
        self, entries: Sequence[Entry], apply_one: Callable[[StateTx, Entry], T], tx_type: type[StateTx]
    ) -> AppliedBatch[T]:
        require(bool(entries), "an empty batch")
        with self.database.writing:
            self.checkpoint_if_large()
            with self.database.transaction() as connection:
                batch: _Batch[T] = _Batch(
                    tx_type(connection, self._path, self._authentication, self._total), self._meta
                )
                for entry in entries:
                    batch.apply(entry, apply_one, self._authentication)
                batch.tx.flush()
                meta = batch.meta(self._authentication)
                _put_meta(connection, meta, self._authentication)
            self._meta, self._total = meta, batch.tx.total
            self._note_digests(batch.digests)
        return AppliedBatch(meta.applied_index, tuple(batch.results), batch.tx.touched)

    def move_to(self, generation: int) -> None:
        """Migrates one batch of rows to `generation`, which must be in the node's sealed file. Blocking.

        Repeat until the view reports that `generation`. No value changes. If a migration to a newer generation has
        begun, that one continues instead. Raises `StoreDamaged`.
        """
        with self.database.writing:
            authentication = self._authentication.under(max(generation, self._authentication.generation))
            start = self._meta.unmoved if authentication is self._authentication else (0, b"")
            if start is None:
                return
            self._move(authentication, start, then=_BEHIND_ALL)
            if self._meta.unmoved != _BEHIND_ALL:
                return
        # A row that the disk has lost leaves its old term in the sum. Before region version 5, all healthy members
        # would stop if a leader sent that digest. So no digest is published until the sum is verified.
        self.verify()
        with self.database.writing:
            if self._meta.unmoved == _BEHIND_ALL:  # A snapshot may have been installed meanwhile.
                self._move(self._authentication, _BEHIND_ALL, then=None)

    def _move(
        self, authentication: StateAuthentication, start: tuple[int, bytes], *, then: tuple[int, bytes] | None
    ) -> None:
        """Re-authenticates a batch of rows under a new domain key. `then` is the cursor to store after the last row."""
        self.checkpoint_if_large()
        with self.database.transaction() as connection:
            tx = StateTx(connection, self._path, authentication, self._total)
            unmoved = tx.rewrite_from(start) or then
            tx.flush()
            sealed_sum = authentication.seal_sum(tx.total, self._meta.applied_index)
            meta = msgspec.structs.replace(self._meta, sealed_sum=sealed_sum, unmoved=unmoved)
            _put_meta(connection, meta, authentication)
        self._authentication, self._meta, self._total = authentication, meta, tx.total
        if self.view.applied_index == meta.applied_index:  # Otherwise a `refresh` is imminent.
            self.view.repin()

    def digest_at(self, index: LogIndex) -> bytes | None:
        """HMAC(sum, index) at a recent index. None if the index is too old or not applied yet."""
        return self._digests.get(index)

    @property
    def wal_is_large(self) -> bool:
        """Whether the WAL is large enough for `checkpoint_if_large` to checkpoint it."""
        return self.database.wal_is_large

    def checkpoint_if_large(self) -> bool:
        """Checkpoints a large WAL so that the next batch can restart it. Blocking.

        Does nothing while the view is behind the newest commit. `apply` calls this first; call it yourself when no more
        entries are being applied. Returns whether it did anything.
        """
        with self.database.writing:
            # A view at the newest commit stays there: it only moves forwards, and `writing` keeps others from
            # committing. So `repin` changes the file that it reads from, not its content.
            if not self.database.wal_is_large or self.view.applied_index != self._meta.applied_index:
                return False
            self.database.checkpoint()
            self.view.repin()
            return True

    def scrub(self) -> bool:
        """Empties the WAL, so that no deleted or replaced row remains in it. Blocking.

        Returns False if it can't: the view is behind the newest commit, or a snapshot is being written.
        """
        with self.database.writing:
            if self.view.applied_index != self._meta.applied_index:
                return False
            self.database.checkpoint()
            self.view.repin()  # Now it reads from the database file.
            return self.database.empty_wal()

    def rewrite(self, mark: int) -> None:
        """Rebuilds the file (`Database.rewrite`). The old pages remain until the next `scrub`. Blocking."""
        with self.database.writing:
            self.database.rewrite(mark)
            if self.view.applied_index == self._meta.applied_index:  # Otherwise a `refresh` is imminent.
                self.view.repin()

    def write_snapshot(self, path: Path) -> SnapshotMeta:
        """Writes a snapshot of the newest commit to `path`. Blocking, but doesn't delay a concurrent `apply`."""
        return snapshot.write_snapshot(self._disk, path, self.database, self._authentication)

    def check_snapshot(self, path: Path, meta: SnapshotMeta) -> None:
        """Verifies the rows and the structure of a snapshot that this store has written. Blocking.

        Raises `StoreDamaged` if the damage comes from the store, and `SnapshotRefused` if only the snapshot has it.
        """
        try:
            with snapshot.verified_snapshot(self._disk, path, meta, self._authentication) as (copy, _, _):
                check_structure(copy, path)
        except SnapshotRefused:
            self.verify()
            raise

    def fits_copy(self, folder: Path) -> bool:
        """Whether `folder` has space for a snapshot, plus headroom for concurrent writes. Blocking."""
        with store_errors(self._path):
            size = self._disk.size(self._path)
            return self._disk.free(folder) >= size + min(size, COPY_LEAVES_BYTES)

    def verify(self) -> None:
        """Runs a whole `verification`, which takes about 15 µs a row. Blocking. Raises `StoreDamaged`."""
        for _ in self.verification():
            pass

    def verification(self) -> Generator[None]:
        """Verifies the newest commit in steps, while `apply` may continue. Raises `StoreDamaged`.

        The first step checks the file's structure, and blocks. Each later step verifies one row.
        """
        with self.database.checked_commit(SCHEMA, lambda: self._meta) as (connection, written):
            meta, authentication = read_meta(connection, self._path, self._authentication)
            if encode_meta(meta) != encode_meta(written):
                raise StoreDamaged(self._path, f"it has lost the write of index {written.applied_index}")
            yield
            total = 0
            for term in verified_terms(connection, self._path, authentication, is_moving=meta.unmoved is not None):
                total += term
                yield
            check_sum(total, meta, self._path, authentication)

    def install_snapshot(
        self, path: Path, meta: SnapshotMeta, *, accept: Callable[[RowReader], None] | None = None
    ) -> None:
        """Atomically replaces the state with a snapshot's: a crash leaves either the old or the new. Blocking.

        Raises `SnapshotRefused`, and leaves the state unchanged, if the file fails verification or isn't the one that
        `meta` describes. The view shows the new state after the next `refresh`. The log must then be reset to `meta`
        (`recovery.py`). `accept` is called with the verified rows before anything is changed.
        """
        verified = snapshot.verified_snapshot(self._disk, path, meta, self._authentication)
        with verified as (source, new, total), self.database.writing:
            require(meta.index > self._meta.applied_index, f"snapshot {meta.index} is no news for {self._path}")
            if accept is not None:
                accept(RowReader(source, path, self._authentication))
            _, authentication = read_meta(source, path, self._authentication)
            if is_sound(source):
                self.database.replace_content(source)
            else:  # Releases before 0.5.0 copied damaged pages into their snapshots and backups.
                self.database.rebuild_from(source)
            self._authentication, self._meta, self._total = authentication, new, total
            self._digests = {}
            self._note_digests([(new.applied_index, _digest(authentication, new, total, new.applied_index))])

    def close(self) -> None:
        """Closes the database; the view can't be read any more. Idempotent."""
        self.database.close()

    def _note_digests(self, digests: Sequence[tuple[LogIndex, bytes]]) -> None:
        # The event loop may call `digest_at` meanwhile. That is safe: each step below leaves the dict consistent.
        for index, digest in digests:
            self._digests[index] = digest
            self._digests.pop(LogIndex(index - DIGESTS_KEPT), None)


class _Batch[T]:
    """The progress of one batch through the state: index, term, membership and results so far."""

    def __init__(self, tx: StateTx, before: StateMeta) -> None:
        self.tx = tx
        self.results: list[T | None] = []
        self.digests: list[tuple[LogIndex, bytes]] = []
        self._before = before
        self._index = before.applied_index
        self._term = before.applied_term
        self._membership = before.membership
        self._last_leader = before.last_leader

    def apply(
        self, entry: Entry, apply_one: Callable[[StateTx, Entry], T], authentication: StateAuthentication
    ) -> None:
        require(entry.index == self._index + 1, f"entry {entry.index} applied after {self._index}")
        require(entry.term >= self._term, f"entry {entry.index} of term {entry.term} applied after term {self._term}")
        self._index, self._term = entry.index, entry.term
        if entry.kind is EntryKind.LEADER:
            self._last_leader = NodeId(entry.payload.decode())
            self.results.append(None)
        else:
            if entry.kind is EntryKind.MEMBERSHIP:
                self._membership = decode_membership_entry(entry.payload).membership
            self.results.append(apply_one(self.tx, entry))
        self.digests.append((self._index, _digest(authentication, self._before, self.tx.total, self._index)))

    def meta(self, authentication: StateAuthentication) -> StateMeta:
        return msgspec.structs.replace(
            self._before,
            applied_index=self._index,
            applied_term=self._term,
            membership=self._membership,
            last_leader=self._last_leader,
            sealed_sum=authentication.seal_sum(self.tx.total, self._index),
        )


def _put_meta(connection: apsw.Connection, meta: StateMeta, authentication: StateAuthentication) -> None:
    connection.execute("UPDATE meta SET record = ? WHERE id = 1", (authentication.seal_meta(encode_meta(meta)),))


def _digest(authentication: StateAuthentication, meta: StateMeta, total: int, index: LogIndex) -> bytes:
    """Returns the state's digest, or b"" while rows are migrating to a new domain key and peers can't compare it."""
    return authentication.set_digest(total, index) if meta.unmoved is None else b""


def read_unverified(disk: Disk, folder: Path, table: int, key: bytes) -> bytes | None:
    """Returns one row's value without verifying it, or None if there is no such row. Blocking.

    Use this only for the row that is needed to obtain the verification keys themselves. Raises `StoreDamaged`,
    `StoreFailed` or `StoreLocked`.
    """
    with closing(Database.open(disk, folder / FILE_NAME, SCHEMA)) as database, store_errors(database.path):
        select = "SELECT record FROM rows WHERE tab = ? AND key = ?"
        rows = database.writer.execute(select, (table, key)).fetchall()
    if not rows:
        return None
    record = rows[0][0]
    if not isinstance(record, bytes):
        raise StoreDamaged(database.path, f"a row of table {table} is malformed")
    return record[RECORD_HEAD_BYTES:]
