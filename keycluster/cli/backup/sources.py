"""Opens an archive, a backup file or a data directory, for the commands that restore or verify one."""

import argparse
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from keycluster.cli.common.arguments import moment_of, whole_number
from keycluster.cli.common.output import CommandFailed, Output
lazy from keycluster.cli.backup.archive_access import scratch_directory, timelines_at
lazy from keycluster.cli.backup.archive_restore import ArchiveRestore
lazy from keycluster.cli.backup.destinations import ObjectsUnusable, local_copy
lazy from keycluster.cli.backup.hidden_versions import pointing_to_hidden_versions
lazy from keycluster.cluster.crypto.recovery_key_id import recovery_key_id
lazy from keycluster.cluster.store.errors import StoreError
lazy from keycluster.cluster.types import ClusterTime, LogIndex
lazy from keycluster.node.common.system.environment import RealDisk
lazy from keycluster.node.kms.upkeep.archive.plan import Until
lazy from keycluster.node.kms.upkeep.backup.data_directory import opened_folder, read_recovery_key
lazy from keycluster.node.kms.upkeep.backup.file import BackupFile
lazy from keycluster.node.kms.upkeep.backup.format import BackupRefused

if TYPE_CHECKING:  # A dataclass evaluates its fields' annotations, which would trigger a lazy import.
    from keycluster.cluster.environment import Bucket, Environment
    from keycluster.node.common.identity.recovery_key import OpenRecoveryKey
    from keycluster.node.kms.upkeep.archive.plan import Until
    from keycluster.node.kms.upkeep.backup.file import BackupFile
    from keycluster.node.kms.upkeep.backup.format import BackupHead, OpenedBackup


@dataclass(frozen=True, slots=True)
class Source:
    """A state that can be restored, as far as that shows without the shares."""

    region: str
    recovery_key: str
    """The id of the key that `opened` needs."""
    opened: Callable[[OpenRecoveryKey], AbstractContextManager[OpenedBackup]]


def add_archive_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("restoring from an archive")
    group.add_argument(
        "--until",
        type=_until,
        metavar="POINT",
        help="stop at a log index, or at a time such as 2026-12-20T04:00 (UTC) or 2h (ago); default: the archive's end",
    )
    group.add_argument(
        "--lose-later-keys", action="store_true", help="with --until: accept that later keys and material are left out"
    )
    group.add_argument(
        "--partial", action="store_true", help="if objects are missing or damaged, restore the last point before them"
    )
    group.add_argument(
        "--trust-log", action="store_true", help="restore the log's writes even if the last state digests don't match"
    )
    add_versions_option(group)


def add_versions_option(parser: argparse._ActionsContainer) -> None:
    parser.add_argument(
        "--hidden-versions",
        action="store_true",
        help="in a versioned bucket, read each archived object as it was written, even if deleted or overwritten",
    )


def _until(text: str) -> Until:
    if text.isascii() and text.isdigit():
        return Until(index=LogIndex(whole_number(text)))
    return Until(time=ClusterTime(round(moment_of(text).timestamp() * 10**6) * 1_000))


def read_backup(path: Path, name: str) -> BackupFile:
    """Reads and verifies a backup file. `name` is its name in error messages."""
    try:
        return BackupFile.read(path, RealDisk())
    except BackupRefused as refusal:
        raise CommandFailed(f"{name}: {refusal}") from None


@contextmanager
def open_source(
    place: Path | Bucket,
    options: argparse.Namespace,
    output: Output,
    *,
    region: str | None,
    environment: Environment,
) -> Iterator[Source]:
    """Raises CommandFailed if the source can't be restored, so that this is known before the custodians are called.

    `options` has those of `add_archive_options`. With `region`, the source must be that region's.
    """
    with pointing_to_hidden_versions(place, options):
        yield from _open(place, options, output, region, environment)


def _open(
    place: Path | Bucket, options: argparse.Namespace, output: Output, region: str | None, environment: Environment
) -> Iterator[Source]:
    if timelines := timelines_at(place, environment, with_hidden=options.hidden_versions):
        with scratch_directory() as folder:
            archive = ArchiveRestore(timelines, options, region=region, folder=folder, environment=environment)
            head = archive.plan.snapshot.head
            yield Source(_checked_region(head, region), head.recovery_key, archive.opened)
    elif options.until is not None or options.partial or options.lose_later_keys or options.trust_log:
        raise ObjectsUnusable(
            f"{place} is no archive: --until, --lose-later-keys, --partial and --trust-log need one", status=2
        )
    else:
        with open_state(place, output, region=region, environment=environment) as source:
            yield source


@contextmanager
def open_state(
    place: Path | Bucket, output: Output, *, region: str | None, environment: Environment
) -> Iterator[Source]:
    """Like `open_source`, for a place that is no archive."""
    if isinstance(place, Path) and place.is_dir():
        yield _data_directory(place, region, environment)
    else:
        with local_copy(place, output) as path:
            yield _backup_file(path, str(place), region, environment)


def _data_directory(path: Path, region: str | None, environment: Environment) -> Source:
    try:
        key_id = recovery_key_id(read_recovery_key(path, environment.disk).public_key)
    except (BackupRefused, StoreError) as refusal:
        raise CommandFailed(f"{path}: {refusal}") from None
    if region is None:
        raise CommandFailed(f"{path} is a data directory: name its region with --region", status=2)
    return Source(region, key_id, lambda key: opened_folder(path, key, region=region, environment=environment))


def _backup_file(path: Path, name: str, region: str | None, environment: Environment) -> Source:
    file, disk, entropy = read_backup(path, name), environment.disk, environment.entropy
    try:
        file.check_version()
    except BackupRefused as refusal:
        raise CommandFailed(f"{name}: {refusal}") from None
    region = _checked_region(file.head, region)
    return Source(region, file.head.recovery_key, lambda key: nullcontext(file.open(key, disk=disk, entropy=entropy)))


def _checked_region(head: BackupHead, region: str | None) -> str:
    if region not in (None, head.region):
        raise CommandFailed(
            f"this is a backup of region {head.region}, and the configuration is for {region}",
            hint="the region's name can't change, because it is part of every key's ARN",
        )
    return head.region
