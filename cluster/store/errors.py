"""The errors of a store, by their cause.

    StoreError
    ├── StoreDamaged     the content is not what this node wrote: it is never served, the node stops and is rebuilt
    ├── StoreFailed      the disk refused to read, write or sync: fatal too, since nobody knows what is on it now
    │   └── DiskFull     a write found no room and was undone: it may be tried again
    ├── StoreLocked      another process has the folder open
    └── SnapshotRefused  a snapshot file doesn't verify or is not the one announced: the store itself is unchanged

Each message is one line for an operator, without any row's content.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import apsw

REBUILD_HINT = "remove this node from the region and let it join again"

# Caused by the disk or the system, not by the content. Only this code writes these databases, so any other error from
# SQLite ("malformed", "no such table", "not a database", "unsupported file format") means that the content was changed.
_DISK_ERRORS = (
    apsw.IOError,
    apsw.FullError,
    apsw.NoMemError,
    apsw.CantOpenError,
    apsw.ReadOnlyError,
    apsw.PermissionsError,
    apsw.AuthError,
    apsw.BusyError,
    apsw.LockedError,
    apsw.ProtocolError,
    apsw.NoLFSError,
    apsw.InterruptError,
)
# A bug in how this code uses a connection. These propagate untranslated, so that they aren't taken for damage.
_PROGRAM_ERRORS = (apsw.MisuseError, apsw.ThreadingViolationError, apsw.ConnectionClosedError, apsw.BindingsError)


class StoreError(Exception):
    """The base class of the errors below."""


class StoreDamaged(StoreError):
    """A file's content was changed, partly rolled back or lost by something other than this code."""

    def __init__(self, path: Path, what: str) -> None:
        super().__init__(f"{path} is damaged: {what}; {REBUILD_HINT}")
        self.path = path
        self.what = what


class StoreFailed(StoreError):
    """The disk is full, read-only or broken. Never retried: after a failed sync nobody knows what is on the disk."""

    def __init__(self, path: Path, what: str) -> None:
        super().__init__(f"{path}: the disk failed: {what}; check the disk, then start the node again")
        self.path = path


class DiskFull(StoreFailed):
    """There is no room for a write. SQLite has undone its transaction, so it may be tried again.

    A sync that fails for lack of room is a `StoreFailed`, as any other one.
    """

    def __init__(self, path: Path, what: str) -> None:
        super().__init__(path, f"there is no room left ({what})")


class StoreLocked(StoreError):
    """Another process has this store open."""

    def __init__(self, folder: Path) -> None:
        super().__init__(f"{folder} is in use by another process; stop it first")


class SnapshotRefused(StoreError):
    """A snapshot file that doesn't verify, or isn't the one that was announced."""

    def __init__(self, path: Path, what: str) -> None:
        super().__init__(f"snapshot {path} is refused: {what}")
        self.path = path


# apsw raises UnicodeDecodeError where damage has turned a value's type from blob into text.
READ_ERRORS = (apsw.Error, UnicodeDecodeError)


def translated(error: Exception, path: Path) -> Exception:
    """The `StoreError` for an error of SQLite or the disk. Errors that are bugs of ours are returned unchanged."""
    if isinstance(error, _PROGRAM_ERRORS):
        return error
    if isinstance(error, UnicodeDecodeError):
        return StoreDamaged(path, "a value has another type than was written")
    what = f"{type(error).__name__}: {error}"
    if isinstance(error, apsw.FullError):
        return DiskFull(path, what)
    return StoreFailed(path, what) if isinstance(error, (*_DISK_ERRORS, OSError)) else StoreDamaged(path, what)


@contextmanager
def store_errors(path: Path) -> Iterator[None]:
    """Raises errors of SQLite and the disk from its block as a `StoreError` (see `translated`)."""
    try:
        yield
    except (*READ_ERRORS, OSError) as error:
        raise translated(error, path) from error
