"""Stores a region's backups in a directory or a bucket on a schedule, and deletes the oldest.

A file is deleted only if its name has this command's format, its header shows that it belongs to this region, and a
newer backup is stored and verified. The file name alone proves nothing, because two regions may have the same name.
"""

import re
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final, Protocol, override

lazy import trio

from keycluster.cli.common.output import CommandFailed, Output, failing_on, printable, reason
from keycluster.cli.common.progress import byte_progress
from keycluster.node.kms.upkeep.backup.format import (
    START_BYTES_MAX,
    BackupHead,
    BackupOrigin,
    BackupRefused,
    head_at_start,
)
from keycluster.node.kms.upkeep.backup.own_keys import cycle_text
lazy from keycluster.cluster.environment import Bucket, ObjectStoreFailed, ObjectStoreUnfit
lazy from keycluster.node.common.system.environment import open_bucket

SUFFIX: Final = ".kcbackup"
STAMP: Final = "%Y%m%dT%H%M%SZ"
TRY_AGAIN: Final = timedelta(minutes=10)
"""The retry delay after a failure, unless the backup interval is shorter."""
VERSIONS_REMAIN: Final = (
    "the bucket keeps versions, so removed backups remain as old versions, with keys that were deleted since: "
    "a lifecycle rule must expire them, unless one does"
)
QUIET: Final = Output(json=True)
"""An `Output` that shows no progress bar."""

IsOwnKey = Callable[[str], bool]
"""Asks the region whether the KMS key that a store names is one of its own. Raises CommandFailed."""
Make = Callable[[Path], None]
"""Writes a new backup to the file and verifies it. Raises CommandFailed or OSError."""


class ObjectsUnusable(CommandFailed):
    """Objects are missing or damaged. A versioned bucket may still have the originals."""


class Destination(Protocol):
    """A directory or a bucket. Methods raise CommandFailed or OSError."""

    keeps_versions: bool
    """Whether the bucket is versioned, so that a deleted backup remains as an old version. Set by `add`."""

    def names(self) -> list[str]: ...

    def add(self, name: str, make: Make) -> None: ...

    def read_start(self, name: str, length: int) -> bytes: ...

    def remove(self, name: str) -> None: ...


class DirectoryDestination:
    keeps_versions = False

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    @override
    def __str__(self) -> str:
        return str(self._folder)

    def names(self) -> list[str]:
        return [path.name for path in self._folder.iterdir() if path.is_file()]

    def add(self, name: str, make: Make) -> None:
        make(self._folder / name)

    def read_start(self, name: str, length: int) -> bytes:
        with (self._folder / name).open("rb") as file:
            return file.read(length)

    def remove(self, name: str) -> None:
        (self._folder / name).unlink(missing_ok=True)


class BucketDestination:
    """Stores backups in an S3 bucket. Each is staged in the temporary directory."""

    def __init__(self, bucket: Bucket, output: Output = QUIET, is_own_key: IsOwnKey = lambda _: False) -> None:
        """Raises CommandFailed if obstore isn't installed, or the bucket is unusable."""
        with failing_on(ObjectStoreUnfit):
            self._files = open_bucket(bucket)
        self._bucket = bucket
        self._output = output
        self._is_own_key = is_own_key
        self.keeps_versions = False

    @override
    def __str__(self) -> str:
        return str(self._bucket)

    def names(self) -> list[str]:
        return list(self._ask(self._files.file_names))

    def add(self, name: str, make: Make) -> None:
        with tempfile.TemporaryDirectory(prefix="keycluster-") as folder:
            path = Path(folder) / name
            make(path)
            size = path.stat().st_size
            with byte_progress("uploading", size, self._output) as show:
                self.keeps_versions = self._ask(self._files.upload, name, path, size, show)
        try:
            self.check_encryption(name)
        except CommandFailed:
            with suppress(CommandFailed):  # It would postpone the next backup, and count for --keep.
                self.remove(name)
            raise

    def check_encryption(self, name: str) -> None:
        """Raises CommandFailed if the store has encrypted a backup with one of the region's own keys."""
        try:
            key = self._ask(self._files.encryption_key, name)
            is_own = key is not None and self._is_own_key(key)
        except CommandFailed as failure:  # The credentials may be write-only.
            unchecked = "whether the store encrypts the backup with one of this region's keys"
            print(f"warning: not checked: {unchecked} ({printable(failure.message)})", file=sys.stderr)
            return
        if is_own:
            raise CommandFailed(cycle_text(self, key))

    def read_start(self, name: str, length: int) -> bytes:
        return bytes(self._ask(self._files.read_range, name, 0, length))

    def download(self, name: str, path: Path) -> bool:
        """Downloads a backup from the bucket. Returns False if the object doesn't exist."""
        size = self._ask(self._files.size, name)
        if size is None:
            return False
        with path.open("xb") as file, byte_progress("downloading", size, self._output) as show:
            self._ask(self._files.download, name, file, size, show)
        return True

    def remove(self, name: str) -> None:
        self._ask(self._files.remove, name)

    def _ask(self, request: Callable[..., Any], *details: object) -> Any:
        try:
            return trio.run(request, *details)
        except ObjectStoreFailed as failure:
            raise CommandFailed(f"{self._bucket}: {failure}") from None


def open_place(place: Path | Bucket, output: Output = QUIET, is_own_key: IsOwnKey = lambda _: False) -> Destination:
    return DirectoryDestination(place) if isinstance(place, Path) else BucketDestination(place, output, is_own_key)


@contextmanager
def local_copy(backup: Path | Bucket, output: Output) -> Iterator[Path]:
    """The path itself, or a temporary copy of the object that an s3:// address names. Raises CommandFailed."""
    if isinstance(backup, Path):
        yield backup
        return
    prefix, _, name = backup.prefix.rpartition("/")
    with tempfile.TemporaryDirectory(prefix="keycluster-") as folder:
        path = Path(folder) / "backup"
        try:
            is_there = bool(name) and BucketDestination(Bucket(backup.name, prefix), output).download(name, path)
        except OSError as error:
            hint = "set TMPDIR to a directory with enough free space for the backup"
            raise CommandFailed(f"{backup} can't be copied to {folder}: {error.strerror}", hint=hint) from None
        if not is_there:
            below = [other for other in BucketDestination(backup).names() if other.endswith(SUFFIX)]
            found = f"the last backup below that prefix is {backup}/{max(below)}" if below else None
            raise ObjectsUnusable(f"{backup}: there is no such object", hint=found)
        yield path


def keep_backups(
    place: Destination,
    region: str,
    make: Make,
    *,
    keep: int | None,
    every: timedelta | None,
    output: Output,
    origin: Callable[[], BackupOrigin | None] = lambda: None,
    record: Callable[[BackupHead], None] = lambda _: None,
) -> None:
    """Takes one backup. With `every`, keeps running and takes one whenever the newest is that old.

    The schedule survives a restart, because it is derived from the stored backups. `origin` fetches the region's
    identity. `record` reports a stored backup to the region.
    """
    while True:
        try:
            if every is not None:
                _sleep(_next(place, region, origin(), every))
            _add(place, region, make, record, keep=keep, output=output)
        except (CommandFailed, OSError) as error:
            if every is None:
                raise
            output.error(error if isinstance(error, CommandFailed) else CommandFailed(str(error)))
            _sleep(min(every, TRY_AGAIN))
        if every is None:
            return


def backups_of(region: str, names: list[str]) -> list[str]:
    """Returns the names that match this region's backup name format, oldest first."""
    form = re.compile(rf"{re.escape(region)}-\d{{8}}T\d{{6}}Z{re.escape(SUFFIX)}", re.ASCII)
    return sorted(name for name in names if form.fullmatch(name))


def _add(
    place: Destination,
    region: str,
    make: Make,
    record: Callable[[BackupHead], None],
    *,
    keep: int | None,
    output: Output,
) -> None:
    try:
        earlier = backups_of(region, place.names())
    except CommandFailed:  # Without --keep, write-only credentials are enough.
        if keep is not None:
            raise
        earlier = []
    while (name := f"{region}-{_now().strftime(STAMP)}{SUFFIX}") in earlier:
        _sleep(timedelta(seconds=1))
    head = _store(place, name, make)
    removed, skipped = list[str](), dict[str, str]()
    if isinstance(head, BackupHead):
        record(head)
        if keep is not None:
            removed, skipped = _remove_oldest(place, earlier, head, keep=keep - 1)
    versions_remain = bool(removed) and place.keeps_versions
    output.result(
        {"Place": str(place), "Name": name, "Removed": removed, "Skipped": skipped, "VersionsRemain": versions_remain},
        lines=[f"{place}: {name}" + (f"; removed {', '.join(removed)}" if removed else "")],
    )
    sys.stdout.flush()  # The next line may come in a day.
    if not output.json:
        for other, why in skipped.items():
            print(f"warning: --keep leaves {other} alone: {printable(why)}", file=sys.stderr)
        if versions_remain:
            print(f"warning: {VERSIONS_REMAIN}", file=sys.stderr)


def _store(place: Destination, name: str, make: Make) -> BackupHead | str:
    """Stores a new backup and returns its header. That is read locally, as the credentials may be write-only."""
    heads: list[BackupHead | str] = []

    def make_and_read(path: Path) -> None:
        make(path)
        heads.append(_head(DirectoryDestination(path.parent), path.name))

    place.add(name, make_and_read)
    return heads[0]


def _remove_oldest(
    place: Destination, names: list[str], newest: BackupHead, *, keep: int
) -> tuple[list[str], dict[str, str]]:
    """Deletes all but the newest `keep` of this region's backups.

    Returns the deleted names, and the reason for skipping each file that is unreadable or from another region.
    """
    own: list[tuple[bool, int, str]] = []
    skipped: dict[str, str] = {}
    for name in names:
        head = _head(place, name)
        if isinstance(head, str):
            skipped[name] = head
        elif newest.origin.made(head):
            # By cluster time, since the name has the writing machine's. Dates from fast clocks would stay the newest.
            own.append((head.taken <= newest.taken, head.taken, name))
        else:
            skipped[name] = f"it is a backup of {head.origin}"
    removed = [name for *_, name in sorted(own)[: max(0, len(own) - keep)]]
    for name in removed:
        place.remove(name)
    return removed, skipped


def _head(place: Destination, name: str) -> BackupHead | str:
    """Returns the backup's header, or an error message if it can't be read."""
    try:
        return head_at_start(place.read_start(name, START_BYTES_MAX))
    except (BackupRefused, CommandFailed) as error:
        return str(error)
    except OSError as error:
        return reason(error)


def _next(place: Destination, region: str, origin: BackupOrigin | None, every: timedelta) -> timedelta:
    """The time until the next backup is due. Another region's backups don't postpone it."""
    for name in reversed(backups_of(region, place.names())):
        head = _head(place, name)
        # An unreadable backup counts. Otherwise write-only credentials would cause backups in a tight loop.
        if origin is None or isinstance(head, str) or origin.made(head):
            newest = datetime.strptime(name.removeprefix(f"{region}-"), STAMP + SUFFIX).replace(tzinfo=UTC)
            return min(max(newest + every - _now(), timedelta()), every)
    return timedelta()


def _now() -> datetime:
    return datetime.now(UTC)


def _sleep(length: timedelta) -> None:
    time.sleep(length.total_seconds())
