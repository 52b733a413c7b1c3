"""Collections that spill to disk, so that a report's memory doesn't grow with the trail.

They are tables of a temporary SQLite database. SQLite creates its file only when the cache overflows, in `TMPDIR` or
/var/tmp, and unlinks it immediately, so a killed process leaves nothing behind.
"""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from hashlib import blake2b
from typing import Final, override

import apsw
import msgspec

from keycluster.trail.reading.events import SeenEvents

CACHE_KIB: Final = 8 << 10
FILE_BYTES_MAX: Final = 2 << 30
_PAGE_BYTES: Final = 4_096


class ScratchFailed(OSError):
    """The temporary file can't be written, or has reached its limit."""


@contextmanager
def open_scratch() -> Iterator[apsw.Connection]:
    """Opens an empty database for the duration of the block. Raises `ScratchFailed`."""
    try:
        with closing(apsw.Connection("")) as scratch:
            scratch.pragma("page_size", _PAGE_BYTES)
            scratch.pragma("max_page_count", FILE_BYTES_MAX // _PAGE_BYTES)
            scratch.pragma("cache_size", -CACHE_KIB)
            scratch.pragma("journal_mode", "OFF")
            scratch.execute("BEGIN")
            yield scratch
    except (apsw.FullError, apsw.IOError, apsw.CantOpenError) as error:
        raise ScratchFailed(f"a temporary file in TMPDIR or /var/tmp can't be written: {error}") from None


class ScratchSeenEvents(SeenEvents):
    """Keeps the ids that fit no bitmap, which are those of writes, in the scratch database."""

    def __init__(self, scratch: apsw.Connection, name: str) -> None:
        super().__init__()
        self._scratch = scratch
        self._name = name
        scratch.execute("CREATE TABLE IF NOT EXISTS seen (id PRIMARY KEY) WITHOUT ROWID")

    @override
    def is_new(self, event_id: str) -> bool:
        digest = blake2b(f"{self._name} {event_id}".encode(), digest_size=16).digest()
        self._scratch.execute("INSERT OR IGNORE INTO seen VALUES (?)", (digest,))
        return self._scratch.changes() > 0


class SortedTable[T]:
    """Values in the order of a two-part sort key, and then in the order in which they were added."""

    def __init__(self, scratch: apsw.Connection, name: str, kind: type[T]) -> None:
        """Replaces the content of an earlier table with this name."""
        self._scratch = scratch
        self._name = name
        self._decoder = msgspec.msgpack.Decoder(kind)
        self._length = 0
        scratch.execute(
            "CREATE TABLE IF NOT EXISTS sorted (name, major, minor, value);"
            "CREATE INDEX IF NOT EXISTS sort_key ON sorted (name, major, minor);"
            "DELETE FROM sorted WHERE name = ?",
            (name,),
        )

    def add(self, value: T, sort_key: tuple[str | int, str | int] = (0, 0)) -> None:
        row = self._name, *sort_key, msgspec.msgpack.encode(value)
        self._scratch.execute("INSERT INTO sorted VALUES (?, ?, ?, ?)", row)
        self._length += 1

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[T]:
        query = "SELECT value FROM sorted WHERE name = ? ORDER BY major, minor, rowid"
        return (self._decoder.decode(value) for (value,) in self._scratch.execute(query, (self._name,)))
