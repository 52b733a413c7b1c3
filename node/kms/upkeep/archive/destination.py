"""A node's access to the archive, used to upload both log segments and snapshots."""

from enum import Enum
from typing import Final

import structlog
import trio
from msgspec.structs import replace

from keycluster.cluster.environment import ObjectStore, ObjectStoreFailed, ObjectTaken
from keycluster.cluster.schema.commands import CommandBody, encode_command, region_caller
from keycluster.cluster.schema.region.archive import (
    ArchiveChain,
    ArchivedSegment,
    ArchiveRecord,
    NoteFork,
    load_archive,
)
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.schema.region.terms import load_term
from keycluster.cluster.store.log import LogStore
from keycluster.cluster.types import LogIndex, NodeId
from keycluster.cluster.wire.errors import KmsError
from keycluster.node.kms.upkeep.archive import names
from keycluster.node.kms.upkeep.archive.reading import checked_head, read_segment
from keycluster.node.kms.upkeep.archive.segment import SegmentOrigin, newest_stamp
from keycluster.node.kms.upkeep.archive.timeline import Timeline
from keycluster.node.kms.upkeep.backup.format import BackupRefused
from keycluster.node.kms.upkeep.consensus.interface import Consensus

PROPOSAL_S: Final = 5.0
NAMES_CHECKED: Final = 32
REQUEST_S: Final = 5.0
BYTES_PER_S: Final = 175_000
"""The slowest upload rate that is tolerated, 1.4 Mbit/s.

An upload times out after `REQUEST_S` plus its duration at this rate, because a hung request would delay all later
writes.
"""

log = structlog.get_logger(__name__)


class ChainFault(Enum):
    """A way in which the archive differs from the snapshot and log segments that the region has uploaded to it."""

    MISSING = "objects that the region has archived are missing"
    DAMAGED = "objects that the region has archived are damaged"
    DIVERGED = "another copy of the region has written to its timeline"


class Destination:
    """The bucket or directory to which this node archives. Methods that access it raise `ObjectStoreFailed`."""

    def __init__(self, store: ObjectStore, *, place: str, node: NodeId, consensus: Consensus, log: LogStore) -> None:
        self._log = log
        self.store = store
        self.place = place
        self._node = node
        self._consensus = consensus

    @property
    def is_leader(self) -> bool:
        return self._consensus.leader == self._node

    def archive(self) -> ArchiveRecord | None:
        """Returns the replicated record that describes the region's archive.

        Returns None if archiving hasn't begun, or uses another bucket or directory than this node is configured for.
        """
        archive = load_archive(self._consensus.view)
        return archive if archive is not None and archive.place == self.place and archive.timeline else None

    def origin(self, archive: ArchiveRecord) -> SegmentOrigin:
        region = load_region(self._consensus.view)
        assert region is not None  # The region has an archive.
        return SegmentOrigin(region.region, region.region_id, archive.timeline)

    def timeline(self, archive: ArchiveRecord) -> Timeline:
        origin = self.origin(archive)
        return Timeline(self.store, names.timeline_prefix(origin.region, origin.region_id, origin.timeline))

    async def create(self, archive: ArchiveRecord, name: str, content: bytes) -> None:
        seconds = REQUEST_S + len(content) / BYTES_PER_S
        with trio.move_on_after(seconds):
            try:
                return await self.store.create(self.timeline(archive).prefix + name, content)
            except ObjectTaken:
                raise ObjectStoreFailed(f"{name} was damaged during an earlier attempt") from None
        raise ObjectStoreFailed(f"no response within {seconds:.0f} s")

    async def probe(self, archive: ArchiveRecord) -> None:
        with trio.move_on_after(REQUEST_S):
            await self.timeline(archive).first_names(names.SNAPSHOTS, count=1)
            return
        raise ObjectStoreFailed(f"no response within {REQUEST_S:.0f} s")

    async def check_end(self, archive: ArchiveRecord, chain: ArchiveChain) -> ChainFault | None:
        """Checks that the archive ends with the last upload that the region has recorded. Returns the fault, if any.

        `MISSING` means that the upload is gone: the store was emptied, or the nodes don't share the archive's
        directory. `DIVERGED` means that another copy of the region has uploaded a later segment. That can happen if the
        disk of a region's only Raft voter was cloned or rolled back.
        """
        timeline, last = self.timeline(archive), chain.segment
        with trio.move_on_after(2 * REQUEST_S):
            start = names.segments_from(chain.end + 1) if last is None else names.segment_name(last)[:-1]
            listed = await timeline.first_names(names.CHANGES, after=start, count=NAMES_CHECKED)
            segments = list(filter(None, map(names.parse_segment, listed)))
            if last is None and not await timeline.first_names(names.snapshot_directory(chain.snapshot), count=1):
                return ChainFault.MISSING
            if last is not None and last not in segments:
                return ChainFault.MISSING
            for segment in segments:
                if (last is None or segment.first > last.first) and await self.is_foreign(timeline, segment, chain):
                    # A node writes only what every serving node has applied, so a current state knows of it.
                    is_current = self._consensus.may_serve() and self.archive() == archive
                    return ChainFault.DIVERGED if is_current else None
            return None
        raise ObjectStoreFailed(f"no response within {2 * REQUEST_S:.0f} s")

    async def note_successor(self, archive: ArchiveRecord) -> None:
        """Sets a status warning if the archive shows that another copy of this region has been restored or recovered.

        Each restore or recovery starts a new timeline in the archive. A newer one that this region doesn't know means
        that this region may have been replaced, and may be serving stale state. The region keeps serving, because a
        restore drill creates a timeline too.
        """
        directory = self.timeline(archive).prefix.removesuffix(f"{archive.timeline}/")
        listed = [one.removeprefix(directory).removesuffix("/") for one in await self.store.folders(directory)]
        newest = max(filter(names.TIMELINE.fullmatch, listed), default="")  # Names begin with the time.
        region, current = load_region(self._consensus.view), self.archive()
        if region is None or current is None or not self._consensus.may_serve():
            return  # An outdated state may not know the region's own newest timeline.
        if newest > max(current.timeline, region.known_timeline):
            await self.record(NoteFork(newest))

    async def note_abandoned_writes(self, archive: ArchiveRecord) -> None:
        """Sets a status warning if the archive has writes that the region lost in a recovery from a lost quorum.

        Such a recovery continues from the surviving nodes' Raft log, but the other nodes may have uploaded later
        entries to the archive.
        """
        region = load_region(self._consensus.view)
        if region is None or (left := region.abandoned) is None or not self.is_leader:
            return
        # The recovery can have missed these segments because the object store was unreachable. Or the excluded nodes
        # were started again, and uploaded them afterwards.
        if later := await self.timeline(replace(archive, timeline=left.parent)).segments(beyond=left.index):
            await self.record(NoteFork(left.parent, max(segment.last for segment in later)))

    async def is_foreign(self, timeline: Timeline, segment: ArchivedSegment, chain: ArchiveChain) -> bool:
        """Whether a Raft log segment in the archive was uploaded by a clone of this region, instead of by the region.

        `chain` is the region's record of its uploads, and doesn't include `segment`. That alone doesn't prove that a
        clone exists, because a node uploads a segment first and records the upload afterwards.
        """
        # The region's own segment would directly follow the last recorded upload, and agree with this node's Raft log.
        if (segment.after, segment.first) != (chain.end_id, chain.end + 1):
            return True
        if segment.last > self._consensus.view.applied_index:
            return True
        try:
            stamp = checked_head(await read_segment(timeline, segment), segment, None).time
        except BackupRefused:
            return False
        return self.own_stamp(segment) not in (None, stamp)

    def own_stamp(self, segment: ArchivedSegment) -> int | None:
        """Returns the time that the segment's head has if it is from this node's log, or None if that is unknown."""
        if segment.first < self._log.first_index or not self.is_stored(segment.last):
            return None
        indexes = range(segment.last, segment.first - 1, -1)
        own = (newest_stamp(self._log.entries(LogIndex(index), LogIndex(index + 1), 1)) for index in indexes)
        return next(filter(None, own), 0)

    def term_lasted_until(self, index: LogIndex) -> int:
        """Returns the time of the last applied command in an applied entry's term, or 0 if that is unknown."""
        is_known = self._log.first_index - 1 <= index and self.is_stored(index)
        record = load_term(self._consensus.view, self._log.term(index)) if is_known else None
        return 0 if record is None else record.time

    def is_stored(self, index: LogIndex) -> bool:
        """Whether this node's Raft log on disk is known to hold the committed entries up to `index`.

        Until then, the disk may still have a deposed leader's entries there, which must not be archived.
        """
        stored, view = self._log, self._consensus.view
        is_in_log = max(index, stored.first_index - 1) <= view.applied_index <= stored.last_index
        return is_in_log and stored.term(view.applied_index) == view.applied_term

    async def record(self, command: CommandBody) -> bool:
        """Proposes a Raft command that updates the archive's metadata. Returns whether it is known to have succeeded.

        Returns False after a timeout or a rejection, for example because another node recorded its upload first.
        """
        with trio.move_on_after(PROPOSAL_S):
            try:
                outcome = await self._consensus.propose(encode_command(command, region_caller(self._node)))
            except KmsError as refusal:
                log.info("archive command deferred", command=type(command).__name__, reason=refusal.message)
            else:
                return outcome.error_code is None
        return False
