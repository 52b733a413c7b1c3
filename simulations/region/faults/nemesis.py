"""Injects a schedule of faults (`simulations/faults.py`) into a region.

A fault chooses its victims when it fires, using its own random generator. If there is no victim, because no node is up
or the region is too small, it is neither counted nor traced. Most faults take effect later, or never. They are traced
when they are set up, and counted once they have an effect: a segment is lost, a write fails, a log is compacted, or a
membership change is confirmed.

The nemesis does nothing that a region can't survive. No more disks lose data at a time than a quorum can spare
(TigerBeetle calls this a fault atlas). A disk loses data through bit rot or a rollback, and only if its node isn't
needed: all other voters are up and have the committed entries. No other fault fires until the node either refuses to
run and is replaced, or turns out not to need the lost data.

`stop` ends all active faults.
"""

import random
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence

import trio

from keycluster.simulations.faults import EffectiveFaults, Fault, FaultKind
from keycluster.simulations.region.clients import SimClient
from keycluster.simulations.region.faults.link_faults import LinkFaults
from keycluster.simulations.region.node import SimNode
from keycluster.simulations.region.region import SimRegion
from keycluster.simulations.trace import EventKind, Trace
from keycluster.simulations.workload.step_context import StepFunction

Strike = Callable[["Nemesis", Fault, random.Random], str | None]
"""Injects a fault and returns a description of it and its victims, or None if it did nothing."""

AT_ONCE = frozenset(
    {
        FaultKind.RESET,
        FaultKind.CRASH,
        FaultKind.CRASH_ALL,
        FaultKind.SEALED_RESTART,
        FaultKind.PAUSE,
        FaultKind.WALL_JUMP,
        FaultKind.CLIENT_CRASH,
        FaultKind.CLIENT_PAUSE,
    }
)
"""Faults that take effect immediately. All others call `took_effect` themselves."""

LEADER_CHANCE = 0.5  # Half of the faults target the leader.


class Nemesis:
    """The fault injector of one run."""

    def __init__(self, region: SimRegion, *, strikes: Mapping[FaultKind, Strike], trace: Trace) -> None:
        self.region = region
        self.wire = region.wire
        self._effective = EffectiveFaults()
        self.counts = self._effective.counts
        """Faults that had an effect, by kind."""
        self.clients: list[str] = []
        """The network names of clients, which may end up on either side of a partition."""
        self.programs: Sequence[SimClient] = ()
        """The client programs."""
        self.one_off: Callable[[str, StepFunction], Awaitable[object]] | None = None
        """Runs one step in a new client program, on a machine with the given name."""
        self.is_over = False
        self.doubtful: SimNode | None = None
        """The node whose disk has lost data, if any. No other fault fires until that node either serves again or
        refuses to run."""
        self.far_off: Fault | None = None
        """The active fault that has set one node's wall clock off by hours or more, if any."""
        self.attack = LinkFaults(region.network.links)
        self._strikes = strikes
        self._trace = trace
        self._lasting: dict[int, Callable[[], None]] = {}
        self._armed: dict[int, Callable[[], None]] = {}
        self._nursery: trio.Nursery | None = None

    async def run(self, faults: Iterable[Fault], *, time_ns: int) -> None:
        """Injects the faults over the next `time_ns`, then cancels any operator work that is still pending."""
        begins = self.wire.now_ns
        async with trio.open_nursery() as self._nursery:
            for fault in faults:
                await self._wait_until(begins + fault.at_ns)
                self.strike(fault)
            await self._wait_until(begins + time_ns)
            self._nursery.cancel_scope.cancel()
        self._nursery = None
        self.stop()

    @property
    def may_strike(self) -> bool:
        """Whether a fault may begin now."""
        return not self.is_over and self.doubtful is None

    @property
    def outvotes_a_clock(self) -> bool:
        """Whether at least two voters will remain, so that one wrong clock can't set cluster time. A sole voter's clock
        is the region's time, however wrong it is."""
        return len(set(self.region.known_voters()) - self.region.removed) > 1

    def strike(self, fault: Fault) -> None:
        """Injects the fault now, if faults are currently allowed."""
        strike = self._strikes.get(fault.kind)
        if strike is None or not self.may_strike:
            return
        done = strike(self, fault, fault.rng())
        if done is not None:
            if fault.kind in AT_ONCE:
                self.took_effect(fault)
            self._trace.note(self.wire.now_ns, "nemesis", EventKind.FAULT, fault.kind.value, done, fault.for_ns)

    def stop(self) -> None:
        """Ends all active faults in the order in which they began, and prevents new ones."""
        self.is_over = True
        self.end_all()

    def end_all(self) -> None:
        """Ends all active faults in the order in which they began, and disarms the traps that haven't fired."""
        while self._armed:
            self._armed.pop(min(self._armed))()
        for number in sorted(self._lasting):
            self._lasting.pop(number)()

    # Called by strikes

    def took_effect(self, fault: Fault) -> None:
        """Counts the fault as effective, at most once."""
        self._effective.add(fault)

    def arm(self, fault: Fault, disarm: Callable[[], None]) -> None:
        """Registers a fault that waits for a trigger. `disarm` is called if the fault still hasn't fired when all
        faults are ended."""
        self._armed[fault.number] = disarm

    def springs(self, fault: Fault) -> bool:
        """Counts a fault registered with `arm` as fired. Returns False if it is no longer armed."""
        if self._armed.pop(fault.number, None) is None:
            return False
        self.took_effect(fault)
        return True

    def note(self, kind: str, what: str) -> None:
        """Adds details of a fault to the trace, once they are known."""
        self._trace.note(self.wire.now_ns, "nemesis", "detail", kind, what)

    def lasts(self, fault: Fault, end: Callable[[], None]) -> None:
        """Schedules `end` for when the fault is over: after its duration, or when all faults are ended."""
        self._lasting[fault.number] = end
        self.wire.after(fault.for_ns, self.end, fault)

    def end(self, fault: Fault) -> None:
        """Ends a fault, if it is still active."""
        end = self._lasting.pop(fault.number, None)
        if end is not None:
            end()

    def in_background(self, work: Callable[[], Awaitable[object]]) -> None:
        """Runs slow operator work in the background."""
        if self._nursery is not None:
            self._nursery.start_soon(work)

    def start_after(self, node: SimNode, down_ns: int) -> None:
        """Restarts a crashed or stopped node after `down_ns`, or immediately if the fault phase is over."""
        self.region.start_after(node, 0 if self.is_over else down_ns)

    def victim(self, rng: random.Random) -> SimNode | None:
        """Picks a running node, often the leader."""
        leader = self.region.leader()
        seeks_leader = rng.random() < LEADER_CHANCE
        up = self.region.up()
        if seeks_leader and leader is not None:
            return leader
        return rng.choice(up) if up else None

    def victims(self, rng: random.Random, strength: float) -> list[SimNode]:
        """Picks running nodes. Their number grows with `strength`, up to all of them."""
        up = self.region.up()
        return rng.sample(up, max(1, round(strength * len(up)))) if up else []

    async def _wait_until(self, at_ns: int) -> None:
        reached = trio.Event()
        self.wire.at(at_ns, reached.set)
        await reached.wait()


def names(nodes: Iterable[SimNode | str]) -> str:
    return " ".join(node.name if isinstance(node, SimNode) else node for node in nodes)
