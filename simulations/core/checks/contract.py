"""Checks contract 2 and related invariants after each step of a machine, looking only at state that the step can
change.

- If any replica considers an index *settled*, every replica that may serve has applied it. A write is acknowledged once
  its index is settled, and a read returns once the state that it saw is (L10). This is therefore stronger than "no
  serving node lacks an acknowledged write". A replica starts to serve only in one of its own steps, and the settled
  index rises only in a step of some replica. So the replica that stepped is always checked, and all others are checked
  when the index rises.
- At most one leader serves. A leader that has told another member to take over doesn't serve for the rest of its term
  (L8).
- A leader commits entries of older terms only together with one of its own (dissertation 3.6.2). A violation would
  cause harm only after half a dozen crashes.
- A replica's settled index and cluster time never decrease. Running time never exceeds the elapsed time.
- States at the same index are equal.
- A replica that has committed its newest membership doesn't use an older one.
"""

from collections.abc import Callable, Mapping
from typing import Final

from keycluster.cluster.types import MILLISECOND, ClusterTime, Instant, LogIndex, NodeId, Term
from keycluster.simulations.core.checks.findings import Violation
from keycluster.simulations.core.checks.lease_checks import (
    require_counted,
    require_members_counted,
    require_old_leases_over,
    require_quorum_bound,
)
from keycluster.simulations.core.checks.membership_checks import MEMBERSHIP
from keycluster.simulations.core.machine import Machine
from keycluster.simulations.core.replica_process import ReplicaProcess

CURRENCY: Final = "currency"
ONE_LEADER: Final = "one-leader-serves"
COMMITMENT: Final = "commitment"
GIVEN_UP: Final = "serves-after-hand-over"
SETTLED_FALLS: Final = "settled-falls"
TIME_FALLS: Final = "cluster-time"
RUNNING_TIME: Final = "running-time"
ROUNDING_NS_MAX: Final = 1 * MILLISECOND  # Allows for rounding when clock rates change.
DIVERGED: Final = "states-diverge"


class Contract:
    def __init__(self, machines: Mapping[NodeId, Machine]) -> None:
        self.settled = LogIndex(0)  # The highest index that any replica has considered settled.
        self.settled_at: list[tuple[int, LogIndex]] = []
        self.leading: dict[NodeId, Machine] = {}
        self.on_role: Callable[[Machine, Term | None], None] = lambda machine, term: None
        """Called with the term when a member becomes leader, and with None when it steps down."""
        self._machines = machines
        self._newest_term = Term(0)  # The highest term that has had a leader.
        self._digests: dict[LogIndex, bytes] = {}

    def stepped(self, machine: Machine, member: ReplicaProcess, t: int, now: Instant) -> None:
        """Checks the machine after a step. `member` runs on it, and `now` is its clock at real time `t`. Raises
        `Violation`."""
        replica, core = member.replica, member.core
        term = core.term if core.is_leader else None
        if term != machine.leads_in:
            self._role_changed(machine, term)
            if term is not None:
                self._leads(machine, t)
        self._look_at_leases(machine, member, t)
        if term is not None and core.commit_index > machine.commit_at_election and not core.own_term_committed:
            raise Violation(
                COMMITMENT, f"{machine.node} commits {core.commit_index} without an entry of its term {term}"
            )
        if core.membership_index <= core.commit_index and core.committed_membership is not core.membership:
            raise Violation(MEMBERSHIP, f"{machine.node} takes an older membership for the newest committed")
        settled = replica.settled_index
        if settled != machine.settled:
            if settled < machine.settled:
                raise Violation(SETTLED_FALLS, f"{machine.node}: from {machine.settled} to {settled}")
            machine.settled = settled
            if settled > self.settled:
                self.settled = settled
                self.settled_at.append((t, settled))
                for other in self._machines.values():
                    self.require_current(other, other.now(t))
        if machine.disk.state.index < self.settled:
            self.require_current(machine, now)
        if term is not None and term == machine.gave_up_in and replica.may_serve(now):
            raise Violation(GIVEN_UP, f"{machine.node} serves in term {term}, in which it has told another one to lead")
        if term is not None and len(self.leading) > 1:
            self._require_one_leader(t)

    def _look_at_leases(self, machine: Machine, member: ReplicaProcess, t: int) -> None:
        """Checks the member's serving lease and quorum lease when they begin or are renewed."""
        lease, quorum_lease = member.replica._holder.serve_until, None
        if machine.leads_in is not None:
            quorum_lease = member.core.quorum_lease_until
        if lease != machine.lease_until:
            machine.lease_until = lease
            newest = self._newest_leader()
            if newest is not None:
                require_counted(machine, newest, t)
        if quorum_lease != machine.quorum_lease_until:
            machine.quorum_lease_until = quorum_lease
            require_quorum_bound(machine, self._machines, t)

    def require_current(self, machine: Machine, now: Instant) -> None:
        """Raises `Violation` if the member may serve without having applied the settled index."""
        replica = machine.replica
        applied = machine.disk.state.index
        if replica is not None and applied < self.settled and replica.may_serve(now):
            raise Violation(CURRENCY, f"{machine.node} may serve with {applied} applied, {self.settled} is settled")

    def _require_one_leader(self, t: int) -> None:
        serving = [
            machine.node
            for machine in self.leading.values()
            if machine.replica is not None and machine.replica.may_serve(machine.now(t))
        ]
        if len(serving) > 1:
            raise Violation(ONE_LEADER, f"two leaders serve: {serving}")

    def _role_changed(self, machine: Machine, term: Term | None) -> None:
        machine.leads_in = term
        if term is None:
            self.leading.pop(machine.node, None)
        else:
            self.leading[machine.node] = machine
            machine.heard_term = term
            if machine.member is not None:
                machine.commit_at_election = machine.member.core.commit_index
        self.on_role(machine, term)

    def _newest_leader(self) -> Machine | None:
        """Returns the leader of the highest term, or None if it has stepped down. Older leaders may not know which
        leases it granted."""
        return next((machine for machine in self.leading.values() if machine.leads_in == self._newest_term), None)

    def _leads(self, machine: Machine, t: int) -> None:
        """Checks a member that has become leader. It may learn of its election late, when a newer leader already
        exists."""
        self._newest_term = max(self._newest_term, machine.leads_in or self._newest_term)
        if self._newest_leader() is machine:
            require_old_leases_over(machine, self.leading.values(), t)
            require_members_counted(machine, t)
            for other in self._machines.values():
                require_counted(other, machine, t)

    def crashed(self, machine: Machine) -> None:
        """Records that a crashed machine no longer leads. Must be called before its memory is discarded."""
        if machine.leads_in is not None:
            self._role_changed(machine, None)

    def shows_time(self, machine: Machine, time: ClusterTime | None) -> None:
        """Checks that the replica's cluster time hasn't gone backwards."""
        if time is None:
            return
        if time < machine.time:
            raise Violation(TIME_FALLS, f"{machine.node}: from {machine.time} back to {time}")
        machine.time = time

    def stamps(self, machine: Machine, time: ClusterTime, running_ns: int, *, ns_max: int) -> None:
        """Checks a command's timestamps. `ns_max` is the time since the start of the run, by the fastest possible
        clock."""
        if running_ns > ns_max + ROUNDING_NS_MAX:
            raise Violation(RUNNING_TIME, f"{machine.node} says {running_ns} ns of no more than {ns_max}")
        if time < machine.stamped:
            raise Violation(
                TIME_FALLS, f"{machine.node} stamped a command with {machine.stamped}, and then with {time}"
            )
        machine.stamped = time

    def reached(self, node: NodeId, index: LogIndex, digest: bytes) -> None:
        """Records a member's state digest at `index`, and checks that it equals the other members' digests."""
        known = self._digests.setdefault(index, digest)
        if known != digest:
            raise Violation(DIVERGED, f"{node} applied another entry at {index} than others did, or before it")
