"""Checks leases against each other as they begin, so that a violation is found without a write or a partition.

- When a member becomes leader, the quorum lease of every older leader has expired (L4, L7, L8).
- While a leader has its quorum lease, the members whose stickiness to it has expired don't form a quorum (L4, L7). This
  is checked when the quorum lease begins.
- A new leader counts every member as a lease holder, except itself and the previous leader (L6, L9).
- The newest leader counts every lease for at least as long as it lasts (L1, L2, L3, L6, L9). This is checked when a
  lease begins, and for all leases when a member becomes leader.

Expiry times are compared in real time at the clocks' current rates, since any combination of rates within the drift
bound can occur. Paused members are included, because their clocks keep running.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from keycluster.cluster.types import Instant, NodeId, Term
from keycluster.simulations.core.checks.electable import memberships_on
from keycluster.simulations.core.checks.findings import Violation
from keycluster.simulations.core.machine import Machine

QUORUM_LEASE: Final = "quorum-lease"
COUNTED: Final = "lease-not-counted"


def require_old_leases_over(new: Machine, leading: Iterable[Machine], t: int) -> None:
    """Checks that no other leader still has a quorum lease when `new` becomes leader."""
    for machine in leading:
        until = machine.member.core.quorum_lease_until if machine is not new and machine.member is not None else None
        if until is not None and machine.real(until) > t:
            left = machine.real(until) - t
            raise Violation(
                QUORUM_LEASE, f"{new.node} comes to lead, and {machine.node}'s quorum lease lasts {left} ns more"
            )


def require_members_counted(leader: Machine, t: int) -> None:
    """Checks that a new leader counts all possible holders of older leases, including learners and both halves of a
    joint configuration."""
    if leader.member is None:
        return
    core, leadership, now = leader.member.core, leader.member.replica._leadership, leader.now(t)
    if leadership is None or now - core._replication.began_at >= core.config.lease_ns:
        return  # It was paused as it became leader, so the leases that it counted may have expired.
    newest = memberships_on(leader.disk)[-1]
    for node in sorted({*newest.members, *core.committed_membership.members} - {leader.node, core.last_term_leader}):
        if leadership.book.counted_until(node, now) is None:
            raise Violation(COUNTED, f"{leader.node} comes to lead, and doesn't count {node}, a member until now")


def require_quorum_bound(leader: Machine, machines: Mapping[NodeId, Machine], t: int) -> None:
    """Checks that the members free to vote for another candidate during `leader`'s quorum lease aren't a quorum (L4,
    L7)."""
    if leader.member is None:
        return
    core = leader.member.core
    until = core.quorum_lease_until
    if until is None or leader.real(until) <= t:
        return
    ends = leader.real(until)
    free = [
        node
        for node in core.membership.all_voters
        if node != leader.node and _sticks_until(machines[node], core.term, core.config.election_ns, t) < ends
    ]
    if core.membership.has_quorum(free):
        raise Violation(
            QUORUM_LEASE, f"{leader.node}'s quorum lease lasts {ends - t} ns more, {' '.join(free)} may vote"
        )


def _sticks_until(voter: Machine, term: Term, election_ns: int, t: int) -> int:
    """Returns the real time until which the voter refuses to vote because it recently heard the leader of `term`.
    Returns 0 if that isn't the newest leader that it heard.

    A member that is down won't vote until it has run for one election timeout, regardless of its disk.
    """
    if voter.member is None:
        return voter.real(Instant(voter.now(t) + election_ns))
    return voter.real(Instant(voter.heard_at + election_ns)) if voter.heard_term == term else 0


def require_counted(holder: Machine, leader: Machine, t: int) -> None:
    """Checks that the newest `leader` treats `holder` as a lease holder until its lease, if any, expires."""
    if holder.member is None or leader.member is None or holder is leader or holder.leads_in is not None:
        return
    until = holder.member.replica._holder.serve_until
    if until is None or holder.real(until) <= t:
        return
    leadership = leader.member.replica._leadership
    if leadership is None:
        return
    counted = leadership.book.counted_until(holder.node, Instant(leader.now(t)))
    if counted is None or leader.real(counted) < holder.real(until):
        left = holder.real(until) - t
        raise Violation(
            COUNTED,
            f"{holder.node} holds a lease for {left} ns more, {leader.node} counts it for "
            f"{leader.real(counted) - t if counted is not None else 0}",
        )
