"""Candidates for a leadership transfer: the other voters that the leader has heard from recently.

A dead or partitioned voter couldn't campaign, so the region would have no leader until an election timeout.
"""

from keycluster.cluster.raft.core import RaftCore
from keycluster.cluster.types import Instant, NodeId


def voters_heard_lately(core: RaftCore, now: Instant) -> list[NodeId]:
    """Returns the other voters heard from within the election timeout, sorted. Empty unless this node leads."""
    return [node for node in members_heard_lately(core, now) if node in core.membership.voters]


def best_successor(core: RaftCore, now: Instant) -> NodeId | None:
    """Returns the recently heard voter with the longest log, or None if there is none or this node doesn't lead."""
    fit = [(core.progress[node].match, node) for node in voters_heard_lately(core, now)]
    return max(fit, default=(0, None))[1]


def members_heard_lately(core: RaftCore, now: Instant) -> list[NodeId]:
    """Returns the other members, learners included, that this leader heard from within the election timeout, sorted."""
    return sorted(
        node
        for node, progress in core.progress.items()
        if progress.heard_at is not None and now - progress.heard_at <= core.config.election_ns
    )
