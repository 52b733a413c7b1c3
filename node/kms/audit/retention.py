"""Deletes the oldest files of an audit trail in a directory, so that it never fills the disk.

`node/common/storage/retention_rule.py` has the limits. Expired files are deleted for all accounts. If younger ones must
go, the largest accounts are trimmed to a common size. So an account that uses no more than an equal share never loses a
file to another's volume.

A signed note is written before each removal (`removals.py`). Without the region's digest key, nothing is removed.

Age is measured from the newest file, this machine's clock or the region's proven time, whichever is earliest, so wrong
clocks delete nothing. Files dated 1970 contain records whose time was unknown. They never expire, and are the last to
be deleted to free space.

Summaries count towards the trail's size, and go just before the first file that they cover. They need no note.
"""

import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import structlog
import trio
from msgspec.structs import replace

from keycluster.cluster.environment import Clock, Disk
from keycluster.cluster.types import SECOND
from keycluster.node.common.storage.retention_rule import (
    DATED,
    EarlyRemoval,
    RetentionRule,
    Space,
    moment_of,
    trimmed_size,
)
from keycluster.node.kms.audit.digests.content import TIME_FORMAT
from keycluster.node.kms.audit.digests.signing_key import DigestKey
from keycluster.node.kms.audit.removals import (
    FOR_AGE,
    FOR_SHORTAGE,
    FOR_SPACE,
    MINUTE_FORMAT,
    REMOVED,
    Removal,
    sign_removal,
)
from keycluster.node.kms.audit.trail_directory import StoredFile, TrailDirectory

EVERY_S: Final = 300.0
LINES_MAX: Final = 1_000
"""Number of removal notes that are kept as history."""
NO_KEY_S: Final = 10.0

_DAY: Final = timedelta(days=1)

log = structlog.get_logger(__name__)


SigningKey = Callable[[], Awaitable[DigestKey | None]]
"""Returns the region's digest key, or None if it isn't available at the moment."""


class _NoKey(Exception):
    """A removal can't be signed at the moment."""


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
        data: Path | None = None,
        region: str = "",
        signing_key: SigningKey | None = None,
        proven_time: Callable[[], int] | None = None,
    ) -> None:
        """`owner` names the file of removal notes, which no other node may write. `data` is the node's data directory.

        With `region`, other regions' files are neither counted nor removed, because this node can't sign for them.
        Without `signing_key` the notes are unsigned, and `audit verify` doesn't accept them.
        """
        self._region = region
        self._signing_key = signing_key
        self._root = root
        self._trail = TrailDirectory(root, disk, region)
        self._notes = root / REMOVED / f"{owner}.jsonl"
        self._disk = disk
        self._clock = clock
        self._proven_time = proven_time or clock.wall
        self._rule = RetentionRule(root, disk, keep_days, keep_bytes, data)
        self._expired_on: date | None = None
        """The day on which files were last deleted for their age."""
        self._settled = Space()
        self._settled_until = DATED
        """`_settled` is the size of the days before this one, which get no more files. Removals may have reduced it."""
        self._last_cut: EarlyRemoval | None = None
        self._has_read_notes = False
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

    def warning(self) -> str | None:
        """Returns a warning if a shortage has lately cost records that `keep_days` would have kept."""
        return self._rule.warning(self._last_cut, moment_of(self._clock.wall()), setting="keep_days")

    async def sweep(self) -> None:
        """Deletes expired files, and then the oldest files that exceed the size limit."""
        accounts = await self._disk.run(self._trail.accounts)
        if not accounts:  # The directory may not exist yet.
            return
        if not self._has_read_notes:
            self._remember_cuts(await self._disk.run(self._noted))
            self._has_read_notes = True
        newest = await self._newest_day(accounts, moment_of(self._clock.wall()).date())
        today = min(newest, moment_of(self._proven_time()).date())
        if today != self._expired_on:
            await self._expire(accounts, today)
            self._expired_on = today
        if await self._may_be_too_large(accounts, newest):
            await self._trim(accounts)

    async def _newest_day(self, accounts: Sequence[str], limit: date) -> date:
        """Returns the trail's newest day, or `limit` if that is earlier."""
        newest = DATED
        for account in accounts:
            if newest < limit:
                newest = max(newest, await self._disk.run(partial(self._trail.newest_day, account)))
        return min(newest, limit)

    async def _expire(self, accounts: Sequence[str], today: date) -> None:
        """Lists each day twice, for the note and for the deletion: all accounts' files may not fit into memory."""
        days, last = set[date](), self._rule.last_expired_day(today)
        for account in accounts:
            days |= await self._disk.run(partial(self._trail.days, account, DATED, last))
        for day in sorted(days):
            removal = self._removal(FOR_AGE)
            for account in accounts:
                removal = _with_files(removal, await self._files(account, day))
            await self._announce(removal)
            for account in accounts:
                # A file that has arrived meanwhile may be newer than the note covers.
                files = await self._files(account, day)
                await self._delete(account, day, (f for f in files if f.minute <= removal.last or not f.is_evidence))

    async def _may_be_too_large(self, accounts: Sequence[str], newest: date) -> bool:
        """Decides without listing old days again. If their files have been removed, it errs towards True."""
        if self._rule.keep_bytes is None and not Space().exceeds(await self._disk.run(self._rule.room)):
            return False
        # Around midnight, the day before the newest still gets files.
        settled, first, until = self._settled, self._settled_until, max(DATED, newest - _DAY)
        if until < first:  # A clock was set back, so days that were settled get files again.
            settled, first = Space(), DATED
        changing = Space()
        for account in accounts:
            settled += await self._size(account, first, until - _DAY)
            changing += await self._size(account, until, date.max) + await self._size(account, date.min, DATED - _DAY)
        self._settled, self._settled_until = settled, until
        size = settled + changing
        return size.exceeds(await self._disk.run(partial(self._rule.limit, size)))

    async def _trim(self, accounts: Sequence[str]) -> None:
        """Measures everything again, because other nodes may have removed files, and cuts the largest accounts down."""
        sizes, settled, until = dict[str, Space](), Space(), self._settled_until
        for account in accounts:
            old = await self._size(account, DATED, until - _DAY)
            timeless = await self._size(account, date.min, DATED - _DAY)
            sizes[account] = old + timeless + await self._size(account, until, date.max)
            settled += old
        self._settled, size = settled, sum(sizes.values(), Space())
        # The free space is read last. Otherwise another node's removal would shrink `size` without adding room.
        limit = await self._disk.run(partial(self._rule.limit, size))
        fair = Space(
            _cap([one.bytes for one in sizes.values()], limit.bytes),
            _cap([one.inodes for one in sizes.values()], limit.inodes),
        )
        for account, own in sizes.items():
            if own.exceeds(fair):
                await self._cut_down(account, own, fair)

    async def _cut_down(self, account: str, size: Space, limit: Space) -> None:
        """Deletes the account's oldest files until the rest is within the limit."""
        days = await self._disk.run(partial(self._trail.days, account))
        reason = FOR_SHORTAGE if self._rule.keep_bytes is None else FOR_SPACE
        for day in sorted(days, key=lambda day: (day < DATED, day)):
            if not size.exceeds(limit):
                break
            files = []
            for file in await self._files(account, day):
                if size.exceeds(limit):
                    files.append(file)
                    size -= file.space
            await self._announce(_with_files(self._removal(reason, account), files))
            await self._delete(account, day, files)

    async def _size(self, account: str, first: date, last: date) -> Space:
        size = Space()
        for day in await self._disk.run(partial(self._trail.days, account, first, last)) if first <= last else ():
            size += await self._disk.run(partial(self._trail.space, account, day))
        return size

    async def _files(self, account: str, day: date) -> list[StoredFile]:
        return await self._disk.run(partial(self._trail.files, account, day))

    def _removal(self, reason: str, account: str = "") -> Removal:
        now = time.strftime(TIME_FORMAT, time.gmtime(self._clock.wall() // SECOND))
        return Removal(
            time=now, reason=reason, files=0, bytes=0, first="", last="", region=self._region, account=account
        )

    async def _announce(self, removal: Removal) -> None:
        """Writes the removal note. It precedes the deletion, so that a crash never leaves an unexplained gap."""
        if not removal.files:
            return
        key = None if self._signing_key is None else await self._signing_key()
        if key is None and self._signing_key is not None:
            raise _NoKey
        await self._disk.run(partial(self._note, removal, key))
        self._remember_cuts([removal])
        log.info("removing old audit files", folder=str(self._root), **msgspec.to_builtins(removal))

    async def _delete(self, account: str, day: date, files: Iterable[StoredFile]) -> None:
        """Leaves `_settled` as it is: it may not include these files, and must never be too small."""
        for file in files:
            await self._disk.run(partial(self._disk.remove, file.path))
        await self._disk.run(partial(self._trail.remove_if_empty, account, day))

    def _note(self, removal: Removal, key: DigestKey | None) -> None:
        line = msgspec.json.encode(removal if key is None else sign_removal(removal, key))
        lines = _trimmed([*(self._disk.read(self._notes) or b"").splitlines(), line])
        self._disk.make_folder(self._notes.parent)
        self._disk.replace(self._notes, b"\n".join(lines) + b"\n")

    def _noted(self) -> list[Removal]:
        removals = []
        for line in (self._disk.read(self._notes) or b"").splitlines():
            with suppress(msgspec.MsgspecError, UnicodeDecodeError):
                removals.append(msgspec.json.decode(line, type=Removal))
        return removals

    def _remember_cuts(self, removals: Iterable[Removal]) -> None:
        for removal in removals:
            if removal.reason == FOR_SHORTAGE:
                with suppress(ValueError):
                    cut_at = datetime.strptime(removal.time, TIME_FORMAT).replace(tzinfo=UTC)
                    newest = datetime.strptime(removal.last, MINUTE_FORMAT).replace(tzinfo=UTC)
                    self._last_cut = EarlyRemoval(
                        cut_at, max(newest, self._last_cut.newest if self._last_cut else newest)
                    )


def _with_files(removal: Removal, files: Iterable[StoredFile]) -> Removal:
    """Adds the files to a note, except for summaries."""
    noted = [file for file in files if file.is_evidence]
    minutes = [*filter(None, (removal.first, removal.last)), *(file.minute for file in noted)]
    return replace(
        removal,
        files=removal.files + len(noted),
        bytes=removal.bytes + sum(file.length for file in noted),
        first=min(minutes, default=""),
        last=max(minutes, default=""),
    )


def _cap(sizes: Collection[int], limit: int) -> int:
    """Returns the size to which the largest accounts are cut. None is larger if their total is within the limit."""
    return fair_size(sizes, trimmed_size(limit)) if sum(sizes) > limit else limit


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
