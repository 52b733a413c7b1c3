"""Checks that the store has the archived objects that a restore needs, and deletes those that have aged out."""

from functools import partial
from hashlib import sha256
from math import inf

import structlog
import trio

from keycluster.cluster.environment import Helpers, ObjectStore
from keycluster.cluster.schema.region.archive import ArchiveChain, ArchivedSegment
from keycluster.cluster.types import ClusterTime
from keycluster.node.kms.upkeep.archive import names
from keycluster.node.kms.upkeep.archive.destination import ChainFault
from keycluster.node.kms.upkeep.archive.reading import checked_head, read_part, read_segment
from keycluster.node.kms.upkeep.archive.timeline import PAGE_NAMES, ListedSnapshot, Timeline, follow
from keycluster.node.kms.upkeep.backup.format import HASH_BYTES, BackupRefused

log = structlog.get_logger(__name__)


class ChainChecker:
    """Checks that the archive has the newest snapshot and all later log segments, and reads each of them back once."""

    def __init__(self, helpers: Helpers) -> None:
        self._helpers = helpers
        self._snapshot = ""  # The id of the snapshot that was read back.
        self._segment: ArchivedSegment | None = None  # The last segment after it that was read back.
        self.encryption_keys: set[str] = set()
        """The KMS keys with which the store has encrypted the checked snapshot and segments."""

    async def check(self, timeline: Timeline, chain: ArchiveChain, *, until: float = inf) -> ChainFault | None:
        """Checks that the newest snapshot and the later log segments exist and are intact. Returns the fault, if any.

        One call reads at most `PAGE_NAMES` segments, and the next call continues from there. No download of a segment
        starts after the deadline `until`. A download that is already in progress runs to completion, because a slow
        read may be the sign of a damaged segment. Raises `ObjectStoreFailed`.
        """
        listed = next((one for one in await timeline.snapshots() if one.snapshot == chain.snapshot), None)
        if listed is None or not listed.is_complete:
            return ChainFault.MISSING
        segments = await timeline.segments(beyond=chain.snapshot.index)
        path = await self._helpers.compute(partial(follow, chain.snapshot.index, segments))  # A busy day has 86,400.
        if path.branches:
            return ChainFault.DIVERGED
        if path.end < chain.end:
            return ChainFault.MISSING
        name = names.snapshot_directory(listed.snapshot)
        try:
            if self._snapshot != chain.snapshot.id:
                await self._read_snapshot(timeline, listed)
                self.encryption_keys = await timeline.encryption_keys(map(names.part_name, listed.parts))
                self._snapshot, self._segment = chain.snapshot.id, None
            read_upto = 0 if self._segment is None else self._segment.last
            for segment in [one for one in path.segments if read_upto < one.last <= chain.end][:PAGE_NAMES]:
                if trio.current_time() > until:
                    break
                name = names.segment_name(segment)
                await self._helpers.compute(partial(checked_head, await read_segment(timeline, segment), segment, None))
                self.encryption_keys |= await timeline.encryption_keys([name])
                self._segment = segment
        except BackupRefused as refusal:
            log.warning("an archived object is damaged", name=timeline.prefix + name, reason=str(refusal))
            return ChainFault.DAMAGED
        return None

    async def _read_snapshot(self, timeline: Timeline, listed: ListedSnapshot) -> None:
        checksum, stored = sha256(), b""
        for part in listed.parts:
            content = await read_part(timeline, part)
            if part is listed.parts[-1]:
                content, stored = content[:-HASH_BYTES], content[-HASH_BYTES:]
            await self._helpers.compute(partial(checksum.update, content))
        if checksum.digest() != stored:
            raise BackupRefused("its checksum doesn't match")


async def prune(store: ObjectStore, timeline: Timeline, chain: ArchiveChain, *, before: ClusterTime) -> int:
    """Deletes the archived objects that are needed only to restore to a time earlier than `before`.

    Returns the number deleted. Snapshots are deleted before log segments, so that an interruption leaves no snapshot
    without its segments. `chain`, the latest snapshot and the segments after it, is always kept. Raises
    `ObjectStoreFailed`.
    """
    snapshots = await timeline.snapshots()
    aged = (one.snapshot for one in snapshots if one.is_complete and one.snapshot.time <= before)
    base = max((one.index for one in aged if one.index <= chain.snapshot.index), default=None)
    if base is None:
        return 0
    doomed = [names.part_name(part) for one in snapshots if one.snapshot.index < base for part in one.parts]
    removed = 0
    while True:
        for name in doomed:
            await store.remove(timeline.prefix + name)
        removed += len(doomed)
        oldest = await timeline.segments(count=PAGE_NAMES)
        previous, doomed = (
            doomed,
            [names.segment_name(one) for one in oldest if one.last <= base and one.id != chain.end_id],
        )
        if not doomed or doomed == previous:  # The store may ignore deletions.
            return removed
