"""Removal of members: which log entries remove a member, and when they may be appended (L9).

Later leaders don't count a member that has left the configuration, so no member may leave while it holds a lease. The
leader first stops granting it leases, then waits until those that it has recorded (or must assume, L6) have expired,
and only then appends the entry.

Members are removed by the entry that ends a joint phase, and by a change that drops learners; the entry that begins a
joint phase removes none. The configuration itself determines which members the end of a joint phase removes, so a new
leader can continue by the same rule without further state.

The leader needn't wait for itself: it serves only under its quorum lease, which expires before there is another leader
(L4).
"""

from dataclasses import dataclass

from keycluster.cluster.raft.membership import leave
from keycluster.cluster.raft.messages import Membership
from keycluster.cluster.types import NodeId


@dataclass(frozen=True, slots=True)
class WaitingChange:
    """A membership change whose first entry removes learners, and which therefore waits for their leases to expire."""

    target: Membership
    context: bytes
    leaving: frozenset[NodeId]


def leaving(membership: Membership) -> frozenset[NodeId]:
    """The members that the end of the joint phase will remove; empty outside a joint phase."""
    return taken_out(membership, leave(membership)) if membership.is_joint else frozenset()


def taken_out(current: Membership, step: Membership) -> frozenset[NodeId]:
    """Returns the members that are in configuration `current` but not in the next one, `step`."""
    return frozenset(current.members) - frozenset(step.members)
