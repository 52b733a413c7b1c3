"""Finds the timelines in an archive, for `region restore` and `backup verify`, and reports the errors of reading it."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import trio

from keycluster.cli.backup.destinations import SUFFIX, ObjectsUnusable
from keycluster.cli.common.output import CommandFailed, reason, when
from keycluster.cli.common.trail_files import ARCHIVE_PREFIX, CREDENTIALS_HINT
from keycluster.cluster.environment import Bucket, Environment, ObjectStoreFailed, ObjectStoreUnfit
from keycluster.cluster.store.errors import DiskFull, StoreError
from keycluster.cluster.types import SECOND
from keycluster.node.common.object_stores.directory_archive import open_archive
from keycluster.node.kms.upkeep.archive.names import SUFFIXES
from keycluster.node.kms.upkeep.archive.plan import BeforeOldestSnapshot
from keycluster.node.kms.upkeep.archive.timeline import Timeline, find_timelines
from keycluster.node.kms.upkeep.archive.times import AmbiguousTime
from keycluster.node.kms.upkeep.backup.format import BackupRefused
from keycluster.node.kms.upkeep.membership.restoring import RestoreFailed
lazy from keycluster.node.common.object_stores.bucket_versions import FirstVersions

DENIED: Final = ("AccessDenied", "403 Forbidden")
SPACE_HINT: Final = "set TMPDIR to a directory with free space for five times the region's state"


def timelines_at(place: Path | Bucket, environment: Environment, *, with_hidden: bool = False) -> list[Timeline]:
    """Returns the timelines at a place, or none if it is no archive. Raises CommandFailed."""
    if isinstance(place, Path):
        if not place.is_dir():
            return []
        place = place.resolve()
    elif place.prefix.endswith(SUFFIX):
        return []
    try:
        found = trio.run(_find, place, environment, with_hidden)
        if not found and isinstance(place, Bucket):
            found = trio.run(_find, place.below(ARCHIVE_PREFIX), environment, with_hidden)
    except ObjectStoreUnfit as error:
        raise CommandFailed(str(error), hint=CREDENTIALS_HINT) from None
    except ObjectStoreFailed as error:
        if isinstance(place, Bucket) and place.prefix and str(error) in DENIED:
            return []  # It may be a backup under another name, which can be read without the permission to list.
        raise CommandFailed(f"{place} can't be listed: {error}") from None
    return found


async def _find(place: Path | Bucket, environment: Environment, with_hidden: bool) -> list[Timeline]:
    store = open_archive(place, environment)
    if with_hidden and isinstance(place, Bucket):
        store = FirstVersions(place)
        await store.load(SUFFIXES)
    return await find_timelines(store)


@contextmanager
def reading(timeline: Timeline | Path | Bucket) -> Iterator[None]:
    """Converts the errors of reading and replaying a timeline, or of opening a backup, to CommandFailed."""
    try:
        yield
    except BeforeOldestSnapshot as refusal:
        raise ObjectsUnusable(f"{timeline}: {refusal}, and is from {when(refusal.time / SECOND)}") from None
    except AmbiguousTime as refusal:
        choices = " or ".join(f"--until {one.index} ({when(one.time / SECOND)})" for one in refusal.passages)
        raise CommandFailed(f"{timeline}: {refusal}", hint=f"give a log index instead, such as {choices}") from None
    except (BackupRefused, RestoreFailed) as refusal:
        raise ObjectsUnusable(f"{timeline}: {refusal}") from None
    except ObjectStoreFailed as error:
        raise CommandFailed(f"{timeline} can't be read: {error}") from None
    except StoreError as error:
        raise CommandFailed(str(error), hint=SPACE_HINT if isinstance(error, DiskFull) else None) from None
    except OSError as error:
        raise CommandFailed(reason(error), hint=SPACE_HINT) from None


@contextmanager
def scratch_directory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="keycluster-") as name:
        yield Path(name)
