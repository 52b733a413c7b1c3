"""Carries out a schedule of faults on a region (`simulations/faults.py`).

A fault chooses its victims when its time comes, by its own random numbers. If there is none then (no node is up, or the
region is too small), it has no effect: it is neither counted nor traced. Most faults take effect later, or never. Those
are traced when they are set up, and counted once they have had an effect: a segment was lost, a write refused, a log
cut, a change of members answered.

The nemesis does nothing that a region can't survive: no more disks lose data at a time than a quorum can do without
(TigerBeetle calls this a fault atlas). A disk loses data by bit rot and by being rolled back. Then its node must not be
needed: all other voters are up and hold what is committed, and no other fault strikes until the node's fate is clear.
Either it refuses to go on and is replaced, or the lost data didn't matter.

`stop` ends all faults that still last.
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
"""Carries out the fault and returns what it did to which victims, or None if it did nothing."""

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
"""Faults that have had their effect when their strikes return. All others call `took_effect` themselves."""

LEADER_CHANCE = 0.5  # Faults seek the leader: half of them hit it.


class Nemesis:
    """The nemesis of one run."""

    def __init__(self, region: SimRegion, *, strikes: Mapping[FaultKind, Strike], trace: Trace) -> None:
        self.region = region
        self.wire = region.wire
        self._effective = EffectiveFaults()
        self.counts = self._effective.counts
        """Faults that had an effect, by kind."""
        self.clients: list[str] = []
        """Names on the network that may find themselves on either side of a cut."""
        self.programs: Sequence[SimClient] = ()
        """The programs of the clients."""
        self.one_off: Callable[[str, StepFunction], Awaitable[object]] | None = None
        """Runs one step in a program of its own, on a machine of that name."""
        self.is_over = False
        self.doubtful: SimNode | None = None
        """The node whose disk has lost data. Nothing else happens until its fate is clear."""
        self.far_off: Fault | None = None
        """By which one node's wall clock is hours off."""
        self.attack = LinkFaults(region.network.links)
        self._strikes = strikes
        self._trace = trace
        self._lasting: dict[int, Callable[[], None]] = {}
        self._armed: dict[int, Callable[[], None]] = {}
        self._nursery: trio.Nursery | None = None

    async def run(self, faults: Iterable[Fault], *, time_ns: int) -> None:
        """Carries out the faults for `time_ns` from now on. Then cancels operators' work that is still waiting."""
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
        """Whether two voters stay. The clock of an only voter is the region's, however wrong it is."""
        return len(set(self.region.known_voters()) - self.region.removed) > 1

    def strike(self, fault: Fault) -> None:
        """Carries out the fault now, if one may begin."""
        strike = self._strikes.get(fault.kind)
        if strike is None or not self.may_strike:
            return
        done = strike(self, fault, fault.rng())
        if done is not None:
            if fault.kind in AT_ONCE:
                self.took_effect(fault)
            self._trace.note(self.wire.now_ns, "nemesis", EventKind.FAULT, fault.kind.value, done, fault.for_ns)

    def stop(self) -> None:
        """Ends all faults that still last, in the order in which they began. No new one begins."""
        self.is_over = True
        self.end_all()

    def end_all(self) -> None:
        """Ends all faults that last, in the order in which they began. Traps that haven't sprung never will."""
        while self._armed:
            self._armed.pop(min(self._armed))()
        for number in sorted(self._lasting):
            self._lasting.pop(number)()

    # Called by strikes

    def took_effect(self, fault: Fault) -> None:
        """Counts the fault, once."""
        self._effective.add(fault)

    def arm(self, fault: Fault, disarm: Callable[[], None]) -> None:
        """Sets a trap. `disarm` is called if it hasn't sprung when all faults are ended."""
        self._armed[fault.number] = disarm

    def springs(self, fault: Fault) -> bool:
        """Whether a trap may still spring. If so, it counts as sprung."""
        if self._armed.pop(fault.number, None) is None:
            return False
        self.took_effect(fault)
        return True

    def note(self, kind: str, what: str) -> None:
        """Traces more about a fault, once it is known."""
        self._trace.note(self.wire.now_ns, "nemesis", "detail", kind, what)

    def lasts(self, fault: Fault, end: Callable[[], None]) -> None:
        """`end` is called when the fault is over: after its duration, or when all faults are ended."""
        self._lasting[fault.number] = end
        self.wire.after(fault.for_ns, self.end, fault)

    def end(self, fault: Fault) -> None:
        """Ends a fault, if it still lasts."""
        end = self._lasting.pop(fault.number, None)
        if end is not None:
            end()

    def in_background(self, work: Callable[[], Awaitable[object]]) -> None:
        """Runs operators' work that takes some time."""
        if self._nursery is not None:
            self._nursery.start_soon(work)

    def start_after(self, node: SimNode, down_ns: int) -> None:
        """A node that was crashed or stopped comes back after `down_ns`, or when all faults are ended."""
        self.region.start_after(node, 0 if self.is_over else down_ns)

    def victim(self, rng: random.Random) -> SimNode | None:
        """A running node, often the leader."""
        leader = self.region.leader()
        seeks_leader = rng.random() < LEADER_CHANCE
        up = self.region.up()
        if seeks_leader and leader is not None:
            return leader
        return rng.choice(up) if up else None

    def victims(self, rng: random.Random, strength: float) -> list[SimNode]:
        """Up to all running nodes, more of them for a greater strength."""
        up = self.region.up()
        return rng.sample(up, max(1, round(strength * len(up)))) if up else []

    async def _wait_until(self, at_ns: int) -> None:
        reached = trio.Event()
        self.wire.at(at_ns, reached.set)
        await reached.wait()


def names(nodes: Iterable[SimNode | str]) -> str:
    return " ".join(node.name if isinstance(node, SimNode) else node for node in nodes)
