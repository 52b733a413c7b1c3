"""The rule by which audit records on a disk are deleted: a region's trail in a directory, and an HSM node's log.

Records are deleted for their age. Younger ones go only if they exceed a size that the operator has set or, without that
setting, if the file system runs short of blocks or inodes. A shortage that has cost records is reported.
"""

import sys
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from typing import Final, NamedTuple

from keycluster.cluster.environment import Disk
from keycluster.cluster.types import SECOND


@dataclass(frozen=True, slots=True)
class Space:
    """An amount of a file system's blocks and inodes."""

    bytes: int = 0
    inodes: int = 0

    def __add__(self, other: Space) -> Space:
        return Space(self.bytes + other.bytes, self.inodes + other.inodes)

    def __sub__(self, other: Space) -> Space:
        return Space(self.bytes - other.bytes, self.inodes - other.inodes)

    def exceeds(self, other: Space) -> bool:
        return self.bytes > other.bytes or self.inodes > other.inodes


RESERVE_SHARE: Final = 5
RESERVE_MAX: Final = Space(3 << 30, 200_000)
"""A file system is short if less than 1/`RESERVE_SHARE` of it is free, and less than `RESERVE_MAX`. That is more than a
directory archive leaves free, and than the level at which `doctor` warns, so the records cause neither failure."""
GUARANTEED_SHARE: Final = 10
"""A shortage never cuts the records below 1/`GUARANTEED_SHARE` of their file system. Otherwise any program that fills
the disk would erase them all."""
SPARE: Final = 20
"""Trimming frees an extra 1/`SPARE` of the limit, so that files aren't deleted one at a time."""
WARNED_FOR: Final = timedelta(days=30)
"""Longer than it takes records of 400 days to refill their spare room, so a lasting shortage gives a lasting warning.
"""
DATED: Final = date(1971, 1, 1)
"""Records from before this day have no age, because their time was unknown."""


class EarlyRemoval(NamedTuple):
    """The last deletion that a shortage has caused."""

    time: datetime
    newest: datetime
    """The time of the newest record that any shortage has cost."""


@dataclass(frozen=True, slots=True)
class RetentionRule:
    """The limits of the records in `folder`. `room` and `limit` block."""

    folder: Path
    disk: Disk
    keep_days: int
    keep_bytes: int | None = None
    data: Path | None = None
    """The node's data directory."""

    def last_expired_day(self, today: date) -> date:
        return today - timedelta(days=self.keep_days + 1)

    def room(self) -> Space:
        """Returns the file system's free space beyond the reserve. A negative part is a shortage."""
        disk, inodes = self.disk, self.disk.inodes(self.folder)
        reserve = RESERVE_MAX.bytes  # A node's own limits on free space don't shrink with its disk.
        if self.data is None or disk.device(self.data) != disk.device(self.folder):
            reserve = min(reserve, disk.capacity(self.folder) // RESERVE_SHARE)
        free = Space(disk.free(self.folder), inodes.free)
        return free - Space(reserve, min(RESERVE_MAX.inodes, inodes.total // RESERVE_SHARE))

    def limit(self, size: Space) -> Space:
        """Returns the space that the records may take, if they take `size` now."""
        if self.keep_bytes is not None:
            return Space(self.keep_bytes, sys.maxsize)
        available = size + self.room()
        return Space(
            max(available.bytes, self.disk.capacity(self.folder) // GUARANTEED_SHARE),
            max(available.inodes, self.disk.inodes(self.folder).total // GUARANTEED_SHARE),
        )

    def warning(self, removal: EarlyRemoval | None, now: datetime, *, setting: str) -> str | None:
        """Returns a warning if a shortage has lately cost records that weren't expired. `setting` sets `keep_days`."""
        if self.keep_bytes is not None or removal is None:
            return None
        if now - removal.time > WARNED_FOR or (now - removal.newest).days > self.keep_days:
            return None
        return (
            f"the disk of {self.folder} was short of space on {removal.time:%Y-%m-%d}, so audit records were deleted "
            f"up to {removal.newest:%Y-%m-%d %H:%M} UTC, although {setting} is {self.keep_days}"
        )


def trimmed_size(limit: int) -> int:
    """Returns the size to which records that exceed the limit are cut."""
    return limit - limit // SPARE


def moment_of(time: int) -> datetime:
    """Converts nanoseconds since 1970."""
    return datetime.fromtimestamp(time // SECOND, UTC)
