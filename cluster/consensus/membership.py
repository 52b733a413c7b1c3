"""Placement of voters: no AZ may be able to stop the region or to decide alone (design.md, "Consensus").

Rows (`MemberRecord`) hold the membership that operators want, and Raft's membership is the actual one. The leader
reconciles Raft's with the rows, one change at a time (node/kms/upkeep/membership/actor.py).
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

from keycluster.cluster.schema.region.members import MemberRecord, MemberRole, MemberState
from keycluster.cluster.types import NodeId

SPREAD_AZS: Final = 3  # From this many AZs on, none may hold a majority.
NO_CHANGE: Final[Mapping[NodeId, str | None]] = frozendict()
LEAVING: Final = (MemberState.REMOVING, MemberState.REMOVED)


def is_spread(azs: Iterable[str]) -> bool:
    """Whether voters in these AZs (one entry for each voter) are placed well.

    With three or more AZs, none may hold a majority. Then none can decide alone, and with an odd number of voters the
    region survives the loss of any AZ. With an even number, an AZ may hold half of them, as on the way from three
    voters to five. With one or two AZs, one always holds half or more, so any placement is accepted.
    """
    voters = Counter(azs)
    majority = voters.total() // 2 + 1
    return len(voters) < SPREAD_AZS or max(voters.values()) < majority


def placement_allows(members: Mapping[NodeId, str], change: Mapping[NodeId, str | None] = NO_CHANGE) -> bool:
    """Whether the voters may change in this way. The last voter can't be removed.

    `members` maps each voter to its AZ. `change` maps a node to its AZ to add it, or to None to remove it.
    """
    after = {node: az for node, az in {**members, **change}.items() if az is not None}
    return bool(after) and is_spread(after.values())


def wanted_voters(members: Iterable[MemberRecord]) -> dict[NodeId, str]:
    """Returns the nodes that should be voters, each with its AZ."""
    return {
        member.node: member.az
        for member in members
        if member.wanted is MemberRole.VOTER and member.state not in LEAVING
    }
