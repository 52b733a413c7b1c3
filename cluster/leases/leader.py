"""The leader's side of the lease protocol: when it serves, grants leases and removes members (L2, L4, L8, L9).

A `LeaderLeases` lives from the election until the leader steps down. It reads the quorum lease and the configurations
from the Raft core.

If a request can't be granted yet, the newest one of each member is kept and checked again after every input. Right
after an election, requests wait until the leader's own entry is committed, and a lagging member's request waits until
it has caught up. The later input's clock value was read after the request arrived, as L2 requires.
"""

from typing import Final, NamedTuple

from keycluster.cluster.leases.grantor import LeaseGrantor
from keycluster.cluster.leases.messages import LeaseAsk
from keycluster.cluster.leases.removal import WaitingChange, leaving, taken_out
from keycluster.cluster.leases.successor import voters_heard_lately
from keycluster.cluster.marks import Mark
from keycluster.cluster.raft.core import RaftCore
from keycluster.cluster.raft.errors import HandingOver, MembershipRefused, RaftError
from keycluster.cluster.raft.membership import first_step
from keycluster.cluster.raft.messages import Membership
from keycluster.cluster.types import SECOND, Instant, LogIndex, NodeId

_WAITS = Mark("a removal waits for leases to run out")
_STEPS_ASIDE = Mark("a leader whose apply hangs steps aside", within=("core",))
# Only the core simulator can reach this mark: in a whole node, apply hangs only together with the disk, and the leader
# already hands over because of the disk.

APPLY_STALL_NS: Final = 2 * SECOND
"""Timeout for the leader's apply. It equals the disk timeout (`RaftConfig.disk_stall_ns`) and exceeds a lease."""


class Dispute(NamedTuple):
    """A command that some voters fail at, and that may still become void (decisions/void-commands.md)."""

    command: LogIndex
    paused: frozenset[NodeId]
    is_lasting: bool

    def bars(self, applied: LogIndex) -> bool:
        """Whether a member with this applied index must not serve."""
        return self.is_lasting and applied >= self.command


class LeaderLeases:
    """Decides whether this leader may serve, grant a lease or remove a member at a given instant."""

    def __init__(self, core: RaftCore, *, lease_ns: int, now: Instant) -> None:
        """`now` is the time that came with the input that won the election."""
        self._core = core
        self.term = core.term
        self._lease_ns = lease_ns
        self._asks: dict[NodeId, tuple[LeaseAsk, Instant]] = {}  # Pending requests and their arrival times.
        self._change: WaitingChange | None = None
        self.dispute: Dispute | None = None
        self._applied = LogIndex(0)
        self._applied_at = now  # When the applied index last rose or equalled the commit index.
        self.book = LeaseGrantor(
            lease_ns=lease_ns,
            members=(*core.membership.members, *core.committed_membership.members),
            excluded=(core.node, core.last_term_leader),
            elected_at=now,
            applied=core.applied_index,
        )

    @property
    def _votes_alone(self) -> bool:
        """Whether this leader is the only voter. No other can be elected then, however long its process pauses."""
        core = self._core
        return core.membership.has_quorum([core.node]) and core.committed_membership.has_quorum([core.node])

    def may_serve(self, applied: LogIndex, now: Instant) -> bool:
        """Whether the leader may serve: its term's first entry is applied and its quorum lease is valid (L4)."""
        own_entry = self._core.term_start
        return own_entry is not None and applied >= own_entry and (self._quorum_lease_lives(now) or self._votes_alone)

    def _quorum_lease_lives(self, now: Instant) -> bool:
        """Whether this leader is surely the only one at `now` (L2, L4). False once it has sent TimeoutNow (L8)."""
        until = self._core.quorum_lease_until
        return until is not None and now < until and not self._core.hand_over_sent

    # Granting

    def ask(self, member: NodeId, ask: LeaseAsk, now: Instant) -> None:
        """Queues a member's lease request of this term. `granted` returns it as soon as it can be granted."""
        self.book.reported(member, ask.applied)
        self._asks[member] = (ask, now)

    def granted(self, now: Instant, *, commit: LogIndex) -> list[tuple[NodeId, LeaseAsk]]:
        """Grants all pending requests that can be granted now, records their leases in `book`, and returns them.

        `commit` is the index that the members must apply before they use these leases.
        """
        if not self._asks or not self._core.own_term_committed or not self._quorum_lease_lives(now):
            return []
        # A lease for a request older than L would expire before it arrives, but recording it could delay writes.
        self._asks = {m: (ask, came) for m, (ask, came) in self._asks.items() if now - came < self._lease_ns}
        granted = [(member, ask) for member, (ask, _) in sorted(self._asks.items()) if self._may_hold(member, now)]
        for member, _ in granted:
            del self._asks[member]
            self.book.note(member, commit=commit, now=now)
        return granted

    def _may_hold(self, member: NodeId, now: Instant) -> bool:
        """Whether the member may get a lease (L2, L9).

        It must be in the committed configuration, and in the newest one too: a removal counts as soon as it is
        appended.
        """
        return (
            self._core.committed_membership.is_member(member)
            and self._core.membership.is_member(member)
            and member not in leaving(self._core.membership)
            and (self._change is None or member not in self._change.leaving)
            and self._is_in_step(member, now)
        )

    def _is_in_step(self, member: NodeId, now: Instant) -> bool:
        """Whether the member is neither behind nor ahead. A member that a dispute has paused delays no write."""
        if self.dispute is not None:
            if member in self.dispute.paused:
                return True
            if self.dispute.bars(self.book.applied_at(member)):
                return False
        return not self.book.lags_too_far(member, now)

    # Membership

    @property
    def change_waits(self) -> bool:
        """Whether a membership change is waiting for leases to expire before its first entry is appended."""
        return self._change is not None

    def propose_membership(self, target: Membership, now: Instant, *, context: bytes) -> None:
        """Begins a membership change; `step_change` continues it. Raises `MembershipRefused` or another `RaftError`."""
        if self._change is not None:
            raise MembershipRefused("another change is waiting for the leases of departing members to expire")
        if self._core.membership != self._core.committed_membership or not self._core.own_term_committed:
            raise MembershipRefused("a change is in flight, or this leader has not committed its first entry yet")
        if self._core.is_handing_over or self._core.hand_over_sent:
            raise HandingOver("leadership is being transferred to another node")
        leaving_at_once = taken_out(self._core.membership, first_step(self._core.membership, target))
        if leaving_at_once:
            self._change = WaitingChange(target, context, leaving_at_once)
            self.step_change(now)
            if self.change_waits:
                _WAITS.hit()
        else:
            self._core.propose_membership(target, now, context=context)

    def step_change(self, now: Instant) -> None:
        """Appends the next entry of a change once the members that it removes hold no lease (L9)."""
        if self._core.is_handing_over or self._core.hand_over_sent:
            return
        change = self._change
        if change is not None and self._hold_nothing(change.leaving, now):
            self._change = None
            try:
                self._core.propose_membership(change.target, now, context=change.context)
            except RaftError:
                return  # The configuration has changed meanwhile. The caller sees that its change isn't in the log.
        if self._core.can_leave_joint and self._hold_nothing(leaving(self._core.membership), now):
            self._core.leave_joint(now)

    def _hold_nothing(self, members: frozenset[NodeId], now: Instant) -> bool:
        return not any(self.book.counts(member, now) for member in members if member != self._core.node)

    # After every input

    def keep_up(self, applied: LogIndex, now: Instant) -> None:
        """Call after every input. Records the applied index and continues any membership change.

        If this leader's own apply hangs, it also transfers leadership.
        """
        self.book.advanced(applied, now)
        if self._change is not None or self._core.membership.outgoing:
            self.step_change(now)
        self.step_aside(applied, now)

    # Stepping aside

    @property
    def _is_paused(self) -> bool:
        return self.dispute is not None and self._core.node in self.dispute.paused

    def step_aside(self, applied: LogIndex, now: Instant) -> None:
        """Transfers leadership if this leader's own apply hangs.

        Nothing is settled before the leader has applied it (L5), so otherwise every write would wait indefinitely. The
        successor is a recently heard voter that has applied more. If there is none, no other leader would do better.
        """
        if applied > self._applied or applied >= self._core.commit_index or self._is_paused:
            self._applied, self._applied_at = applied, now
        if now - self._applied_at < APPLY_STALL_NS or self._core.is_handing_over:
            return
        self._applied_at = now  # If this fails, the next attempt is `APPLY_STALL_NS` later.
        ahead = [(self.book.applied_at(voter), voter) for voter in voters_heard_lately(self._core, now)]
        best_applied, best = max(ahead, default=(applied, self._core.node))
        if best_applied > applied:
            _STEPS_ASIDE.hit()
            self._core.transfer_leadership(best, now)

    # Timers

    def due(self, applied: LogIndex, now: Instant) -> Instant | None:
        """Returns the next deadline: a lease that blocks an acknowledgement or removal expires, or apply times out."""
        end = self.book.next_end(applied, now)
        if self._change is None and applied >= self._core.commit_index and not self._core.membership.outgoing:
            return end  # The usual case.
        ends = [end]
        if applied < self._core.commit_index and (stalled_at := Instant(self._applied_at + APPLY_STALL_NS)) > now:
            ends.append(stalled_at)
        if self._change is not None:
            ends += [self.book.counted_until(member, now) for member in self._change.leaving]
        if self._core.membership.is_joint:
            ends += [self.book.counted_until(member, now) for member in leaving(self._core.membership)]
        return min((end for end in ends if end is not None), default=None)
