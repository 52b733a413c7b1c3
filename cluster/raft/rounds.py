"""Heartbeat rounds, from which a leader derives its quorum lease.

Each append carries the number of the newest round, and the reply echoes it. A member that echoes round n has heard from
the leader *after* n began, and sticks to it for E from then on (L7). So once a quorum has echoed n, no other leader can
be elected until E after n began, less the clocks' drift (`RaftConfig.lease_ns`). Time counts from the beginning of the
round, not from the reply: a slow network can shorten the lease but never extend it.
"""

from collections import deque

from keycluster.cluster.raft.messages import Membership
from keycluster.cluster.types import Instant, NodeId


class Rounds:
    def __init__(self, node: NodeId) -> None:
        self._node = node
        self._sent: deque[tuple[int, Instant]] = deque()  # Rounds above `quorum_round`, and when each began.
        self._echoed: dict[NodeId, int] = {}
        self.newest = 0
        self.quorum_round = 0  # The newest round that a quorum has echoed.
        self.quorum_sent_at: Instant | None = None  # When `quorum_round` began.

    def reset(self) -> None:
        """Restarts heartbeat numbering for a new leadership. That is safe because older replies have another term."""
        self._sent.clear()
        self._echoed = {self._node: 0}
        self.newest = self.quorum_round = 0
        self.quorum_sent_at = None

    def begin(self, membership: Membership, now: Instant) -> None:
        self.newest += 1
        self._sent.append((self.newest, now))
        self._echoed[self._node] = self.newest
        if len(membership.all_voters) == 1:
            self.recount(membership)

    def echoed(self, peer: NodeId, number: int, membership: Membership) -> bool:
        """Records the heartbeat number that a member's reply echoed. Returns whether `quorum_round` rose."""
        if number <= self._echoed.get(peer, 0) or number > self.newest:
            return False
        self._echoed[peer] = number
        return number > self.quorum_round and self.recount(membership)

    def recount(self, membership: Membership) -> bool:
        """Raises `quorum_round` to the newest heartbeat that a quorum has echoed. Also call when members change."""
        number = membership.quorum_value(self._echoed)
        if number <= self.quorum_round:
            return False
        self.quorum_round = number
        while self._sent and self._sent[0][0] <= number:
            self.quorum_sent_at = self._sent.popleft()[1]
        return True
