"""Chooses the steps by which Raft's membership follows the member rows: which nodes are members, and which vote.

These functions are pure. They compute one step from the current membership, the rows, and the set of ready nodes.
`actor.py` determines which nodes are ready and proposes the step.

Voters change by joint consensus, which can replace several voters in one step. So a three-voter region keeps three
voters while a machine is replaced, and no AZ gets a majority of the voters in between (which is forbidden with three or
more AZs).
"""

from collections import Counter
from collections.abc import Collection, Mapping, Set

from keycluster.cluster.consensus.membership import LEAVING, is_spread, wanted_voters
from keycluster.cluster.raft.messages import Membership
from keycluster.cluster.schema.region.members import MemberRecord, MemberRole
from keycluster.cluster.types import NodeId


def next_membership(
    membership: Membership,
    rows: Mapping[NodeId, MemberRecord],
    *,
    leader: NodeId,
    ready: Set[NodeId],
    awaited: Set[NodeId],
) -> Membership | None:
    """Returns the next step from `membership` (which must not be joint) towards the rows, or None if there is none.

    Steps come in this order: voters leave or are demoted, and learners replace them; learners leave (Raft can't remove
    both in one step); new nodes are added as learners; learners are promoted. The leader is never removed or demoted:
    it has to transfer leadership first.

    `ready` holds the nodes that are responsive and have recently committed entries on disk. The voters change only if a
    majority of the new voters is ready, because the change takes effect as soon as it is in the log. If too many new
    voters were unresponsive, the region would stop until they return, perhaps permanently. If too many were far behind,
    it would stop until they catch up.

    `awaited` holds the future voters that will probably be ready soon. Until they are, no voter is removed if that
    would leave the region unable to tolerate another failure (see `_is_frail`).
    """
    learners = set(membership.learners)
    leaving = {node for node, row in rows.items() if row.state in LEAVING}
    voters = _next_voters(membership, rows, leader=leader, ready=ready, is_growing=bool(awaited))
    changed = _membership(voters, (learners | (set(membership.voters) - leaving)) - voters)
    if set(membership.voters) - voters:
        return changed
    if leaving & learners:
        return _membership(membership.voters, learners - leaving)
    joining = sorted(rows.keys() - leaving - learners - set(membership.voters))
    if joining:
        return _membership(membership.voters, learners | {joining[0]})
    return changed if changed != membership else None


def losing_votes(rows: Mapping[NodeId, MemberRecord], ready: Set[NodeId]) -> set[NodeId]:
    """Returns the nodes that should give up their vote now, if they have one.

    No voter is demoted unless all intended voters are ready. Otherwise a switchover to three nodes, of which two have
    just failed, would leave the region with one voter.
    """
    wanted = wanted_voters(rows.values()).keys()
    if wanted <= ready:
        return rows.keys() - wanted
    return {node for node, row in rows.items() if row.state in LEAVING}


def _next_voters(
    membership: Membership,
    rows: Mapping[NodeId, MemberRecord],
    *,
    leader: NodeId,
    ready: Set[NodeId],
    is_growing: bool,
) -> Set[NodeId]:
    """Returns the next set of voters: removes as many departing voters as possible and adds all eligible learners.

    Departing voters that aren't ready are removed first. None is removed unless a permanent voter remains, or the
    region would end up with no voters.
    """
    voters = set(membership.voters)
    newcomers = {
        node
        for node in set(membership.learners) & ready
        if rows[node].wanted is MemberRole.VOTER and rows[node].state not in LEAVING
    }
    going = sorted((voters - {leader}) & losing_votes(rows, ready), key=lambda n: (n in ready, n))
    for count in range(len(going), -1, -1):
        chosen = _with_newcomers(voters.difference(going[:count]), newcomers, rows)
        ends = count and all(rows[node].state in LEAVING for node in chosen)
        waits = count and is_growing and _is_frail(chosen, rows, ready)
        if _has_majority(chosen & ready, chosen) and not ends and not waits:
            return chosen
    return voters


def _with_newcomers(voters: Set[NodeId], newcomers: Set[NodeId], rows: Mapping[NodeId, MemberRecord]) -> set[NodeId]:
    """Adds the newcomers to `voters`, except those that would give one of three or more AZs a majority of the voters.

    If an AZ already has a majority, newcomers in other AZs are still added, because each one reduces that AZ's share.
    """
    chosen = {*voters, *newcomers}
    while not is_spread(rows[node].az for node in chosen):
        ((crowded, _),) = Counter(rows[node].az for node in chosen).most_common(1)
        too_many = [node for node in newcomers & chosen if rows[node].az == crowded]
        if not too_many:
            break
        chosen.remove(max(too_many))
    return chosen


def _is_frail(voters: Set[NodeId], rows: Mapping[NodeId, MemberRecord], ready: Set[NodeId]) -> bool:
    """Whether one more voter failure would cost these voters their quorum.

    Also true if losing an AZ would hurt these voters more than it would hurt the intended voters in `rows`.
    """
    able = voters & ready
    if 2 * (len(able) - 1) <= len(voters):
        return True
    wanted = wanted_voters(rows.values()).keys()
    return _without_an_az(able, voters, rows) < _without_an_az(wanted, wanted, rows)


def _without_an_az(able: Set[NodeId], voters: Set[NodeId], rows: Mapping[NodeId, MemberRecord]) -> int:
    """Returns 1, 0 or -1 if more than, exactly or less than half of the voters are `able` after the worst AZ loss."""
    left = min(sum(rows[node].az != az for node in able) for az in {rows[node].az for node in voters})
    return (2 * left > len(voters)) - (2 * left < len(voters))


def _has_majority(nodes: Collection[NodeId], voters: Collection[NodeId]) -> bool:
    return 2 * len(nodes) > len(voters)


def _membership(voters: Collection[NodeId], learners: Collection[NodeId]) -> Membership:
    return Membership(voters=tuple(sorted(voters)), learners=tuple(sorted(learners)))
