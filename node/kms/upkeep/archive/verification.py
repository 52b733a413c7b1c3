"""Verifies that archived snapshots and log segments are intact and have no gaps, without decrypting them."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from keycluster.cluster.environment import Disk
from keycluster.cluster.schema.region.archive import ArchivedSegment, ArchivedSnapshot
from keycluster.cluster.types import LogIndex
from keycluster.node.kms.upkeep.archive import names
from keycluster.node.kms.upkeep.archive.reading import checked_head, downloads, fetch_snapshot, named_origin
from keycluster.node.kms.upkeep.archive.segment import SegmentOrigin
from keycluster.node.kms.upkeep.archive.timeline import ListedSnapshot, Timeline, follow
from keycluster.node.kms.upkeep.backup.file import Progress
from keycluster.node.kms.upkeep.backup.format import BackupHead, BackupRefused


@dataclass(frozen=True, slots=True)
class RestorableRange:
    """A range of the archived log in which every point can be restored."""

    first: LogIndex
    first_time: int
    last: LogIndex
    last_time: int
    recovery_key: str


@dataclass(slots=True)
class TimelineReport:
    """The result of verifying one timeline of the archive: the restorable log ranges, and any problems."""

    newest: BackupHead | None = None
    """The header of the newest intact snapshot."""
    ranges: list[RestorableRange] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    encryption_keys: set[str] = field(default_factory=set)
    """The KMS keys with which the store has encrypted the newest snapshot, and the segments after it."""


async def verify_timeline(
    timeline: Timeline,
    snapshots: Sequence[ListedSnapshot],
    segments: Sequence[ArchivedSegment],
    *,
    path: Path,
    disk: Disk,
    progress: Progress,
) -> TimelineReport:
    """Verifies archived `snapshots` and Raft log `segments`, and reports any damage and the restorable log ranges.

    `path` is a scratch file for one snapshot at a time. Raises `ObjectStoreFailed` or OSError.
    """
    report, heads = TimelineReport(), []
    complete = [listed for listed in snapshots if listed.is_complete]
    for listed in complete:
        try:
            heads.append((listed.snapshot, (await fetch_snapshot(timeline, listed, path, disk, progress)).head))
        except BackupRefused as refusal:
            report.problems.append(f"{names.snapshot_directory(listed.snapshot)}: {refusal}")
    if not heads:
        report.problems.append("it has no usable snapshot")
        return report
    report.newest = heads[-1][1]

    times, named = await _read_segments(timeline, segments, report, progress)
    intact = [segment for segment in segments if segment in times]
    newest = next(listed for listed in complete if listed.snapshot == heads[-1][0])
    later = (names.segment_name(one) for one in intact if one.last > newest.snapshot.index)
    report.encryption_keys = await timeline.encryption_keys([*map(names.part_name, newest.parts), *later])

    for snapshot, head in heads:
        # A gap isn't damage if archiving restarted from this snapshot, as it does after a long outage, or when the
        # recovery key is replaced.
        if report.ranges and snapshot.follows > report.ranges[-1].last:
            report.problems.append(f"the entries after index {report.ranges[-1].last} can't be restored")
        if not report.ranges or head.index > report.ranges[-1].last:
            report.ranges.append(_range_from(head, intact, times, report))

    oldest = complete[0].snapshot.index  # Anything older is being pruned.
    # An incomplete snapshot is damage only if a segment refers to it. Others are left over from interrupted uploads.
    lost = [one for one in named - {listed.snapshot for listed in complete} if one.index >= oldest]
    report.problems += [f"{name}: it is incomplete or missing" for name in sorted(map(names.snapshot_directory, lost))]

    # Each segment names its predecessor, which reveals a missing one even if a later snapshot covers the gap.
    known = {one.id for one in segments} | {one.id for one in named} | {one.snapshot.id for one in snapshots}
    orphans = {one.first for one in segments if one.after not in known and one.first > oldest + 1}
    report.problems += [f"the segment that ends at index {first - 1} is missing" for first in sorted(orphans)]
    return report


async def _read_segments(
    timeline: Timeline, segments: Sequence[ArchivedSegment], report: TimelineReport, progress: Progress
) -> tuple[dict[ArchivedSegment, int], set[ArchivedSnapshot]]:
    """Downloads and checks archived log segments, and adds a problem to `report` for each bad one.

    Returns the timestamp of each intact segment, and the snapshots named in those segments' headers.
    """
    named: set[ArchivedSnapshot] = set()
    times: dict[ArchivedSegment, int] = {}
    origin, name = None, named_origin(timeline)[1]
    if name is not None and report.newest is not None:
        origin = SegmentOrigin(report.newest.region, report.newest.region_id, name)
    async with downloads(timeline, segments) as pending:
        async for download in pending:
            try:
                head = checked_head(await download.content(), download.segment, origin)
            except BackupRefused as refusal:
                report.problems.append(f"{names.segment_name(download.segment)}: {refusal}")
            else:
                origin, times[download.segment] = head.origin, head.time
                named.add(head.snapshot)
            progress(1)
    return times, named


def _range_from(
    head: BackupHead, segments: Sequence[ArchivedSegment], times: dict[ArchivedSegment, int], report: TimelineReport
) -> RestorableRange:
    path = follow(head.index, segments)
    if path.branches:
        report.problems.append(path.fork_text)
    last_time = next(filter(None, (times[segment] for segment in reversed(path.segments))), head.taken)
    return RestorableRange(head.index, head.taken, path.end, last_time, head.recovery_key)
