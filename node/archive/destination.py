"""A node's access to its region's archive, which the writers of segments and of snapshots share."""

from enum import Enum
from typing import Final

import structlog
import trio

from keycluster.cluster.environment import ArchiveStore, ObjectStoreFailed, ObjectTaken
from keycluster.cluster.schema.commands import CommandBody, encode_command, region_caller
from keycluster.cluster.schema.region.archive import ArchiveChain, ArchiveRecord, load_archive
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.errors import KmsError
from keycluster.node.archive import names
from keycluster.node.archive.segment import SegmentOrigin
from keycluster.node.archive.timeline import Timeline
from keycluster.node.consensus.interface import Consensus

PROPOSAL_S: Final = 5.0
REQUEST_S: Final = 5.0
BYTES_PER_S: Final = 175_000
"""An upload may take `REQUEST_S`, plus its duration at 1.4 Mbit/s. A hung request would delay all later writes."""

log = structlog.get_logger(__name__)


class ChainFault(Enum):
    """A difference between the store and the chain that the region has recorded."""

    MISSING = "objects that the region has archived are missing"
    DIVERGED = "another copy of the region has written to its timeline"


class Destination:
    """The place in a node's configuration. Methods that access it raise `ObjectStoreFailed`."""

    def __init__(self, store: ArchiveStore, *, place: str, node: NodeId, consensus: Consensus) -> None:
        self.store = store
        self.place = place
        self._node = node
        self._consensus = consensus

    @property
    def is_leader(self) -> bool:
        return self._consensus.leader == self._node

    def archive(self) -> ArchiveRecord | None:
        """Returns the region's archive, if it is at this node's place and has a timeline."""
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
        """Checks that the store has the chain's last object, and no segment that this region can't have written.

        The first fails if the store was emptied, or if a directory isn't shared. The second fails if the disk of a sole
        voter was copied or rolled back.
        """
        timeline = self.timeline(archive)
        with trio.move_on_after(2 * REQUEST_S):
            if chain.segment is None:
                is_there = bool(await timeline.first_names(names.snapshot_directory(chain.snapshot), count=1))
            else:
                name = names.segment_name(chain.segment)
                is_there = await timeline.first_names(names.CHANGES, after=name[:-1], count=1) == [name]
            if not is_there:
                return ChainFault.MISSING
            later = await timeline.first_names(names.CHANGES, after=names.segments_from(chain.end + 2), count=1)
            # A segment gets a successor only once every serving node knows that the chain includes it.
            is_current = self._consensus.may_serve() and self.archive() == archive
            return ChainFault.DIVERGED if is_current and any(map(names.parse_segment, later)) else None
        raise ObjectStoreFailed(f"no response within {2 * REQUEST_S:.0f} s")

    async def record(self, command: CommandBody) -> bool:
        """Proposes a command, and returns whether it has certainly succeeded. Another node's may have come first."""
        with trio.move_on_after(PROPOSAL_S):
            try:
                outcome = await self._consensus.propose(encode_command(command, region_caller(self._node)))
            except KmsError as refusal:
                log.info("archive command deferred", command=type(command).__name__, reason=refusal.message)
            else:
                return outcome.error_code is None
        return False
