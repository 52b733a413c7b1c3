"""Checks that the store has the chain that the region relies on, and deletes the objects that have aged out."""

from functools import partial

from keycluster.cluster.environment import ArchiveStore, Helpers
from keycluster.cluster.schema.region.archive import ArchiveChain
from keycluster.cluster.types import ClusterTime
from keycluster.node.archive import names
from keycluster.node.archive.destination import ChainFault
from keycluster.node.archive.timeline import PAGE_NAMES, Timeline, follow


async def check_chain(timeline: Timeline, chain: ArchiveChain, helpers: Helpers) -> ChainFault | None:
    """Checks by their names that the newest snapshot and all later segments exist. Raises `ObjectStoreFailed`."""
    if not any(listed.snapshot == chain.snapshot and listed.is_complete for listed in await timeline.snapshots()):
        return ChainFault.MISSING
    segments = await timeline.segments(beyond=chain.snapshot.index)
    path = await helpers.compute(partial(follow, chain.snapshot.index, segments))  # A busy day has 86,400.
    if path.is_forked:
        return ChainFault.DIVERGED
    return ChainFault.MISSING if path.end < chain.end else None


async def prune(store: ArchiveStore, timeline: Timeline, chain: ArchiveChain, *, before: ClusterTime) -> int:
    """Deletes the objects that only restores to a time before `before` need. Returns their number.

    Snapshots go first, so that an interruption leaves none without its segments. The recorded chain always stays.
    Raises `ObjectStoreFailed`.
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
