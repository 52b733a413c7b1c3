"""Finds the position in the archived log that corresponds to a given time.

The log's timestamps come from the region's clocks. If those were wrong and then set back, one time can correspond to
several positions.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import zip_longest
from typing import Final

from keycluster.cluster.schema.region.archive import ArchivedSegment, ArchivedSnapshot
from keycluster.cluster.types import SECOND, LogIndex
from keycluster.node.kms.upkeep.archive.reading import checked_head, downloads
from keycluster.node.kms.upkeep.archive.timeline import Timeline, follow
from keycluster.node.kms.upkeep.backup.format import BackupRefused

JITTER_NS: Final = 2 * SECOND
"""The amount by which the log's timestamps may go back without a wrong clock, because leaders hear different clocks."""


@dataclass(frozen=True, slots=True)
class Passage:
    """A position in the archived Raft log that matches the target time of a point-in-time restore.

    `index` and `time` mark the end of the last snapshot or log segment that isn't later than the target.
    """

    index: LogIndex
    time: int


class AmbiguousTime(BackupRefused):
    """The time to restore occurs more than once in the archived log, because the clocks were set back."""

    def __init__(self, passages: Sequence[Passage]) -> None:
        indexes = " and after ".join(str(passage.index) for passage in passages)
        super().__init__(f"the region's clocks were set back, so it passed that time after index {indexes}")
        self.passages = passages


async def find_passage(timeline: Timeline, snapshots: Sequence[ArchivedSnapshot], time: int) -> Passage | None:
    """Returns the position at which the archived log reaches `time`, or None if all `snapshots` are later.

    Raises `AmbiguousTime` or `ObjectStoreFailed`.

    Only the segments between the snapshots that enclose the time are read.
    """
    passages: list[Passage] = []
    for snapshot, following in zip_longest(snapshots, snapshots[1:]):
        if snapshot.time <= time and (following is None or following.time > time):
            path = follow(snapshot.index, await timeline.segments(beyond=snapshot.index))
            between = [one for one in path.segments if following is None or one.first <= following.index]
            passages += await _passages_in(timeline, Passage(snapshot.index, snapshot.time), between, time)
    if len(passages) > 1:
        raise AmbiguousTime(passages)
    return passages[0] if passages else None


async def _passages_in(
    timeline: Timeline, start: Passage, segments: Sequence[ArchivedSegment], time: int
) -> list[Passage]:
    passages, peak = [start], 0
    async with downloads(timeline, segments) as pending:
        async for download in pending:
            try:
                stamp = checked_head(await download.content(), download.segment, None).time
            except BackupRefused:  # A replay that gets here reports it.
                continue
            if stamp > time:
                peak = max(peak, stamp)
            elif stamp and not peak:
                passages[-1] = Passage(download.segment.last, stamp)
            elif stamp and peak - stamp > JITTER_NS:
                passages.append(Passage(download.segment.last, stamp))
                peak = 0
    return passages
