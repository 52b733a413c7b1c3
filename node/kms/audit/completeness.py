"""Determines from the replicated state up to when the delivered trail is complete, and where it has gaps."""

from typing import Final

from keycluster.cluster.schema.audit.spools import load_spool
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.clock import load_clock, load_correction
from keycluster.cluster.schema.region.members import MemberState, load_members
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.types import SECOND, ClusterTime, NodeId
from keycluster.node.kms.audit.gaps import Gap, damaged_spool, late_node, lost_node, restore
from keycluster.node.kms.audit.lookup_messages import Completeness
from keycluster.node.kms.config import DELIVER_SECONDS_DEFAULT

GRACE_S: Final = 90
"""A node is overdue after two delivery intervals and this long. The leader takes 40 s to record the region's own
writes, and packing waits up to 30 s for idle time."""


def completeness(state: StateReader, region: RegionRecord, now: ClusterTime) -> Completeness:
    """Call it before listing the files: a report vouches only for listings that begin after it.

    A node that stopped cleanly has delivered everything, and limits no search. If it restarts after a long stop, it may
    count as overdue until its first delivery.
    """
    members, gaps, serving = list(load_members(state)), list[Gap](), list[tuple[int, str]]()
    for member in members:
        spool = load_spool(state, member.node)
        until = min(now, delivered_until(state, member.node) or _corrected(state, member.admitted)) // SECOND
        if spool.damaged is not None:
            gaps.append(damaged_spool(member.node, *(time // SECOND for time in spool.damaged)))
        if spool.is_drained or member.state is MemberState.JOINING:
            continue
        if member.state is MemberState.REMOVED:
            # Before version 5, the time of a removal wasn't stored. `copies_since` is the time of that upgrade.
            removed_by = spool.lost_at or region.copies_since
            if spool.lost_at or member.admitted < removed_by:
                gaps.append(lost_node(member.node, until, removed_by // SECOND))
        else:
            serving.append((until, member.node))
            if now // SECOND - until > 2 * (spool.deliver_seconds or DELIVER_SECONDS_DEFAULT) + GRACE_S:
                gaps.append(late_node(member.node, until))
    if region.backup_time:  # A restore replaces all members, so the oldest one dates it.
        restored = region.rollback[1] if region.rollback else min(member.admitted for member in members)
        gaps.append(restore(restored // SECOND))
    return Completeness(min(serving, default=None), tuple(gaps))


def delivered_until(state: StateReader, node: NodeId) -> ClusterTime:
    """Returns the time before which all of a node's records are delivered, or 0 if it has never reported one."""
    spool, clock = load_spool(state, node), load_clock(state)
    is_current = clock is not None and clock.era == spool.era
    return spool.delivered_until if is_current else _corrected(state, spool.delivered_until)


def _corrected(state: StateReader, time: ClusterTime) -> ClusterTime:
    """Limits a time to the one that cluster time was last set back to, because new records are dated from there."""
    correction = load_correction(state)
    return time if correction is None else min(time, correction.time)
