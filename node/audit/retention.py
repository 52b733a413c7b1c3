"""Deletes the oldest files of an audit trail in a directory, so that it never fills the disk.

Files older than `keep_days` are deleted for all accounts. If the rest exceed `keep_bytes`, the largest accounts are
trimmed to a common size. So an account that uses no more than an equal share never loses a file to another's volume.

A signed note is written before each removal (`removals.py`). Without the region's digest key, nothing is removed.

Age is measured from the newest file, this machine's clock or the region's proven time, whichever is earliest, so wrong
clocks delete nothing. Files dated 1970 contain records whose time was unknown. They never expire, and are the last to
be deleted to free space.

Summaries count towards `keep_bytes`, and go just before the first file that they cover. They need no note.

Only files whose path and name match the trail's layout exactly are deleted.
"""

import re
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime
from functools import partial
from itertools import product
from pathlib import Path
from typing import Final

import msgspec
import structlog
import trio

from keycluster.cluster.environment import Clock, Disk
from keycluster.cluster.types import SECOND
from keycluster.node.audit.digests.content import TIME_FORMAT
from keycluster.node.audit.digests.signing_key import DigestKey
from keycluster.node.audit.removals import REMOVED, Removal, read_removals, sign_removal
from keycluster.node.audit.summaries.layout import OF_DAYS, OF_FILES, SUMMARIES
from keycluster.node.object_stores.directory_store import METADATA_SUFFIX

__all__ = ["Removal", "Retention", "SigningKey", "fair_size", "read_removals"]

EVERY_S: Final = 300.0
SHARE_OF_DISK: Final = 10
"""If `keep_bytes` isn't set, the trail may use 1/`SHARE_OF_DISK` of its file system."""
SPARE: Final = 20
"""Trimming frees an extra 1/`SPARE` of `keep_bytes`, so that files aren't deleted one at a time."""
CHANGING_DAYS: Final = 2
"""Number of recent days that may still get files: the last day and, around midnight, the one before."""
LINES_MAX: Final = 1_000
"""Number of removal notes that are kept as history."""
NO_KEY_S: Final = 10.0

TRAIL: Final = "AWSLogs"
KINDS: Final = ("CloudTrail", "CloudTrail-Digest")
TIMELESS: Final = 1970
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
    r"(?:([0-9]{8}T[0-9]{4})Z_[A-Z2-7]{16}|[0-9]{6}_[0-9a-f]{16}_[0-9](?:_[a-z]+_[0-9a-f]{16})?)\.jsonl\.gz"
    r"(?:\.[0-9a-f]{16}\.new)?",
    re.ASCII,
)
"""Like `_FILE`, for summaries. A day summary has no minute."""

log = structlog.get_logger(__name__)


SigningKey = Callable[[], Awaitable[DigestKey | None]]
"""Returns the region's digest key, or None if it isn't available at the moment."""


class _NoKey(Exception):
    """A removal can't be signed at the moment."""


@dataclass(frozen=True, slots=True, order=True)
class _File:
    minute: str
    is_evidence: bool
    """False for a summary."""
    path: Path
    size: int


class Retention:
    """Deletes old files of a trail. Several nodes may do so in the same directory."""

    def __init__(
        self,
        root: Path,
        *,
        owner: str,
        disk: Disk,
        clock: Clock,
        keep_days: int,
        keep_bytes: int | None = None,
        region: str = "",
        signing_key: SigningKey | None = None,
        proven_time: Callable[[], int] | None = None,
    ) -> None:
        """`owner` names the file of removal notes, which no other node may write.

        With `region`, other regions' files are neither counted nor removed, because this node can't sign for them.
        Without `signing_key` the notes are unsigned, and `audit verify` doesn't accept them.
        """
        self._region = region
        self._signing_key = signing_key
        self._root = root
        self._notes = root / REMOVED / f"{owner}.jsonl"
        self._disk = disk
        self._clock = clock
        self._proven_time = proven_time or clock.wall
        self._keep_days = keep_days
        self._keep_bytes = keep_bytes
        self._sizes: dict[Path, int] = {}
        """Cached size of each day directory, in bytes."""
        self._fails = False

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Sweeps periodically until cancelled."""
        task_status.started()
        while True:
            try:
                await self.sweep()
            except _NoKey:
                self._report("the region's digest key isn't available to sign the removal")
                await trio.sleep(NO_KEY_S)
                continue
            except OSError as error:
                self._report(error.strerror)
            else:
                self._fails = False
            await trio.sleep(EVERY_S)

    def _report(self, reason: str | None) -> None:
        if not self._fails:
            log.warning("old audit files can't be removed", folder=str(self._root), reason=reason)
        self._fails = True

    async def sweep(self) -> None:
        """Deletes expired files, and then the oldest files that exceed the size limit."""
        days = await self._disk.run(self._days)
        if not days:  # The directory may not exist yet.
            return
        dated = [day for day in days if day.year != TIMELESS]
        now = min(self._clock.wall(), self._proven_time())
        today = min([datetime.fromtimestamp(now // SECOND, UTC).date(), *dated[-1:]])
        for day in dated:
            if (today - day).days > self._keep_days:
                await self._remove(await self._files_of(days.pop(day)), "keep_days")
        keep_bytes = await self._disk.run(self._bytes_max)
        if await self._measure(days) <= keep_bytes:
            return
        self._sizes.clear()  # Other nodes may have removed files, too.
        if await self._measure(days) <= keep_bytes:
            return
        sizes = Counter[str]()
        for folder, size in self._sizes.items():
            sizes[_account_of(folder)] += size
        fair = fair_size(sizes.values(), keep_bytes - keep_bytes // SPARE)
        for account, size in sorted(sizes.items()):
            if size > fair:
                await self._cut_down(account, days, size - fair)

    async def _cut_down(self, account: str, days: Mapping[date, Sequence[Path]], excess: int) -> None:
        """Deletes the account's oldest files until `excess` bytes are freed."""
        for folders in days.values():
            if excess > 0:
                own = [folder for folder in folders if _account_of(folder) == account]
                files = _first(await self._files_of(own), excess)
                await self._remove(files, "keep_bytes", account)
                excess -= sum(file.size for file in files)

    def _bytes_max(self) -> int:
        return self._keep_bytes or self._disk.capacity(self._root) // SHARE_OF_DISK

    def _days(self) -> dict[date, list[Path]]:
        """Returns each day's directories, oldest first, with those dated 1970 last."""
        days: dict[date, list[Path]] = {}
        for trail, kinds in ((self._root / TRAIL, KINDS), (self._root / SUMMARIES, (OF_FILES, OF_DAYS))):
            for account, kind in product(filter(_ACCOUNT.fullmatch, self._names(trail)), kinds):
                for region in [self._region] if self._region else self._names(trail / account / kind):
                    for day, folder in self._days_in(trail / account / kind / region):
                        days.setdefault(day, []).append(folder)
        return dict(sorted(days.items(), key=lambda item: (item[0].year == TIMELESS, item[0])))

    def _days_in(self, folder: Path) -> Iterator[tuple[date, Path]]:
        for year in filter(_YEAR.fullmatch, self._names(folder)):
            for month in filter(_MONTH_OR_DAY.fullmatch, self._names(folder / year)):
                for day in filter(_MONTH_OR_DAY.fullmatch, self._names(folder / year / month)):
                    with suppress(ValueError):  # Not a valid date, so not part of the trail.
                        yield date(int(year), int(month), int(day)), folder / year / month / day

    def _names(self, folder: Path) -> list[str]:
        """Lists a directory. Returns nothing for a regular file, which isn't part of the trail."""
        try:
            return self._disk.list(folder)
        except NotADirectoryError:
            return []

    async def _measure(self, days: Mapping[date, Sequence[Path]]) -> int:
        """Returns the total size of all files.

        Scans only uncached directories and those of the last days, one at a time, because a trail may have a million
        files.
        """
        present = {folder for folders in days.values() for folder in folders}
        self._sizes = {folder: size for folder, size in self._sizes.items() if folder in present}
        for day in [day for day in days if day.year != TIMELESS][-CHANGING_DAYS:]:
            for folder in days[day]:
                self._sizes.pop(folder, None)
        for folder in sorted(present - self._sizes.keys()):
            await self._disk.run(partial(self._files_in, folder))
        return sum(self._sizes.values())

    async def _files_of(self, folders: Sequence[Path]) -> list[_File]:
        """Returns the trail's files in these directories, oldest first."""
        return sorted([file for folder in folders for file in await self._disk.run(partial(self._files_in, folder))])

    def _files_in(self, folder: Path) -> list[_File]:
        is_evidence = folder.parents[3].name in KINDS
        files = [
            _File(found[1] or "", is_evidence, folder / name, self._disk.size(folder / name))
            for name in self._names(folder)
            if (found := (_FILE if is_evidence else _SUMMARY).fullmatch(name))
        ]
        self._sizes[folder] = sum(file.size for file in files)
        return files

    async def _remove(self, files: Sequence[_File], reason: str, account: str = "") -> None:
        """Deletes the files. Writes the removal note first, so that a crash never leaves an unexplained gap."""
        if noted := [file for file in files if file.is_evidence]:
            removal = Removal(
                time=time.strftime(TIME_FORMAT, time.gmtime(self._clock.wall() // SECOND)),
                reason=reason,
                files=len(noted),
                bytes=sum(file.size for file in noted),
                first=noted[0].minute,
                last=noted[-1].minute,
                region=self._region,
                account=account,
            )
            key = None if self._signing_key is None else await self._signing_key()
            if key is None and self._signing_key is not None:
                raise _NoKey
            await self._disk.run(partial(self._note, removal, key))
            log.info("removing old audit files", folder=str(self._root), **msgspec.to_builtins(removal))
        for file in files:
            await self._disk.run(partial(self._disk.remove, file.path))
            self._sizes[file.path.parent] -= file.size
        for folder in dict.fromkeys(file.path.parent for file in files):
            await self._disk.run(partial(self._remove_if_empty, folder))

    def _note(self, removal: Removal, key: DigestKey | None) -> None:
        line = msgspec.json.encode(removal if key is None else sign_removal(removal, key))
        lines = _trimmed([*(self._disk.read(self._notes) or b"").splitlines(), line])
        self._disk.make_folder(self._notes.parent)
        self._disk.replace(self._notes, b"\n".join(lines) + b"\n")

    def _remove_if_empty(self, folder: Path) -> None:
        """Removes a day's directory, and those of its month and year, if they are empty."""
        for emptied in (folder, folder.parent, folder.parent.parent):
            self._disk.remove_folder(emptied)


def _account_of(day_folder: Path) -> str:
    return day_folder.parents[4].name


def fair_size(sizes: Collection[int], total: int) -> int:
    """Returns the largest per-account cap at which all accounts together take at most `total` bytes."""
    for smaller, size in enumerate(sorted(sizes)):
        share = total // (len(sizes) - smaller)
        if size > share:
            return share
        total -= size
    return max(sizes, default=0)


def _trimmed(lines: Sequence[bytes]) -> list[bytes]:
    """Shortens the removal notes to the last `LINES_MAX` lines.

    Also keeps the line that names each account's newest deleted file, unless a note for all accounts covers it.
    """
    furthest: dict[str, tuple[str, int]] = {}
    for place, line in enumerate(lines):
        with suppress(msgspec.MsgspecError, UnicodeDecodeError):
            removal = msgspec.json.decode(line, type=Removal)
            furthest[removal.account] = max(furthest.get(removal.account, ("", 0)), (removal.last, place))
    of_all = furthest.get("", ("", 0))[0]
    needed = {place for last, place in furthest.values() if last >= of_all}
    return [line for place, line in enumerate(lines) if place in needed or place >= len(lines) - LINES_MAX]


def _first(files: Sequence[_File], size: int) -> list[_File]:
    """Returns the shortest prefix of `files` that totals at least `size` bytes, or all of them."""
    chosen = []
    for file in files:
        if size <= 0:
            break
        chosen.append(file)
        size -= file.size
    return chosen
