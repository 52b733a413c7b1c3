"""Caches each account's `Links`, so that only its first search has to read the whole trail for them."""

import math
from array import array
from collections.abc import Iterator
from datetime import date, timedelta
from typing import Final

from keycluster.node.audit_tools.lookup.account_files import AccountFiles
from keycluster.node.audit_tools.lookup.summaries import Summaries
from keycluster.node.audit_tools.reading.files import DamagedFile, TrailFile, newest_in
from keycluster.node.audit_tools.reading.links import LINKING, Links
from keycluster.node.audit_tools.reading.query import QueryFilter, matching_records
from keycluster.node.audit_tools.reading.sources import FileTooLarge

ACCOUNT_BYTES_MAX: Final = 64 << 20
"""Enough for about 200,000 sessions. All accounts together get twice as much."""
_INDEX_BYTES: Final = 2_000
_FILE_BYTES: Final = 10
_FIRST_DAY: Final = date(1970, 1, 1)


class LinkIndex:
    """One account's links. A *pass* lists all of its days, newest first, and reads the files that are new."""

    def __init__(self, bytes_max: int) -> None:
        self.links = Links(bytes_max)
        self._damaged: set[str] = set()
        self._retried: set[str] = set()
        """The names of the files that this pass couldn't read, and that the one before it couldn't."""
        self._read: dict[date, array[int]] = {}
        """The hashes of the names of each day's files that have been read."""
        self._complete_at = -math.inf
        """The start of the last finished pass."""
        self._pass: tuple[float, date] | None = None
        """The start of the unfinished pass, and its next day."""

    @property
    def unreadable(self) -> int:
        return len(self._damaged)

    @property
    def size(self) -> int:
        return _INDEX_BYTES + self.links.size + _FILE_BYTES * sum(map(len, self._read.values()))

    def refresh(
        self, files: AccountFiles, summaries: Summaries, *, asked_at: float, now: float
    ) -> Iterator[int | None]:
        """Reads the files that had been delivered at `asked_at`. Raises OSError.

        Yields the size of each file that it read, and None after each day. It may be abandoned and called again.
        """
        while not min(asked_at, now) <= self._complete_at <= now:  # The region's time may have been corrected.
            if self._pass is None:  # A damaged file may have been restored.
                self._retried, self._damaged = self._damaged, set()
            begun, last = self._pass = self._pass or (now, date.max)
            for names in files.names_by_day(max(self.links.since, _FIRST_DAY), last):
                if (newest := next(filter(None, map(newest_in, names)), None)) is None:
                    continue
                day = newest.date()
                self._pass = begun, day
                yield from self._read_new(files, names, self._read.setdefault(day, array("q")), summaries)
                self._pass = begun, day - timedelta(days=1)
                yield None
            self._complete_at, self._pass = begun, None

    def _read_new(
        self, files: AccountFiles, names: list[str], read: "array[int]", summaries: Summaries
    ) -> Iterator[int]:
        known, wanted, new = set(read), QueryFilter.of(LINKING), []
        for file in files.files_of(name for name in names if hash(name) not in known and name not in self._damaged):
            if (summary := summaries.get(file)) is None or summary.may_match(wanted):
                new.append(file)
            else:
                read.append(hash(file.name))
        files.source.expect(file.name for file in new)
        for file in new:
            size = self._add(file)
            if file.name not in self._damaged:
                read.append(hash(file.name))
            yield size

    def _add(self, file: TrailFile) -> int:
        try:
            parts = file.parts()
            if file.name in self._retried:  # Or each pass would add the links before the damage again.
                for part in parts:
                    matching_records(LINKING, file, part)
            for part in parts:
                self.links.add(file, part)
        except FileNotFoundError:  # Retention has deleted it.
            return 0
        except (DamagedFile, FileTooLarge):
            self._damaged.add(file.name)
            return 0
        return parts.size


class LinkIndexes:
    """Indexes by account, least recently used first."""

    def __init__(self, account_bytes_max: int = ACCOUNT_BYTES_MAX) -> None:
        self._account_bytes_max = account_bytes_max
        self._indexes: dict[str, LinkIndex] = {}

    def of(self, account: str) -> LinkIndex:
        index = self._indexes.pop(account, None) or LinkIndex(self._account_bytes_max)
        others = sum(other.size for other in self._indexes.values())
        while others > self._account_bytes_max:
            others -= self._indexes.pop(next(iter(self._indexes))).size
        self._indexes[account] = index
        return index
