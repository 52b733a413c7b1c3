"""One run of the core simulator: a fault phase, a liveness phase, and final checks.

The liveness phase follows TigerBeetle's VOPR. A random majority of the voters is healed, while the rest stay faulty:
down, paused, isolated, or running with a stalled disk or a hung apply. The majority must serve again and commit a write
within a time limit. Then the rest are healed too, and all members must serve and leave no request pending.
"""

import gc
import random
import time
import traceback
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, override

from keycluster.cluster import marks
from keycluster.cluster.consensus.replica import StateDiverged
from keycluster.cluster.consensus.witness import RolledBack
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.types import SECOND, NodeId
from keycluster.simulations.core.checks.calm import require_success
from keycluster.simulations.core.checks.contract import DIVERGED
from keycluster.simulations.core.checks.electable import memberships_on
from keycluster.simulations.core.checks.findings import Violation, demand
from keycluster.simulations.core.checks.quiescence import Quiescence
from keycluster.simulations.core.faults.nemesis import ACTS, Nemesis
from keycluster.simulations.core.faults.rollback import WITNESS
from keycluster.simulations.core.machine import Machine
from keycluster.simulations.core.served import ServedWorld
from keycluster.simulations.core.server import WRITE
from keycluster.simulations.core.shape import RunShape, draw_shape, drawn
from keycluster.simulations.faults import DiskEffect, FaultKind
from keycluster.simulations.runs import Failure, RunSpec, SeedReport
from keycluster.simulations.trace import EventKind, Trace

SUPPORTED: Final[tuple[FaultKind, ...]] = tuple(ACTS)

RECOVERY_NS_MAX: Final = 10 * SECOND
"""The time limit for a healed majority to serve and commit a write. It allows for a few elections, the leases of
unresponsive members and a snapshot."""

LIVENESS: Final = "liveness"
INVARIANT: Final = "invariant"
EXCEPTION: Final = "exception"
LOST: Final = "acknowledged-lost"


def run(spec: RunSpec, *, trace: Trace | None = None) -> SeedReport:
    """Executes a run. Findings are returned in the report, never raised. Pass a `trace` to draw a timeline
    afterwards."""
    with _collected_once():
        return _run(spec, trace or Trace())


def _run(spec: RunSpec, trace: Trace) -> SeedReport:
    begun = time.perf_counter()
    marks.forget_hits()
    shape = draw_shape(spec, SUPPORTED)
    core = CoreRun(spec, shape, trace)
    failures = core.run()
    return SeedReport(
        spec=spec,
        trace_sha256=core.trace.sha256(),
        simulated_ns=core.t,
        wall_s=time.perf_counter() - begun,
        events=core.steps,
        faults=core.nemesis.counts,
        effects=+Counter({DiskEffect.LOST.value: core.storage.writes_lost}),
        drawn=drawn(spec, shape),
        operations=core.callers.history.counts(),
        marks=Counter({mark.name: mark.count for mark in marks.all_marks() if mark.count}),
        failures=failures,
    )


@contextmanager
def _collected_once() -> Iterator[None]:
    """Defers garbage collection to the end of the block, and collects only objects created inside it."""
    was_enabled = gc.isenabled()
    gc.disable()
    gc.freeze()
    try:
        yield
    finally:
        gc.collect()
        gc.unfreeze()
        if was_enabled:
            gc.enable()


class CoreRun(ServedWorld):
    def __init__(self, spec: RunSpec, shape: RunShape, trace: Trace) -> None:
        self._shape = shape
        super().__init__(
            f"core/{spec.seed}",
            clients=shape.clients,
            operations_per_s=shape.operations_per_s,
            voters=shape.voters,
            learners=shape.learners,
            raft=shape.raft(),
            network=shape.network(),
            trace=trace,
        )
        self.nemesis = Nemesis(self, shape.faults, drift_ppm=shape.drift_ppm)
        self._time_ns = spec.time_ns
        self._rng = random.Random(f"liveness/{spec.seed}")

    @override
    def add_machine(self, node: NodeId, *, ppm: int = 0) -> Machine:
        clock = self._shape.clock_of(node)
        machine = super().add_machine(node, ppm=ppm or clock.ppm)
        machine.az = self._shape.az_of(node)
        machine.wall_offset_ns = machine.wall_offset_founded_ns = clock.wall_offset_ns + self.wall_leapt_ns
        return machine

    def run(self) -> list[Failure]:
        """Executes all phases of the run and returns its failures."""
        try:
            self.start_all()
            self.callers.start()
            self.nemesis.start()
            self.run_until(self._time_ns)
            self._recover_with_majority()
            self._recover_all()
            return [self._failure_of(found, None) for found in self.callers.check(self.safety.committed)]
        except Exception as error:  # noqa: BLE001  # Any exception is a finding of this run.
            return [self._failure_of(error, self.t)]

    def _failure_of(self, error: Exception, at_ns: int | None) -> Failure:
        failure = failure_of(error, at_ns)
        calls = error.calls if isinstance(error, Violation) else ()
        self.trace.note(self.t, "nemesis", EventKind.OFFENCE, failure.checker, failure.message, *calls)
        return failure

    # Liveness

    def _drop_changes_to_come(self) -> None:
        """Drops membership changes that are waiting for leases, or are in flight from a dead leader.

        They could make the region depend on nodes that are about to be frozen.
        """
        for node, machine in self.machines.items():
            if machine.member is not None and machine.member.replica.membership_change_waits:
                self.crash(node)
        self.drop_frames_of_the_dead()

    def _recover_with_majority(self) -> None:
        self._drop_changes_to_come()
        self.nemesis.end()  # Restores the newest disks, which may hold other configurations.
        healed = self._draw_majority()
        self.trace.note(self.t, "nemesis", "heals", *healed)
        for node in self.machines:
            if node in healed:
                self.resume(node)
                self.start(node)
            else:
                self._freeze(node)
        self._demand_service(healed)

    def _draw_majority(self) -> list[NodeId]:
        """Draws a set of nodes that is a quorum in every configuration that may still be used, on disks or in
        memory."""
        machines = self.machines.values()
        memberships = [membership for machine in machines for membership in memberships_on(machine.disk)]
        memberships += [machine.member.core.membership for machine in machines if machine.member is not None]
        nodes = list(self.machines)
        self._rng.shuffle(nodes)
        healed: list[NodeId] = []
        for node in nodes:
            if any(membership.is_voter(node) and not membership.has_quorum(healed) for membership in memberships):
                healed.append(node)
        return sorted(healed)

    def _freeze(self, node: NodeId) -> None:
        """Gives a node outside the healed majority a lasting fault. With some faults it can still vote or even lead,
        and must give that up in time."""
        how = self._rng.choice(("down", "stopped", "cut off", "its apply hangs", "its disk stalls"))
        self.trace.note(self.t, node, "stays frozen", how)
        match how:
            case "down":
                self.crash(node)
            case "stopped":
                self.pause(node)
            case "cut off":
                self.cut_off(node)
            case "its apply hangs":
                self.resume(node)
                self.start(node)
                self.set_apply_hangs(node, True)
            case _:
                self.resume(node)
                self.start(node)
                self.set_disk_stalls(node, True)

    def _recover_all(self) -> None:
        self.network.heal()
        for node in list(self.machines):
            self.set_apply_hangs(node, False)
            self.set_disk_stalls(node, False)
            self.resume(node)
            self.start(node)
        # A delayed frame is still a fault. With a voter's clock from before a leap, it rightly stops members briefly.
        if self.network.last_disturbed_arrival > self.t:
            self.run_for(self.network.last_disturbed_arrival - self.t + SECOND)
        self._demand_service(list(self.machines))
        require_success(self)
        quiescence = Quiescence(self)
        quiescence.require_obeyed()
        self.callers.resting = True
        self.run_for(SECOND)
        self.require_nothing_lost()
        self._require_nothing_waits()
        quiescence.require_quiet()
        quiescence.require_soon_settled()

    def _demand_service(self, healed: list[NodeId]) -> None:
        """Requires that the healed members serve, a write succeeds, and no membership change is left incomplete."""
        deadline = self.t + RECOVERY_NS_MAX
        acknowledged = self.acknowledged.count
        change = self.callers.ask_now(WRITE)
        while self.acknowledged.count == acknowledged or not self._all_serve(healed) or self._members_change():
            if self.t >= deadline:
                raise Violation(LIVENESS, self._what_hangs(healed, acknowledged))
            self.run_for(SECOND // 20)
            if change.outcome is not None and self.acknowledged.count == acknowledged:
                change = self.callers.ask_now(WRITE)  # The client gave up, as it may if many nodes are dead.

    def _all_serve(self, healed: list[NodeId]) -> bool:
        leader = self.leader()
        if leader is None or leader.replica is None:
            return False
        members = leader.replica.core.committed_membership.members
        return all(self.may_serve(node) for node in healed if node in members)

    def _members_change(self) -> bool:
        """Whether a membership change is in progress. It must complete by itself once the departing members' leases
        expire (L9)."""
        leader = self.leader()
        replica = leader.replica if leader is not None else None
        return replica is not None and (replica.core.membership.is_joint or replica.membership_change_waits)

    def _what_hangs(self, healed: list[NodeId], acknowledged: int) -> str:
        leader = self.leader()
        silent = [node for node in healed if not self.may_serve(node)]
        changes = "changes are made" if self.acknowledged.count > acknowledged else "no change is made"
        led = f"{leader.node} leads" if leader is not None else "nobody leads"
        if self._members_change():
            led += ", a change of members is half done"
        return (
            f"{RECOVERY_NS_MAX / SECOND:.0f} s after {' '.join(healed)} were healed {led}, {changes}, "
            f"not serving: {' '.join(silent) or 'nobody'}"
        )

    def require_nothing_lost(self) -> None:
        """Checks that every serving member has applied all acknowledged writes."""
        for node, machine in self.machines.items():
            if self.may_serve(node):
                demand(
                    machine.disk.state.index >= self.acknowledged.index,
                    LOST,
                    f"{node} serves {machine.disk.state.index}, {self.acknowledged.index} was acknowledged",
                )

    def _require_nothing_waits(self) -> None:
        """Checks that no read is still waiting to be settled, now that all members serve and there are no writes."""
        for node, machine in self.machines.items():
            if self.may_serve(node) and machine.server is not None:
                waiting = list(machine.server.unsettled.by_index)
                demand(not waiting, LIVENESS, f"{node} serves, and reads wait there for {waiting} to be settled")


def failure_of(error: Exception, at_ns: int | None) -> Failure:
    """Converts the exception that ended a run into a failure."""
    match error:
        case Violation():
            return Failure(error.checker, str(error), at_ns)
        case StateDiverged():
            return Failure(DIVERGED, str(error), at_ns)
        case RolledBack():
            return Failure(WITNESS, str(error), at_ns)
        case InvariantBroken():
            return Failure(INVARIANT, str(error), at_ns)
    [*_, last] = traceback.extract_tb(error.__traceback__)
    return Failure(EXCEPTION, f"{type(error).__name__}: {error} ({last.name})", at_ns)
