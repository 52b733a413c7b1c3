"""Points to --hidden-versions when a bucket still has the objects that a command misses."""

import argparse
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import trio

from keycluster.cli.backup.destinations import SUFFIX, ObjectsUnusable
from keycluster.cli.common.output import printable
from keycluster.cli.common.trail_files import parse_place
from keycluster.cluster.environment import Bucket, ObjectStoreFailed
from keycluster.node.kms.upkeep.archive import names
lazy from keycluster.node.common.object_stores.bucket_versions import FirstVersions
lazy from keycluster.node.kms.upkeep.archive.timeline import Timeline

SEARCH_S_MAX: Final = 20.0


@contextmanager
def pointing_to_hidden_versions(place: Path | Bucket, options: argparse.Namespace) -> Iterator[None]:
    try:
        yield
    except ObjectsUnusable as failure:
        if isinstance(place, Bucket) and not options.hidden_versions and not place.prefix.endswith(SUFFIX):
            failure.hint = ". Otherwise ".join(filter(None, (trio.run(_advice, place), failure.hint))) or None
        raise


def hidden_end(timeline: Timeline, options: argparse.Namespace) -> str | None:
    """Returns a line if a bucket hides the timeline's last segments. The rest would pass for a whole timeline."""
    if options.hidden_versions or not isinstance(place := parse_place(str(timeline)), Bucket):
        return None
    try:
        is_hidden = trio.run(_is_end_hidden, timeline, place)
    except ObjectStoreFailed as error:
        print(printable(f"warning: not checked: whether the end of {timeline} was deleted ({error})"), file=sys.stderr)
        return None
    return "its last segments were deleted" if is_hidden else None


async def _is_end_hidden(timeline: Timeline, bucket: Bucket) -> bool:
    """Pruning deletes nothing beyond the newest snapshot."""
    versions, snapshots = FirstVersions(bucket), await timeline.snapshots()
    if not snapshots:
        return False
    index = snapshots[-1].snapshot.index
    visible = [names.segment_name(one) for one in await timeline.segments(beyond=index)]
    if not await versions.is_versioned(max(visible, default=names.part_name(snapshots[-1].parts[0]))):
        return False
    return await versions.hides_any((names.SEGMENT_SUFFIX,), after=max(visible, default=names.segments_from(index + 1)))


async def _advice(bucket: Bucket) -> str | None:
    try:
        with trio.fail_after(SEARCH_S_MAX):
            has_hidden = await FirstVersions(bucket).hides_any(names.SUFFIXES)
    except (ObjectStoreFailed, trio.TooSlowError) as error:
        unchecked = f"not checked: {str(error) or 'there are too many objects'}"
        return f"if the bucket keeps versions ({unchecked}), --hidden-versions reads deleted and overwritten objects"
    return "the bucket keeps versions of deleted or overwritten objects: add --hidden-versions" if has_hidden else None
