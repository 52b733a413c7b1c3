"""One SQLite database of a store: creation, opening, transactions, checkpoints and rewrites.

There are two kinds of connection. The *writer* is used by one worker thread at a time. *Readers* see only synced
commits and never wait for the writer. With a single shared connection, a read on the event loop would see uncommitted
rows and wait for the sync.

Opening a database takes four precautions:

- The file is dropped from the kernel's cache, so that the verification at start-up reads the disk.
- The WAL is scanned for damage before SQLite reads it (`wal.py`).
- The schema must be exactly ours: a trigger planted in the file would run inside our writes.
- The WAL is emptied, so that frames of a torn commit never follow newer ones.
"""

import errno
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import apsw

from keycluster.cluster.environment import Disk, FolderInUse
from keycluster.cluster.store.errors import (
    DiskFull,
    StoreDamaged,
    StoreError,
    StoreFailed,
    StoreLocked,
    store_errors,
    translated,
)
from keycluster.cluster.store.structure import check_structure, close_quietly, is_sound, rebuilt_copy, remove_database
from keycluster.cluster.store.wal import scan_wal

PAGE_BYTES = 4096  # SQLite's default since 3.12; checked when a store is opened.
WAL_PAGES_LARGE = 1_000  # 4 MiB. At this size a checkpoint is worth its two syncs. Also bounds the start-up scan.
BUSY_MS = 5_000  # Our own connections hold locks only briefly. This is the wait for another program's lock.
CACHE_KIB = 8_192
REWRITE_LEAVES_BYTES = (
    512 << 20
)  # With less free space, a node counts as full (`node/kms/upkeep/consensus/disk_space.py`).

_MARK_MODULUS = 1 << 31  # The header's `user_version` is a signed 32-bit integer.


@dataclass(frozen=True, slots=True)
class Schema:
    """The statements that create the tables, sorted by table name.

    They use SQLite's own spelling: `sqlite_schema` stores them verbatim, and `check_schema` compares them.
    """

    statements: tuple[str, ...]


class Database:
    """A locked SQLite database in WAL mode. `create` creates the file; `open` returns an instance to close later."""

    def __init__(
        self, disk: Disk, path: Path, schema: Schema, unlock: Callable[[], None], wal_pages_large: int
    ) -> None:
        self.path = path
        self.wal_pages = 0
        self.was_repaired = False
        """Whether `repair` has found damage."""
        self._wal_pages_large = wal_pages_large
        self._disk = disk
        self._unlock = unlock
        self._failed: StoreError | None = None
        self._checkpoint_at = wal_pages_large
        self.writing = threading.RLock()
        self._readers: list[apsw.Connection] = []
        self.writer = self._connect()
        try:
            check_schema(self.writer, path, schema)
            self.writer.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
            self.wal = disk.hold_wal(path)
        except BaseException:
            close_quietly(self.writer)
            raise

    @classmethod
    def create(cls, disk: Disk, path: Path, schema: Schema, fill: Callable[[apsw.Connection], None]) -> None:
        """Atomically creates the file with its tables and first rows, and its directory if necessary.

        Raises `StoreFailed` if the file exists, or `StoreLocked` if another process uses the directory.
        """
        with store_errors(path):
            disk.make_folder(path.parent)
            unlock = _lock(disk, path)
            try:
                if disk.size(path):
                    raise StoreFailed(path, "a store already exists")
                unfinished = _unfinished(path)
                remove_database(disk, unfinished)
                disk.write_at(unfinished, 0, b"")  # Mode 0600. SQLite would create the file with the umask's mode.
                _fill(disk, unfinished, schema, fill)
                disk.rename(unfinished, path)
            finally:
                unlock()

    @classmethod
    def open(cls, disk: Disk, path: Path, schema: Schema, *, wal_pages_large: int | None = None) -> Database:
        """Opens the database after the checks described at the top of this module.

        `wal_pages_large` is the WAL size in pages that triggers a checkpoint, 4 MiB by default. Raises `StoreDamaged`,
        `StoreFailed` or `StoreLocked`.
        """
        with store_errors(path):
            if not disk.size(path):
                raise StoreDamaged(path, "the file is missing or empty")
            unlock = _lock(disk, path)
            try:
                if disk.size(_unfinished(path)):  # A crash has interrupted a rewrite.
                    remove_database(disk, _unfinished(path))
                disk.evict(path)
                scan_wal(disk, path.with_name(path.name + "-wal"))
                return cls(disk, path, schema, unlock, wal_pages_large or WAL_PAGES_LARGE)
            except BaseException:
                unlock()
                raise

    def restore_wal(self) -> None:
        """Puts the WAL back if somebody has deleted it. Blocking. Raises `DiskFull` or `StoreFailed`."""
        if self.wal.is_lost():
            with self.writing, store_errors(self.path):
                try:
                    self.wal.restore()
                except OSError as error:  # A full disk is the usual reason for the deletion, which frees no space.
                    if error.errno in (errno.ENOSPC, errno.EDQUOT):
                        raise DiskFull(self.path, str(error)) from error
                    raise

    @contextmanager
    def connection(self) -> Iterator[apsw.Connection]:
        """Opens another connection for the block."""
        with self.writing:
            self.restore_wal()  # Or the connection would create an empty one, and read damage from it.
            connection = self._connect()
        try:
            yield connection
        finally:
            with self.writing:  # `restore_wal` must not redirect a descriptor that has been closed and reused.
                close_quietly(connection)

    def _connect(self) -> apsw.Connection:
        """Opens a connection, set up for durability and secrecy."""
        with store_errors(self.path):
            connection = apsw.Connection(str(self.path), flags=apsw.SQLITE_OPEN_READWRITE, vfs=self._disk.vfs)
            try:
                _set_up(connection, self.path)
            except BaseException:
                close_quietly(connection)
                raise
            connection.set_wal_hook(self._wal_written)
            return connection

    def connect_reader(self) -> apsw.Connection:
        """Opens a read-only connection. `close` closes it."""
        connection = self._connect()
        connection.pragma("query_only", True)
        self._readers.append(connection)
        return connection

    @contextmanager
    def checked_commit[T](self, schema: Schema, capture: Callable[[], T]) -> Iterator[tuple[apsw.Connection, T]]:
        """Opens the newest commit for a verification, and checks its schema and structure. Blocking.

        Yields a new connection, whose empty page cache hides no damage, and the result of `capture`. That is called
        between two writes, so the store's fields in memory describe the same commit. Raises `StoreDamaged`.
        """
        with self.connection() as connection, store_errors(self.path):
            with self.writing:
                connection.execute("BEGIN")
                check_schema(connection, self.path, schema)  # The first read pins the commit.
                captured = capture()
            check_structure(connection, self.path)
            yield connection, captured

    @contextmanager
    def transaction(self) -> Iterator[apsw.Connection]:
        """Runs the block in one synced transaction. An exception rolls it back and propagates.

        An `apsw.Error` is raised as a `StoreError`. After that the disk's content is unknown, so every later
        transaction raises the same error. The exception is `DiskFull`, which may be retried.
        """
        with self.writing:
            if self._failed is not None:
                raise self._failed
            self.restore_wal()
            try:
                self.writer.execute("BEGIN IMMEDIATE")
                try:
                    yield self.writer
                    self.writer.execute("COMMIT")
                except BaseException:
                    self._roll_back()
                    raise
            except StoreError as error:  # Already translated by the code that uses the connection.
                self._note(error)
                raise
            except apsw.Error as error:
                translation = translated(error, self.path)
                self._note(translation)
                raise translation from error

    def _note(self, error: Exception) -> None:
        if isinstance(error, StoreError) and not isinstance(error, DiskFull):
            self._failed = error

    def replace_content(self, source: apsw.Connection) -> None:
        """Replaces the whole content with that of `source`, in one synced transaction.

        A reader with an open transaction keeps seeing the commit at which that transaction began.
        """
        with self.writing:
            if self._failed is not None:
                raise self._failed
            self.restore_wal()
            try:
                _copy_pages(self.writer, source)
            except apsw.FullError as error:
                raise DiskFull(self.path, str(error)) from error
            except apsw.BusyError as error:
                raise StoreLocked(self.path.parent) from error
            except apsw.Error as error:
                self._failed = StoreFailed(self.path, f"{type(error).__name__}: {error}")
                raise self._failed from error
            # SQLite doesn't treat the end of a backup as a commit, so it doesn't call `_wal_written`.
            self.wal_pages = self._disk.size(self.path.with_name(self.path.name + "-wal")) // PAGE_BYTES

    def rebuild_from(self, source: apsw.Connection, *, mark: int | None = None) -> None:
        """Like `replace_content`, but copies only the rows of `source`, not its pages (`structure.py`).

        A plain VACUUM would hold the whole database in memory, or in a file outside the data directory.
        """
        with self.writing, store_errors(self.path):
            with rebuilt_copy(self._disk, source, _unfinished(self.path)) as copy:
                check_structure(copy, self.path)  # Rows that were out of order are copied out of order.
                if mark is not None:
                    copy.pragma("user_version", mark % _MARK_MODULUS)
                self.replace_content(copy)
            self._disk.remove(_unfinished(self.path))

    def repair(self) -> None:
        """Rebuilds the file if its structure is damaged. Call it after verifying the rows, before any write. Blocking.

        Refusing the file could stop a whole region: releases before 0.5.0 copied such damage to every node that joined.
        """
        with self.writing, store_errors(self.path):
            if not is_sound(self.writer):
                self.rebuild_from(self.writer)
                self.empty_wal()
                self.was_repaired = True

    def rewrite(self, mark: int) -> None:
        """Rebuilds the file without any trace of deleted rows, and stores `mark` in its header. Blocks other writes.

        The old pages are gone once the WAL has been emptied. Raises `DiskFull`, with the content unchanged.
        """
        self.rebuild_from(self.writer, mark=mark)

    def fits_rewrite(self) -> bool:
        """Whether the disk has space for a rewrite's copy and WAL, and for the node's other writes. Blocking."""
        with self.writing, store_errors(self.path):
            size: int = self.writer.pragma("page_count") * PAGE_BYTES
            return self._disk.free(self.path.parent) >= 2 * size + REWRITE_LEAVES_BYTES

    def has_mark(self, mark: int) -> bool:
        """Whether the last `rewrite` stored this mark. A file that was never rewritten has the mark 0. Blocking."""
        with self.writing, store_errors(self.path):
            return bool(self.writer.pragma("user_version") == mark % _MARK_MODULUS)

    def checkpoint(self) -> None:
        """Copies commits from the WAL into the database file, as far as open read transactions allow, and syncs it.

        Once everything is copied and no reader uses the WAL, the next commit overwrites the WAL from its start.
        """
        with self.writing, store_errors(self.path):
            self.writer.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_PASSIVE)
            self._checkpoint_at = self.wal_pages + self._wal_pages_large

    def empty_wal(self) -> bool:
        """Checkpoints all commits and truncates the WAL. Returns False if a reader that uses the WAL prevents it."""
        with self.writing, store_errors(self.path):
            self.writer.set_busy_timeout(0)
            try:
                self.writer.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
            except apsw.BusyError:
                return False
            finally:
                self.writer.set_busy_timeout(BUSY_MS)
            self._wal_written(self.writer, "", 0)
            return True

    @property
    def wal_is_large(self) -> bool:
        """Whether a checkpoint is worth its cost.

        After a checkpoint that could not free the WAL because a reader still used it, this stays false until the WAL
        has grown by another `wal_pages_large`.
        """
        return self.wal_pages >= self._checkpoint_at

    def close(self) -> None:
        """Closes the database and releases its lock. Idempotent.

        SQLite checkpoints and removes the WAL when the last connection closes.
        """
        with self.writing:
            self.wal.close()
            for connection in (*self._readers, self.writer):
                close_quietly(connection)
            self._unlock()
            self._unlock = _nothing

    def _wal_written(self, _connection: apsw.Connection, _name: str, pages: int) -> int:
        if pages < self.wal_pages:  # The WAL was restarted.
            self._checkpoint_at = self._wal_pages_large
        self.wal_pages = pages
        return apsw.SQLITE_OK

    def _roll_back(self) -> None:
        # After some errors (disk full, I/O) SQLite has already rolled back by itself.
        if self.writer.in_transaction:
            self.writer.execute("ROLLBACK")


def connect_read_only(path: Path, vfs: str | None = None) -> apsw.Connection:
    """Opens a database that another process has already opened and checked. The caller closes the connection."""
    connection = apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY, vfs=vfs)
    connection.set_busy_timeout(BUSY_MS)
    connection.pragma("trusted_schema", False)
    connection.pragma("cell_size_check", True)
    connection.pragma("cache_size", -CACHE_KIB)
    return connection


def _copy_pages(target: apsw.Connection, source: apsw.Connection) -> None:
    """Copies all pages in one step: one read transaction at the source, one write transaction at the target."""
    backup = target.backup("main", source, "main")
    try:
        backup.step()  # Also commits at the target.
    finally:
        with suppress(apsw.Error):  # An error that `step` raised is more informative.
            backup.close(True)


def check_schema(connection: apsw.Connection, path: Path, schema: Schema) -> None:
    """Raises `StoreDamaged` unless the database has exactly the tables of `schema`: no index, view or trigger."""
    found = connection.execute("SELECT sql FROM sqlite_schema ORDER BY name").fetchall()
    if found != [(statement,) for statement in schema.statements]:
        raise StoreDamaged(path, "its schema is not Keycluster's")


def _fill(disk: Disk, path: Path, schema: Schema, fill: Callable[[apsw.Connection], None]) -> None:
    connection = apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE, vfs=disk.vfs)
    try:
        _set_up(connection, path)
        with connection:
            for statement in schema.statements:
                connection.execute(statement)
            fill(connection)
        # Moves everything into the file that is about to be renamed. Closing would do that too, but hide a failure.
        connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
    finally:
        close_quietly(connection)


def _set_up(connection: apsw.Connection, path: Path) -> None:
    connection.set_busy_timeout(BUSY_MS)
    connection.pragma("trusted_schema", False)
    connection.pragma("cell_size_check", True)
    mode = connection.pragma("journal_mode", "WAL")
    if mode != "wal":
        # Without shared memory SQLite silently stays in another mode, in which readers and the writer block each other.
        raise StoreFailed(path, f"the file system doesn't support write-ahead logging (journal_mode is {mode})")
    if connection.pragma("page_size") != PAGE_BYTES:
        raise StoreDamaged(path, "its page size is wrong")
    connection.pragma("synchronous", "FULL")
    connection.pragma("secure_delete", True)
    # Otherwise a statement that modifies more than 16 pages writes its rollback journal to a file in /var/tmp.
    connection.pragma("temp_store", "MEMORY")
    connection.pragma("wal_autocheckpoint", 0)
    connection.pragma("journal_size_limit", 4 * WAL_PAGES_LARGE * PAGE_BYTES)
    connection.pragma("cache_size", -CACHE_KIB)


def _lock(disk: Disk, path: Path) -> Callable[[], None]:
    try:
        return disk.lock(path.with_name("lock"))
    except FolderInUse:
        raise StoreLocked(path.parent) from None


def _unfinished(path: Path) -> Path:
    return path.with_name(path.name + ".unfinished")


def _nothing() -> None:
    pass
