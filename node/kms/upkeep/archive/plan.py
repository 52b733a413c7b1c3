"""Plans a point-in-time restore: chooses an archived snapshot, and the log segments to apply to it."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from keycluster.cluster.environment import Disk
from keycluster.cluster.types import ClusterTime, LogIndex
from keycluster.node.kms.upkeep.archive import names
from keycluster.node.kms.upkeep.archive.reading import fetch_snapshot
from keycluster.node.kms.upkeep.archive.timeline import ListedSnapshot, SegmentPath, Timeline, follow
from keycluster.node.kms.upkeep.archive.times import find_passage
from keycluster.node.kms.upkeep.backup.file import BackupFile, Progress
from keycluster.node.kms.upkeep.backup.format import BackupRefused


@dataclass(frozen=True, slots=True)
class Until:
    """The target of a point-in-time restore: a log index or a time. With neither, it is the last archived entry."""

    index: LogIndex | None = None
    time: ClusterTime | None = None
    floor: int = 0
    """The log index up to which entries count as earlier than `time`, even if fast clocks stamped them later."""

    @property
    def is_end(self) -> bool:
        return self.index is None and self.time is None

    def includes(self, index: LogIndex, time: int) -> bool:
        if self.time is not None:
            return index <= self.floor or time <= self.time
        return self.index is None or index <= self.index


@dataclass(frozen=True, slots=True)
class RestorePlan:
    """The inputs of a point-in-time restore: a downloaded snapshot, and the archived log segments to apply to it."""

    timeline: Timeline
    until: Until
    snapshot: BackupFile
    path: SegmentPath
    known_end: LogIndex
    """The highest index that any object of the timeline names."""
    skipped: tuple[str, ...]
    """A line for each newer snapshot that is unusable."""

    @property
    def obstacle(self) -> str:
        """The reason why the restore can't reach a later log index, as a message for the operator."""
        if self.path.branches:
            return self.path.fork_text
        if self.path.end < self.known_end:
            return f"the next entries are missing, although the archive has objects up to index {self.known_end}"
        return "the archive ends there. That is normal if the only later writes were new sessions and last-use times"

    @property
    def falls_short(self) -> bool:
        """Whether the available archived log segments end before the log index that the restore should reach.

        Always false if the restore's target is a time, because a shortfall then shows only when the segments are
        applied.
        """
        if self.until.time is not None:
            return False
        return self.path.end < (self.known_end if self.until.index is None else self.until.index)


class BeforeOldestSnapshot(BackupRefused):
    """The requested restore point is earlier than the oldest snapshot in the timeline being restored."""

    def __init__(self, oldest: ListedSnapshot) -> None:
        super().__init__(f"its oldest snapshot is later than that: it has index {oldest.snapshot.index}")
        self.time = oldest.snapshot.time


async def plan_restore(
    timeline: Timeline,
    until: Until,
    path: Path,
    disk: Disk,
    progress: Progress,
    *,
    accept: Callable[[BackupFile], None] = lambda _: None,
) -> RestorePlan:
    """Plans a restore to the point `until`: downloads the newest usable snapshot before that point to `path`.

    The plan also lists the log segments to apply to the snapshot. Nothing is decrypted, so no key is needed.

    `accept` may reject a snapshot by raising `BackupRefused`, and runs in a thread. Raises `BackupRefused`,
    `ObjectStoreFailed` or OSError.
    """
    snapshots = await timeline.snapshots()
    if not snapshots:
        raise BackupRefused("it has no snapshot")
    limit: int | None = until.index
    if until.time is not None:
        passage = await find_passage(timeline, [one.snapshot for one in snapshots if one.is_complete], until.time)
        limit = -1 if passage is None else passage.index
        until = replace(until, floor=limit)
    candidates = [one for one in reversed(snapshots) if limit is None or one.snapshot.index <= limit]
    if not candidates:
        raise BeforeOldestSnapshot(snapshots[0])
    skipped = []
    # An older snapshot never gets further than a newer one, since it needs the same segments and more.
    for listed in candidates:
        try:
            file = await fetch_snapshot(timeline, listed, path, disk, progress)
            await disk.run(partial(accept, file))
        except BackupRefused as refusal:
            skipped.append(f"{names.snapshot_directory(listed.snapshot)}: {refusal}")
            continue
        file.check_version()
        segments = await timeline.segments(beyond=listed.snapshot.index)
        known_end = max(snapshots[-1].snapshot.index, max((one.last for one in segments), default=LogIndex(0)))
        return RestorePlan(timeline, until, file, follow(listed.snapshot.index, segments), known_end, tuple(skipped))
    raise BackupRefused(f"it has no usable snapshot: {skipped[0]}")
