"""Finds where timelines fork and end, from listings and headers. Nothing is decrypted, so the result is only advice."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from keycluster.cluster.schema.region.records import TimelineFork
from keycluster.node.kms.upkeep.archive.reading import checked_head, read_part, read_segment
from keycluster.node.kms.upkeep.archive.timeline import Timeline
from keycluster.node.kms.upkeep.backup.format import BackupRefused, head_at_start

HEADERS_MAX: Final = 3
"""The most objects to try for one header field. An object may be damaged, and a segment may have no timestamp."""

Forks = Mapping[str, TimelineFork | None]
"""Each timeline's fork point, by the timeline's name."""


@dataclass(frozen=True, slots=True)
class LastWrite:
    index: int
    time: int | None


async def read_fork(timeline: Timeline) -> TimelineFork | None:
    """Returns None for a first timeline, a damaged one, or one from before version 5. Raises `ObjectStoreFailed`."""
    complete = [listed for listed in await timeline.snapshots() if listed.is_complete]
    for listed in reversed(complete[-HEADERS_MAX:]):
        with suppress(BackupRefused):
            return head_at_start(await read_part(timeline, listed.parts[0])).fork
    return None


async def read_last_write(timeline: Timeline) -> LastWrite | None:
    """Returns None if the timeline is empty. Raises `ObjectStoreFailed`."""
    snapshots = [listed.snapshot for listed in await timeline.snapshots()]
    segments = await timeline.segments(beyond=snapshots[-1].index if snapshots else 0)
    if not segments:
        return LastWrite(snapshots[-1].index, snapshots[-1].time) if snapshots else None
    segments.sort(key=lambda segment: segment.last)
    for segment in reversed(segments[-HEADERS_MAX:]):
        with suppress(BackupRefused):
            if time := checked_head(await read_segment(timeline, segment), segment, None).time:
                return LastWrite(segments[-1].last, time)
    return LastWrite(segments[-1].last, None)


def last_shared_index(one: str, other: str, forks: Forks) -> int | None:
    """Returns the last index that two different timelines share, or None if they have no known common ancestor."""
    ours, theirs = _ancestors(one, forks), _ancestors(other, forks)
    return max((min(ours[name] + theirs[name]) for name in ours.keys() & theirs.keys()), default=None)


def _ancestors(name: str, forks: Forks) -> dict[str, list[int]]:
    """Maps a timeline and each of its ancestors to the indexes of the forks on the way there."""
    found: dict[str, list[int]] = {name: []}
    while (fork := forks.get(name)) is not None and fork.parent not in found:  # Renamed directories can form a cycle.
        found[fork.parent] = [*found[name], fork.index]
        name = fork.parent
    return found
