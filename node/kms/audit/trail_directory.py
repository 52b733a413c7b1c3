"""Lists and deletes the files of an audit trail in a directory, for `retention.py`. Every method blocks.

Only files whose path and name match the trail's layout exactly belong to it. Nothing is cached: a trail may have
millions of directories.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import date
from pathlib import Path
from typing import Final, NamedTuple

from keycluster.cluster.environment import Disk
from keycluster.node.common.object_stores.directory_store import METADATA_SUFFIX
from keycluster.node.common.storage.retention_rule import Space
from keycluster.node.kms.audit.summaries.layout import MARKS, OF_DAYS, OF_FILES, SUMMARIES

TRAIL: Final = "AWSLogs"
BLOCK_BYTES: Final = 4096
"""The unit in which files take space. A file system's own figure is no better: NFS reports its transfer size."""
_KINDS: Final = (
    *((SUMMARIES, kind) for kind in (OF_FILES, OF_DAYS, MARKS)),
    *((TRAIL, kind) for kind in ("CloudTrail", "CloudTrail-Digest")),
)
_ACCOUNT: Final = re.compile(r"[0-9]{12}", re.ASCII)
_YEAR: Final = re.compile(r"[0-9]{4}", re.ASCII)
_MONTH_OR_DAY: Final = re.compile(r"[0-9]{2}", re.ASCII)
_FILE: Final = re.compile(
    r"[0-9]{12}_CloudTrail(?:-Digest)?_[A-Za-z0-9_.-]*?([0-9]{8}T[0-9]{4})(?:[0-9]{2})?Z(?:_[A-Z2-7]{16})?\.json\.gz"
    rf"(?:{re.escape(METADATA_SUFFIX)}(?:\.new)?|\.[0-9a-f]{{16}}\.new)?",
    re.ASCII,
)
"""Matches a log file or digest, its metadata, or a temporary file left by a crash. The group is the minute."""
_SUMMARY: Final = re.compile(
    r"(?:([0-9]{8}T[0-9]{4})Z_[A-Z2-7]{16}|[0-9]{6}_[0-9a-f]{16}_[0-9](?:_[a-z]+_[0-9a-f]{16})?)"
    r"\.(?:jsonl\.gz|finished|late)(?:\.[0-9a-f]{16}\.new)?",
    re.ASCII,
)
"""Like `_FILE`, for summaries and marks. A day summary and its mark have no minute, so they are deleted first."""


class StoredFile(NamedTuple):
    """Files sort in the order of their deletion."""

    minute: str
    is_evidence: bool
    """False for a summary."""
    path: Path
    length: int

    @property
    def space(self) -> Space:
        return Space(-(-self.length // BLOCK_BYTES) * BLOCK_BYTES, 1)


class TrailDirectory:
    """The files of one region, or of all if `region` is empty."""

    def __init__(self, root: Path, disk: Disk, region: str) -> None:
        self._root = root
        self._disk = disk
        self._region = region

    def accounts(self) -> list[str]:
        names = {name for top in (TRAIL, SUMMARIES) for name in self._names(self._root / top)}
        return sorted(filter(_ACCOUNT.fullmatch, names))

    def days(self, account: str, first: date = date.min, last: date = date.max) -> set[date]:
        """Returns the days from `first` to `last` for which the account has a directory."""
        return {day for tree, _ in self._trees(account) for day in self._days_in(tree, first, last)}

    def newest_day(self, account: str) -> date:
        newest = (next(self._days_in(tree, date.min, date.max), date.min) for tree, _ in self._trees(account))
        return max(newest, default=date.min)

    def files(self, account: str, day: date) -> list[StoredFile]:
        """Returns the account's files of this day, sorted."""
        files = []
        for tree, is_evidence in self._trees(account):
            folder = tree / day.isoformat().replace("-", "/")
            for name in self._names(folder):
                if found := (_FILE if is_evidence else _SUMMARY).fullmatch(name):
                    path = folder / name
                    files.append(StoredFile(found[1] or "", is_evidence, path, self._disk.size(path)))
        return sorted(files)

    def space(self, account: str, day: date) -> Space:
        return sum((file.space for file in self.files(account, day)), Space())

    def remove_if_empty(self, account: str, day: date) -> None:
        """Removes a day's directories, and those of its month and year, if they are empty."""
        for tree, _ in self._trees(account):
            folder = tree / day.isoformat().replace("-", "/")
            with suppress(NotADirectoryError):
                for emptied in (folder, folder.parent, folder.parent.parent):
                    self._disk.remove_folder(emptied)

    def _trees(self, account: str) -> Iterator[tuple[Path, bool]]:
        """Yields each directory that contains years, and whether its files are evidence."""
        for top, kind in _KINDS:
            folder = self._root.joinpath(top, account, kind)
            for region in [self._region] if self._region else self._names(folder):
                yield folder / region, top == TRAIL

    def _days_in(self, tree: Path, first: date, last: date) -> Iterator[date]:
        """Yields the newest day first. Lists only the years and months of the period."""
        begin, end = first.isoformat(), last.isoformat()
        for year in self._numbers(tree, _YEAR, begin[:4], end[:4]):
            for month in self._numbers(tree / year, _MONTH_OR_DAY):
                if begin[:7] <= f"{year}-{month}" <= end[:7]:
                    for day in self._numbers(tree / year / month, _MONTH_OR_DAY):
                        with suppress(ValueError):  # Not a valid date, so not part of the trail.
                            if first <= (found := date(int(year), int(month), int(day))) <= last:
                                yield found

    def _numbers(self, folder: Path, pattern: re.Pattern[str], first: str = "0", last: str = "99") -> list[str]:
        return [name for name in reversed(self._names(folder)) if pattern.fullmatch(name) and first <= name <= last]

    def _names(self, folder: Path) -> list[str]:
        """Lists a directory. Returns nothing for a regular file, which isn't part of the trail."""
        try:
            return self._disk.list(folder)
        except NotADirectoryError:
            return []
