"""Checks the structure of a SQLite file, and copies its rows without that structure.

MACs cover rows, but not the B-tree or the list of free pages. If a flipped bit puts a page that is in use on that list,
every row still verifies, until a later write reuses the page. A copy of the pages would inherit that damage. It would
also inherit deleted rows: `secure_delete` misses the copies that rebalancing leaves in the unused parts of pages.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import apsw

from keycluster.cluster.environment import Disk
from keycluster.cluster.store.errors import StoreDamaged


def is_sound(connection: apsw.Connection, *, table: str | None = None) -> bool:
    """Whether the file passes SQLite's integrity check. With `table`, only that table's pages are checked. Blocking."""
    try:
        return bool(connection.pragma("integrity_check", table or 1) == "ok")  # 1: stop at the first fault.
    except apsw.CorruptError:
        return False


def check_structure(connection: apsw.Connection, path: Path, *, table: str | None = None) -> None:
    """Raises `StoreDamaged` unless the file passes SQLite's integrity check. Blocking."""
    if not is_sound(connection, table=table):
        raise StoreDamaged(path, "its pages fail SQLite's integrity check")


@contextmanager
def rebuilt_copy(disk: Disk, source: apsw.Connection, path: Path) -> Iterator[apsw.Connection]:
    """Inserts the rows of the source's newest commit into a new file, and opens that. Blocking.

    The caller syncs or removes the file. After an exception it is removed here, because the disk may be full.
    """
    remove_database(disk, path)
    try:
        disk.write_at(path, 0, b"")  # Mode 0600. SQLite would create the file with the umask's mode.
        source.execute("VACUUM INTO ?", (str(path),))
        with opened(disk, path, apsw.SQLITE_OPEN_READWRITE) as copy:
            copy.pragma("synchronous", "OFF")
            copy.pragma("journal_mode", "MEMORY")
            yield copy
    except Exception:
        with suppress(OSError):  # The first error is more informative.
            remove_database(disk, path)
        raise


@contextmanager
def opened(disk: Disk, path: Path, flags: int) -> Iterator[apsw.Connection]:
    connection = apsw.Connection(str(path), flags=flags, vfs=disk.vfs)
    try:
        yield connection
    finally:
        close_quietly(connection)


def close_quietly(connection: apsw.Connection) -> None:
    """Closes the connection and ignores SQLite's errors.

    Everything committed is synced by then, so such an error loses nothing, and it must not hide an earlier one.
    """
    with suppress(apsw.Error):
        connection.close(True)


def remove_database(disk: Disk, path: Path) -> None:
    """Removes a database file and its journals, as far as they exist."""
    for suffix in ("-wal", "-shm", "-journal", ""):
        disk.remove(path.with_name(path.name + suffix))
