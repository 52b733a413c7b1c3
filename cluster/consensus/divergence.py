"""Decides which member stops if the states of a follower and its leader differ (decisions/damage.md).

Each lease comes with the leader's state digest at some index. A follower that has another digest there opens a
*dispute*, and asks all voters for theirs. Each query lists the digests collected so far, so that its receivers can
count them too, and only the follower has to keep any record. Three rules end a dispute:

- D1. A member stops if a majority of the voters agrees on another digest than its own. That includes the leader.
- D2. The follower and the leader verify their stores. A store that fails stops its node.
- D3. If there is no majority and both stores pass, the follower stops.

Until a majority confirms its digest, or it matches a leader's again, the follower doesn't serve.

One difference needs no dispute:

- D4. A follower stops if it has passed the index at which its leader recorded a rollback, without recording that one.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from keycluster.cluster.consensus.peer_messages import DigestQuery, DigestReply
from keycluster.cluster.leases.messages import Rollback, digests_differ
from keycluster.cluster.raft.core import RaftCore
from keycluster.cluster.types import MILLISECOND, SECOND, ClusterTime, Instant, LogIndex, NodeId

REPEAT_NS: Final = 200 * MILLISECOND
"""The minimum interval between repetitions of a query. The leader's heartbeats trigger them."""
MAJORITY_WAIT_NS: Final = 10 * SECOND
"""The time that a slow or restarting voter has to respond, before D3 decides without it."""
ENDED_AFTER_NS: Final = 3 * SECOND
"""The time without a query after which another member's dispute counts as ended."""


@dataclass(slots=True)
class _Dispute:
    leader: NodeId
    index: LogIndex
    digests: dict[NodeId, bytes]
    opened_at: Instant
    query_at: Instant
    is_leader_verified: bool = False


class DivergenceCheck:
    """Compares this member's digests with the leader's, conducts its dispute, and responds to those of others."""

    def __init__(
        self, core: RaftCore, digest_at: Callable[[LogIndex], bytes | None], rollback: Callable[[], Rollback | None]
    ) -> None:
        self._core = core
        self._rollback = rollback
        self._leaders_rollback: Rollback | None = None  # None once it is compared.
        self._digest_at = digest_at
        self._received: tuple[NodeId, LogIndex, bytes] | None = None  # Compared once this member has applied the index.
        self._verified = LogIndex(0)  # The applied index at which the last passed verification began.
        self._disputed = LogIndex(0)  # The highest index in any dispute to which this member was a party.
        self._last_query: tuple[LogIndex, Instant] | None = None  # The commit index and the time, sent or received.
        self.dispute: _Dispute | None = None
        self.is_suspect = False
        """Whether this member must not serve, because its state may be the wrong one."""
        self.stop_reason: str | None = None
        """Set once this member must stop."""

    @property
    def needs_verification(self) -> bool:
        """Whether the node has to verify its stores, and then call `verified` (D2)."""
        return self._verified < self._disputed

    def verified(self, index: LogIndex) -> None:
        """Records that the stores have passed a verification, which began after `index` was applied."""
        self._verified = max(self._verified, index)

    def ended_at(self, now: Instant) -> LogIndex | None:
        """Returns the commit index at the end of the last known dispute. None during a dispute, or before any."""
        if self._last_query is None or now - self._last_query[1] < ENDED_AFTER_NS:
            return None
        return self._last_query[0]

    def take_leaders_digest(self, leader: NodeId, index: LogIndex, digest: bytes) -> None:
        self._received = leader, index, digest

    def take_leaders_rollback(self, rollback: Rollback | None) -> None:
        self._leaders_rollback = rollback

    def _compare_rollback(self, index: LogIndex, time: ClusterTime) -> None:
        # D4. Voters that were rolled back use their lost terms again. A member that was away has other entries with
        # the same terms and indexes, which Raft takes for matching. It never applies the rollback or the new domain
        # key, so no digest of its state can be compared either, and it would serve the lost history for good.
        own_index, own_time = self._rollback() or (0, 0)
        is_ahead = own_index > index and own_time > time  # The lease is from before a further rollback's entry.
        if (own_index, own_time) != (index, time) and not is_ahead:
            self.stop_reason = "this node has writes that the others lost in a rollback"
        self._leaders_rollback = None

    def compare(self, applied: LogIndex, now: Instant) -> None:
        """Opens or closes a dispute, once this member has applied the index of the leader's newest digest."""
        if self._leaders_rollback is not None and self._leaders_rollback[0] <= applied:
            self._compare_rollback(*self._leaders_rollback)
        if self._received is None or self._received[1] > applied:
            return
        (leader, index, digest), self._received = self._received, None
        own, dispute = self._digest_at(index) or b"", self.dispute
        if not digests_differ(own, digest):
            # A new leader may begin with an earlier index, at which the states hadn't diverged yet.
            if dispute is not None and own and own == digest and index >= dispute.index:
                self._close()
        elif dispute is None or dispute.leader != leader:
            self.dispute = _Dispute(leader, index, {self._core.node: own, leader: digest}, now, now)
            self._disputed = max(self._disputed, index)

    def take_query(self, query: DigestQuery, now: Instant) -> DigestReply:
        """Applies D1 to the query's digests, and returns the response."""
        core, digests = self._core, dict(query.digests)
        # The store may have forgotten the digest that this member sent earlier.
        own = digests.get(core.node) or self._digest_at(query.index) or b""
        self._stop_if_outvoted(own, digests, query.index)
        if core.is_leader and core.node in digests:
            self._disputed = max(self._disputed, query.index)
        self._last_query = core.commit_index, now
        return DigestReply(query.index, own, is_verified=self._verified >= query.index)

    def take_reply(self, sender: NodeId, reply: DigestReply, now: Instant) -> None:
        dispute = self.dispute
        if dispute is None or reply.index != dispute.index:
            return
        if sender == dispute.leader:
            dispute.is_leader_verified = reply.is_verified
        if reply.digest and sender not in dispute.digests:
            dispute.digests[sender] = reply.digest
            dispute.query_at = now  # If this completes a majority, the leader should learn it immediately.

    def step(self, now: Instant) -> list[tuple[NodeId, DigestQuery]]:
        """Applies the rules to this member's dispute, and returns the queries to send. Call it after every input."""
        core, dispute = self._core, self.dispute
        if dispute is None:
            return []
        own = dispute.digests[core.node]
        self._stop_if_outvoted(own, dispute.digests, dispute.index)
        self.is_suspect = not self._has_majority(own, dispute.digests)
        if core.is_leader and not (self.is_suspect and self.needs_verification):
            self._close()  # A leader gets no digests. Followers that differ from it open their own disputes.
            return []
        have_both_passed = dispute.is_leader_verified and not self.needs_verification
        is_overdue = now - dispute.opened_at >= MAJORITY_WAIT_NS
        if self.is_suspect and have_both_passed and is_overdue and core.leader == dispute.leader:
            self.stop_reason = (
                f"the applied state at index {dispute.index} is not the leader's, although both nodes' stores verify, "
                "and no majority of the voters confirms either"
            )
        if now < dispute.query_at:
            return []
        dispute.query_at, self._last_query = Instant(now + REPEAT_NS), (core.commit_index, now)
        query = DigestQuery(dispute.index, tuple(sorted(dispute.digests.items())))
        return [(voter, query) for voter in core.membership.all_voters if voter != core.node]

    def _close(self) -> None:
        self.dispute, self.is_suspect = None, False

    def _stop_if_outvoted(self, own: bytes, digests: Mapping[NodeId, bytes], index: LogIndex) -> None:
        # The majority must agree with itself. Otherwise three different digests would stop all three voters.
        if any(digests_differ(own, other) and self._has_majority(other, digests) for other in digests.values()):
            self.stop_reason = f"the applied state at index {index} differs from that of a majority of the voters"

    def _has_majority(self, digest: bytes, digests: Mapping[NodeId, bytes]) -> bool:
        """A sole voter is no majority by itself: with a bad disk, it would stop the only intact copy, a learner."""
        holders = [node for node, theirs in digests.items() if theirs == digest]
        return len(holders) > 1 and self._core.membership.has_quorum(holders)
