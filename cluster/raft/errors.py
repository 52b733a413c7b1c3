"""The errors with which the Raft core rejects a call.

RaftError
├── NotLeader              send the call to the leader
├── ProposalsFull          too many uncommitted bytes: try again later
├── HandingOver            leadership is being transferred: try again at the new leader
├── MembershipRefused      the change isn't possible, now or ever: see `reason`
└── TransferRefused        leadership can't go to that node: see `reason`
"""

from keycluster.cluster.types import NodeId


class RaftError(Exception):
    """The Raft core rejected a call. Its state is unchanged."""


class NotLeader(RaftError):
    def __init__(self, leader_hint: NodeId | None) -> None:
        super().__init__(f"not the leader; last known: {leader_hint}")
        self.leader_hint = leader_hint


class ProposalsFull(RaftError):
    """The limit on uncommitted bytes is reached, because a majority isn't keeping up."""


class HandingOver(RaftError):
    """A leadership transfer is in progress. Proposals are rejected until it fails or the term ends."""


class MembershipRefused(RaftError):
    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class TransferRefused(RaftError):
    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason
