"""The errors of a store, by their cause.

    StoreError
    ├── StoreDamaged     the content differs from this node's writes: it is never served; the node stops and is rebuilt
    ├── StoreFailed      a read, write or sync failed: also fatal, since the disk's content is now unknown
    │   └── DiskFull     a write ran out of space and was rolled back: it may be retried
    ├── StoreLocked      another process has the directory open
    └── SnapshotRefused  a snapshot file fails verification or is not the one announced: the store itself is unchanged

Each message is one line for an operator, and never includes a row's content.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import apsw

REBUILD_HINT = 'see "Damaged store" in the runbook'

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
    apsw.LockedError,
    apsw.ProtocolError,
    apsw.NoLFSError,
    apsw.InterruptError,
)
# Bugs in this code's use of a connection. They propagate untranslated, so that they aren't mistaken for damage.
_PROGRAM_ERRORS = (apsw.MisuseError, apsw.ThreadingViolationError, apsw.ConnectionClosedError, apsw.BindingsError)


class StoreError(Exception):
    """The base class of all errors of the log store and the state store."""


class StoreDamaged(StoreError):
    """A file's content was changed, partly rolled back or lost by something other than this code."""

    def __init__(self, path: Path, what: str) -> None:
        super().__init__(f"{path} is damaged: {what}; {REBUILD_HINT}")
        self.path = path
        self.what = what


class StoreFailed(StoreError):
    """The disk is full, read-only or broken. Never retried: after a failed sync the disk's content is unknown."""

    def __init__(self, path: Path, what: str) -> None:
        super().__init__(f"{path}: the disk failed: {what}; check the disk, then start the node again")
        self.path = path


class DiskFull(StoreFailed):
    """A write ran out of disk space. SQLite has rolled back its transaction, so it may be retried.

    A sync that fails for lack of space raises `StoreFailed`, like any other failed sync.
    """

    def __init__(self, path: Path, what: str) -> None:
        super().__init__(path, f"no space left ({what})")


class StoreLocked(StoreError):
    """Another process has this store open."""

    def __init__(self, folder: Path) -> None:
        super().__init__(f"{folder} is in use by another process; stop it first")


class SnapshotRefused(StoreError):
    """A snapshot file failed verification, or isn't the one that the leader announced."""

    def __init__(self, path: Path, what: str) -> None:
        super().__init__(f"snapshot {path} was rejected: {what}")
        self.path = path


# apsw raises UnicodeDecodeError where damage has turned a value's type from blob into text, and passes on
# the OSError of a VFS.
READ_ERRORS = (apsw.Error, UnicodeDecodeError, OSError)


def translated(error: Exception, path: Path) -> Exception:
    """Converts a SQLite or disk error to a `StoreError`. Programming errors are returned unchanged."""
    if isinstance(error, _PROGRAM_ERRORS):
        return error
    if isinstance(error, UnicodeDecodeError):
        return StoreDamaged(path, "a stored value has the wrong type")
    if isinstance(error, apsw.BusyError):
        return StoreLocked(path.parent)
    what = f"{type(error).__name__}: {error}"
    if isinstance(error, apsw.FullError):
        return DiskFull(path, what)
    return StoreFailed(path, what) if isinstance(error, (*_DISK_ERRORS, OSError)) else StoreDamaged(path, what)


@contextmanager
def store_errors(path: Path) -> Iterator[None]:
    """Raises errors of SQLite and the disk from its block as a `StoreError` (see `translated`)."""
    try:
        yield
    except READ_ERRORS as error:
        raise translated(error, path) from error
