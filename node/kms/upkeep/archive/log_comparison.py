"""Finds out whether the region's archive has writes that a surviving node's Raft log lacks.

`region recover` uses this after the loss of a quorum. The archived objects' names contain their log indexes, so
nothing is downloaded but the fork points of timelines that the node doesn't know, and at most one segment.
"""

from dataclasses import dataclass
from typing import Final

import trio

from keycluster.cluster.environment import ObjectStore, ObjectStoreFailed
from keycluster.cluster.raft.log import read_all
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.archive import ArchivedSegment, load_archive
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.store.log import LogStore
from keycluster.cluster.types import LogIndex
from keycluster.node.kms.upkeep.archive.lineage import last_shared_index, read_fork
from keycluster.node.kms.upkeep.archive.names import TIMELINE, timeline_prefix
from keycluster.node.kms.upkeep.archive.reading import checked_head, read_segment
from keycluster.node.kms.upkeep.archive.segment import newest_stamp
from keycluster.node.kms.upkeep.archive.timeline import Timeline
from keycluster.node.kms.upkeep.backup.format import BackupRefused

LIST_S_MAX: Final = 15.0
"""The time limit for listing the archive during a recovery.

The store may be lost together with the voters, and must not delay the recovery for long.
"""


class ArchiveNotChecked(Exception):
    """The region's archive couldn't be compared with a node's Raft log. The message says why.

    After the loss of a quorum, that comparison shows whether the surviving node lacks any archived writes.
    """


@dataclass(frozen=True, slots=True)
class ArchiveEnd:
    """The highest Raft log index in one timeline of the archive."""

    timeline: Timeline
    index: int
    segment: ArchivedSegment | None
    """The segment that ends there, or None if a snapshot does."""

    @property
    def name(self) -> str:
        """The timeline's name, without its location."""
        return str(self.timeline).rpartition("/")[2]


async def find_archive_end(store: ObjectStore, region: str, state: StateReader, *, log_end: int) -> ArchiveEnd:
    """Returns the highest Raft log index that the region has uploaded to its archive.

    The search covers the timeline that `state` names, and any that were started later. Raises `ArchiveNotChecked` if
    the index can't be determined, for example because the store can't be listed.

    `log_end` is the last index of this node's Raft log. If the archive goes no further, but is a stale copy or has one
    of those later timelines, `ArchiveNotChecked` is raised too: the node could still lack writes.
    """
    try:
        with trio.move_on_after(LIST_S_MAX):
            return await _find_end(store, region, state, log_end)
    except ObjectStoreFailed as error:
        raise ArchiveNotChecked(f"{store} can't be listed: {error}") from None
    raise ArchiveNotChecked(f"{store} wasn't listed within {LIST_S_MAX:g} s")


async def check_same_entries(end: ArchiveEnd, log: LogStore) -> None:
    """Raises `ArchiveNotChecked` unless the log has the same last command as the archive, up to the archive's end.

    This is needed if the node hasn't applied that far. A leader that is cut off appends entries that are never
    committed, while the others elect a new one, and archive their own writes under the same indexes.
    """
    if (segment := end.segment) is not None:
        own = read_all(log, max(segment.first, log.first_index), LogIndex(segment.last + 1))
        try:
            with trio.fail_after(LIST_S_MAX):
                head = checked_head(await read_segment(end.timeline, segment), segment, None)
        except (BackupRefused, ObjectStoreFailed, trio.TooSlowError) as error:
            raise ArchiveNotChecked(f"its last segment can't be read: {str(error) or 'timed out'}") from None
        if head.time == newest_stamp(list(own)) != 0:
            return
    raise ArchiveNotChecked(f"its entries up to {end.index} may not be those of this node's log")


async def _find_end(store: ObjectStore, region: str, state: StateReader, log_end: int) -> ArchiveEnd:
    record, archive = load_region(state), load_archive(state)
    own = "" if archive is None else archive.timeline
    recorded = 0 if archive is None or archive.chain is None else archive.chain.end
    directory = timeline_prefix(region, "" if record is None else record.region_id, "").removesuffix("/")
    # An operator has acknowledged the timelines up to this one, for example as rehearsals.
    acknowledged = "" if record is None or record.contested_timeline else record.known_timeline
    ends: dict[str, ArchiveEnd] = {}
    for prefix in await store.folders(directory):
        name = prefix.removeprefix(directory).removesuffix("/")
        if TIMELINE.fullmatch(name) and (name == own or name > max(own, acknowledged)):  # Names begin with the time.
            timeline = Timeline(store, prefix)
            indexes = [listed.snapshot.index for listed in await timeline.snapshots()]
            segments = await timeline.segments(beyond=max(indexes, default=0))
            if (last := max(segments, key=lambda segment: segment.last, default=None)) is not None:
                ends[name] = ArchiveEnd(timeline, last.last, last)
            elif indexes:
                ends[name] = ArchiveEnd(timeline, max(indexes), None)
    if not ends:
        raise ArchiveNotChecked(f"{store} has no current timeline of this region")

    if own in ends and ends[own].index > log_end:
        return ends[own]
    if record is not None and "" < record.contested_timeline < own:  # As after a rollback that the archive revealed.
        raise ArchiveNotChecked(f"the earlier timeline {record.contested_timeline} has writes that this node lacks")

    # A higher index in another history isn't "further". Otherwise an intact standby would send its operator to the
    # timeline that the rolled-back voters began.
    forks = {name: await read_fork(Timeline(store, f"{directory}{name}/")) for name in ends if name != own}
    for name in forks:
        if (shared := last_shared_index(own, name, forks)) is not None and shared < log_end:
            raise ArchiveNotChecked(
                f"the timeline {ends[name].timeline} forked after entry {shared}, so it lacks this node's later "
                "entries. It has others, which matter only if applications wrote to it"
            )
    furthest = max(ends.values(), key=lambda end: end.index)
    if furthest.index > log_end:
        return furthest

    # The archive goes no further than the log. That shows that no archived write is lost only if the archive has the
    # same history, and is up to date.
    if unknown := ends.keys() - {own}:  # Another history may have other writes at the same indexes.
        raise ArchiveNotChecked(f"this node doesn't know the timeline {ends[max(unknown)].timeline}")
    if furthest.index < recorded:
        raise ArchiveNotChecked(f"{store} is an old copy: it ends at entry {furthest.index}, but had entry {recorded}")
    return furthest
