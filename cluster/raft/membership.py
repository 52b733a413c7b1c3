"""Membership changes by joint consensus (dissertation 4.3): validates a change and splits it into log entries.

A change of voters goes through a joint phase. Under its first entry, the old and the new voters each need a majority.
The second entry (`leave`), which the caller proposes, contains only the new voters. Learners don't vote, so a change of
learners alone takes one entry.

The first entry of a joint phase never removes a member. Members leave only by `leave` or by a change of learners alone,
so there is one entry that has to wait for their leases (L9).
"""

from keycluster.cluster.raft.errors import MembershipRefused
from keycluster.cluster.raft.messages import Membership, MembershipMalformed
from keycluster.cluster.types import NodeId


def first_step(current: Membership, target: Membership) -> Membership:
    """The membership to append first on the way from `current` to `target`. Raises `MembershipRefused`."""
    try:
        target.validate()
    except MembershipMalformed as error:
        raise MembershipRefused(str(error)) from error
    if current.is_joint:
        raise MembershipRefused("a change is in its joint phase")
    if target.is_joint:
        raise MembershipRefused("the target of a change cannot be joint itself")
    if target == current:
        raise MembershipRefused("nothing would change")
    if target.voters == current.voters:
        return target
    gone = sorted(set(current.learners) - set(target.members))
    if gone:
        raise MembershipRefused(
            f"a change of voters cannot also remove learners ({', '.join(gone)}): do this in two steps"
        )
    demoted = _sorted(set(target.learners) & set(current.voters))
    learners = _sorted(set(target.learners) - set(demoted))
    return Membership(target.voters, current.voters, learners, demoted)


def leave(current: Membership) -> Membership:
    """The membership that ends the joint phase."""
    return Membership(current.voters, learners=_sorted({*current.learners, *current.learners_next}))


def _sorted(nodes: set[NodeId]) -> tuple[NodeId, ...]:
    return tuple(sorted(nodes))
