"""Checks after all faults have ended: operator requests complete, and the region then becomes quiescent.

Faults can hide work that never happens. A change that was never started looks like one that a fault interrupted, and
leases that are never renewed look like leases that had no chance to be. A healthy region has no such excuse.

- A leadership transfer, a demotion to learner and a removal each complete within a time limit.
- Without requests, all members keep serving and know cluster time. Every entry is committed, applied and settled
  everywhere. No read is waiting, no append is in flight, and only periodic messages are sent.
- Every member's witness table reflects the other members' acknowledgements, as of the latest entries.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sized
from typing import Final

from keycluster.cluster.consensus.peer_messages import ReplicaMessage
from keycluster.cluster.consensus.replica import ReplicaConfig
from keycluster.cluster.raft.config import RaftConfig
from keycluster.cluster.raft.messages import Membership
from keycluster.cluster.raft.progress import REPLICATE
from keycluster.cluster.types import MILLISECOND, SECOND, NodeId
from keycluster.simulations.core.checks.findings import Violation, demand
from keycluster.simulations.core.faults import changes
from keycluster.simulations.core.machine import Machine
from keycluster.simulations.core.replica_process import ReplicaProcess
from keycluster.simulations.core.served import ServedWorld
from keycluster.simulations.core.server import WRITE

QUIESCENCE: Final = "peace"

DONE_NS_MAX: Final = 10 * SECOND
"""The time limit for an operator request. It allows for a few elections and for the leases of departing members."""
SETTLE_NS: Final = 500 * MILLISECOND
"""Time for the last reports and notices, and for retransmissions that were sent before their responses arrived."""
QUIET_NS: Final = 3 * SECOND
"""The observation period. It is longer than all periodic work: leases, timeouts and repeated reports."""
STEP_NS: Final = 50 * MILLISECOND
WAYS: Final = 5
"""The number of sequential messages in one write: the entry, its acknowledgement, the commit index, the report that it
is applied, and the notice that all members have applied it."""
ATTEMPTS: Final = 4
LATE_MAX: Final = 2
"""The most test writes, out of `ATTEMPTS`, that may settle late. Some tolerance is needed because a write must wait for
a heartbeat if the network reorders its messages. Several writes are tried because a heartbeat may by chance hide a
delay."""
WORK_NS_MAX: Final = 10 * MILLISECOND
"""The time allowed for writing and applying at both ends."""
DUE_TOLERANCE: Final = 0.25
"""The tolerance on counts of periodic messages. Clocks may be off by a tenth, and a message at either end of the period
may or may not be counted."""

BEHIND_NS_MAX: Final = 200 * MILLISECOND
"""The most that reported cluster time may lag. A server caches it for a while, so the replica may know a newer value.
"""


class Quiescence:
    def __init__(self, world: ServedWorld) -> None:
        """Expects that all machines are running, all links work, and the region is serving."""
        self._world = world
        self._was_obeyed = False

    # Operator requests

    def require_obeyed(self) -> None:
        """Checks that a leadership transfer, a demotion and a removal all complete. Raises `Violation`."""
        others = self._other_voters()
        if not others:
            return
        self._require_handed_over(others[0])
        gone = self._other_voters()[-1]
        for target in (_with_learner, _without):
            self._change(target, gone)
        self._was_obeyed = True

    def _other_voters(self) -> list[NodeId]:
        leader = self._leader()
        return [node for node in leader.core.committed_membership.voters if node != leader.node]

    def _leader(self) -> ReplicaProcess:
        machine = self._world.leader()
        if machine is None or machine.member is None:
            raise Violation(QUIESCENCE, "nobody leads")
        return machine.member

    def _require_handed_over(self, target: NodeId) -> None:
        """Checks that a leadership transfer completes within an election timeout. If the leader merely stepped down, a
        later election could give the same result."""
        world, late = self._world, 0
        in_time_ns = world.raft.election_ns * 3 // 4
        deadline = world.t + DONE_NS_MAX
        while not world.led_by(target):
            demand(late < 2 and world.t < deadline, QUIESCENCE, f"all are well, and nobody hands over to {target}")
            leader = world.leader()
            has_begun = leader is not None and changes.hand_over_to(world, leader, target)
            world.run_for(in_time_ns if has_begun else STEP_NS)
            late += has_begun

    def _change(self, target_of: Callable[[Membership, NodeId], Membership], node: NodeId) -> None:
        target = target_of(self._leader().core.committed_membership, node)

        def is_done() -> bool:
            machine = self._world.leader()
            core = machine.member.core if machine is not None and machine.member is not None else None
            return core is not None and core.committed_membership == target

        self._until(is_done, lambda leader: self._propose(leader, target))

    def _propose(self, leader: Machine, target: Membership) -> str:
        changes.propose(self._world, leader, target)
        return f"{leader.node}: voters {' '.join(target.voters)} learners {' '.join(target.learners)}"

    def _until(self, is_done: Callable[[], bool], ask: Callable[[Machine], str]) -> None:
        """Repeats a request until it is done, like an operator who is told to try again later."""
        deadline, asked = self._world.t + DONE_NS_MAX, "nobody leads"
        while not is_done():
            demand(self._world.t < deadline, QUIESCENCE, f"all are well, and this isn't done: {asked}")
            leader = self._world.leader()
            if leader is not None:
                asked = ask(leader)
            self._world.run_for(STEP_NS)

    def require_soon_settled(self) -> None:
        """Checks that each step of a write triggers the next, until it is acknowledged and known to be settled (L5,
        L10).

        This must not depend on periodic messages (heartbeats, repeated reports, lease requests).
        """
        late = [late for _ in range(ATTEMPTS) if (late := self._late_to_settle())]
        demand(len(late) <= LATE_MAX, QUIESCENCE, f"all is quiet, and changes aren't settled soon: {late}")

    def _late_to_settle(self) -> list[str]:
        """Performs one write, and returns the members that don't learn in time that it is settled."""
        world = self._world
        before, deadline = self._leader().core.last_index, world.t + DONE_NS_MAX
        change = world.callers.ask_now(WRITE)
        while self._leader().core.last_index == before:
            demand(world.t < deadline, QUIESCENCE, "all are well, and nobody takes a change")
            if change.outcome is not None:
                change = world.callers.ask_now(WRITE)
            world.run_for(MILLISECOND)
        world.run_for(WAYS * (world.network.delay_ns_min + world.network.delay_ns_spread) + WORK_NS_MAX)
        settled = [(machine.node, member.replica.settled_index) for machine, member in self._members()]
        return [f"{node} {index} of {before + 1}" for node, index in settled if index <= before]

    # No leftover work or state

    def require_quiet(self) -> None:
        """Checks that no work or state is left over while the clients are idle. Raises `Violation`."""
        self._world.run_for(SETTLE_NS)
        heard = self._listen()
        members = list(self._members())
        leader = self._leader()
        for machine, member in members:
            self._require_serves(machine, member)
            _require_caught_up(machine, member, leader)
            _require_nothing_asked(machine)
            _require_nothing_kept(machine, member)
        _require_windows_closed(leader)
        if self._was_obeyed:
            _require_told(members)
        _require_little_said(heard, len(members) - 1, self._world.raft, self._world.config)

    def _listen(self) -> Counter[str]:
        """Runs for `QUIET_NS` and counts the messages between members, by type."""
        heard = Counter[str]()
        members = {machine.node for machine, _ in self._members()}

        def count(sender: NodeId, receiver: NodeId, message: ReplicaMessage) -> None:
            if sender in members and receiver in members:
                heard[type(message).__name__] += 1

        self._world.on_message = count
        self._world.run_for(QUIET_NS)
        self._world.on_message = None
        return heard

    def _members(self) -> Iterator[tuple[Machine, ReplicaProcess]]:
        membership = self._leader().core.committed_membership
        for node in membership.members:
            machine = self._world.machines[node]
            if machine.member is not None:
                yield machine, machine.member

    def _require_serves(self, machine: Machine, member: ReplicaProcess) -> None:
        now = machine.now(self._world.t)
        demand(member.replica.may_serve(now), QUIESCENCE, f"{machine.node} serves no more, though all is quiet")
        shown, time = member.replica.cluster_time(now), member.replica._clock.time(member.core.membership, now)
        demand(
            shown is not None and time is not None and time - BEHIND_NS_MAX <= shown <= time,
            QUIESCENCE,
            f"{machine.node} serves, and its cluster time is {shown} instead of {time}",
        )


def _with_learner(current: Membership, node: NodeId) -> Membership:
    voters = tuple(voter for voter in current.voters if voter != node)
    return Membership(voters=voters, learners=tuple(sorted({*current.learners, node})))


def _without(current: Membership, node: NodeId) -> Membership:
    return Membership(voters=current.voters, learners=tuple(each for each in current.learners if each != node))


def _require_caught_up(machine: Machine, member: ReplicaProcess, leader: ReplicaProcess) -> None:
    core, end = member.core, leader.core.last_index
    stands = {
        "has": core.last_index,
        "has on disk": core.stable_index,
        "takes for committed": core.commit_index,
        "has applied": core.applied_index,
        "takes for applied": member.replica.applied_index,
        "takes for settled": member.replica.settled_index,
        "may compact": core.retain_above,
    }
    for what, index in stands.items():
        demand(
            index == end, QUIESCENCE, f"all is quiet, {leader.node}'s log ends at {end}, {machine.node} {what} {index}"
        )
    demand(core.term == leader.core.term, QUIESCENCE, f"{machine.node} is in term {core.term}, not {leader.core.term}")
    demand(
        core.uncommitted_bytes == 0, QUIESCENCE, f"{machine.node} takes {core.uncommitted_bytes} bytes for uncommitted"
    )


def _require_nothing_asked(machine: Machine) -> None:
    waiting = machine.server.asked if machine.server is not None else 0
    demand(waiting == 0, QUIESCENCE, f"{waiting} reads asked of {machine.node} by ReadIndex have got no answer")


def _require_nothing_kept(machine: Machine, member: ReplicaProcess) -> None:
    """Checks for leaked state, which would accumulate."""
    replica, core = member.replica, member.core
    kept: dict[str, Sized] = {
        "leases that wait to be applied": replica._holder._waiting,
        "writes": core._member.log._writes,
        "messages behind a write": core._member.outbox._held,
        "batches that are applied": core._applying,
        "leaders": core._member.leaders.standing[1:],
        "memberships": core._member.memberships.standing[1:],
        "reads of others": core._replication.reads._waiting if core.is_leader else (),
        "snapshots": core._replication.snapshots._transfers if core.is_leader else (),
        "questions for leases": replica._leadership._asks if replica._leadership is not None else (),
    }
    for what, held in kept.items():
        demand(not held, QUIESCENCE, f"all is quiet, and {machine.node} keeps {len(held)} {what}")


def _require_windows_closed(leader: ReplicaProcess) -> None:
    for node, view in leader.core.progress.items():
        is_whole = view.state is REPLICATE and view.match == leader.core.last_index and view.inflight_bytes == 0
        demand(is_whole, QUIESCENCE, f"all is quiet, and {leader.node} takes {node} to stand so: {view}")


def _require_told(members: list[tuple[Machine, ReplicaProcess]]) -> None:
    """Checks that each member has recorded an acknowledgement of the current term from every member. These records
    (witness tables) are replicated with log entries, and this term has had some entries."""
    for machine, member in members:
        for other, _ in members:
            for where, known in (
                ("knows", member.replica.known_of(other.node)),
                ("has on disk", machine.disk.witness.get(other.node)),
            ):
                demand(
                    known is not None and known[0] == member.core.term,
                    QUIESCENCE,
                    f"{machine.node} {where} {known} of {other.node}, which acknowledged in term {member.core.term}",
                )


def _require_little_said(heard: Counter[str], followers: int, raft: RaftConfig, config: ReplicaConfig) -> None:
    """Checks that the only messages were heartbeats, lease requests and their responses, at the expected rate."""
    due = {
        "AppendEntries": QUIET_NS // raft.heartbeat_ns,
        "AppendReply": QUIET_NS // raft.heartbeat_ns,
        "LeaseAsk": QUIET_NS // config.renew_ns,
        "LeaseAnswer": QUIET_NS // config.renew_ns,
    }
    for what in sorted({*due, *heard}):
        expected = due.get(what, 0) * followers
        demand(
            abs(heard[what] - expected) <= expected * DUE_TOLERANCE,
            QUIESCENCE,
            f"all is quiet, and {heard[what]} {what} came to {followers} followers or from them, not {expected}",
        )
