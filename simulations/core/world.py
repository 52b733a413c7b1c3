"""The simulated world: event heap, network and machines. It delivers inputs to replicas and processes their outputs.

An event is a single tuple, with no other allocation. For each *input* to a machine, the world reads its clock, calls
the replica, processes the outputs, and runs the checkers on the changes. All random numbers come from one generator, in
event order.

Test scenarios (`tests/cluster/leases`) drive the same world with `feed`, `meddle`, `stops_before_output` and the run
methods.
"""

import random
from collections.abc import Callable, Iterable, Sequence
from heapq import heapify, heappop, heappush
from typing import Any, Final

from keycluster.cluster.consensus.peer_messages import ReplicaMessage
from keycluster.cluster.consensus.replica import NOTHING_TO_DO, ReplicaConfig, ReplicaReady
from keycluster.cluster.consensus.witness import RolledBack
from keycluster.cluster.invariant import require
from keycluster.cluster.leases.messages import LeaseAnswer
from keycluster.cluster.raft.config import RaftConfig
from keycluster.cluster.raft.messages import AppendReply, Entry, Membership, VoteReply, VoteRequest
from keycluster.cluster.raft.ready import ReadAnswer
from keycluster.cluster.types import SECOND, ClusterTime, Instant, LogIndex, NodeId, Term
from keycluster.simulations import moments
from keycluster.simulations.core.checks import votes
from keycluster.simulations.core.checks.contract import Contract
from keycluster.simulations.core.checks.membership_checks import MembershipChecks
from keycluster.simulations.core.checks.promises import require_kept
from keycluster.simulations.core.checks.safety import RaftSafety
from keycluster.simulations.core.machine import ANY_LIFE, NO_TICK, PPM, Give, Machine, Trap, TrapKind
from keycluster.simulations.core.network import Network
from keycluster.simulations.core.replica_process import Disk, DurableLog, ReplicaProcess
from keycluster.simulations.core.server import SimRequestServer
from keycluster.simulations.core.state import AppliedState, stamp
from keycluster.simulations.core.storage import Storage
from keycluster.simulations.trace import EventKind, Trace

ANSWERS: Final = frozenset({AppendReply, LeaseAnswer, VoteReply})

Input = Callable[[ReplicaProcess, Instant], object]
Meddle = Callable[[NodeId, NodeId, ReplicaMessage], int | None]
"""A hook for scenarios: (sender, receiver, message) -> extra delay in nanoseconds, or None to drop the message."""
Stops = Callable[[Machine, NodeId, ReplicaMessage], bool]
"""A hook for scenarios: (machine, sender, message) -> whether the process pauses between this message and its outputs.
"""
_Sent = tuple[Machine, int, Sequence[ReplicaMessage], int]
"""A frame in flight: its sender, the sender's life, the messages, and the receiver's life when it was sent."""
Event = tuple[int, int, Machine | None, int, Callable[..., None], Any, Any]
"""A heap entry: real time, sequence number, machine (None if the event isn't an input), the machine's life, the
function to call, and its two arguments."""


class World:
    def __init__(
        self,
        seed: int | str,
        *,
        voters: int = 3,
        learners: int = 0,
        raft: RaftConfig | None = None,
        config: ReplicaConfig | None = None,
        network: Network | None = None,
        trace: Trace | None = None,
    ) -> None:
        self.rng = random.Random(seed)
        self.raft = raft or RaftConfig()
        self.config = config or ReplicaConfig()
        self.network = network or Network()
        self.trace = trace or Trace()
        self.t = 0
        self.steps = 0
        self.meddle: Meddle | None = None
        self.stops_before_output: Stops | None = None
        self.on_message: Callable[[NodeId, NodeId, ReplicaMessage], None] | None = None
        """Called with (sender, receiver, message) as each message is handled."""
        self.on_rolled_back: Callable[[Machine, RolledBack], None] | None = None
        self.machines: dict[NodeId, Machine] = {}
        self.contract = Contract(self.machines)
        self.contract.on_role = self._role_changed
        self.safety = RaftSafety()
        self.storage = Storage(self)
        self.wall_leapt_ns = 0  # The sum of the jumps that all wall clocks made together.
        self._heap: list[Event] = []
        self._held: list[tuple[Machine, _Sent]] = []  # Frames held on clogged links.
        self._events = 0
        self.draw = self.rng.random
        self._arrives = self._arrive  # Bound once, because most events are arrivals.
        ids = [NodeId(f"n{number}") for number in range(1, voters + learners + 1)]
        self.genesis = Membership(voters=tuple(sorted(ids[:voters])), learners=tuple(sorted(ids[voters:])))
        self.memberships = MembershipChecks(self.genesis, self.machines)
        for node in ids:
            self.add_machine(node)

    # Machines

    def add_machine(self, node: NodeId, *, ppm: int = 0) -> Machine:
        """Adds a machine with an empty disk. Like a founding or joining node, it knows the region's initial
        configuration."""
        state = AppliedState(index=LogIndex(0), term=Term(0), membership=self.genesis)
        disk = Disk(DurableLog(LogIndex(0), Term(0)), state)
        machine = Machine(node, disk, clock_base=self.rng.randrange(10**15), clock_ppm=ppm)
        self.machines[node] = machine
        return machine

    def start(self, node: NodeId) -> None:
        machine = self.machines[node]
        if machine.member is not None:
            return
        now = machine.now(self.t)
        votes.started(machine, now)

        def stamp_and_look(command: bytes, time: ClusterTime, running_ns: int) -> bytes:
            self.contract.stamps(machine, time, running_ns, ns_max=self.t * (PPM + self.raft.drift_ppm) // PPM)
            return stamp(command, time, running_ns)

        machine.member = ReplicaProcess(
            node,
            machine.disk,
            raft=self.raft,
            config=self.config,
            rng=random.Random(self.rng.random()),
            stamp=stamp_and_look,
            now=now,
        )
        self.trace.note(self.t, node, EventKind.STARTS)
        for other in list(self.machines.values()):
            if other is not machine and (other.node, node) not in self.network.cut:
                self.greet(other, machine)
        self._hand_on(machine, now)

    def greet(self, knowing: Machine, known: Machine) -> bool:
        """Simulates the handshake of a new connection, in which `knowing` tells `known` the last acknowledgement that
        it has recorded from `known`. This lets `known` detect that its disk was rolled back.

        Returns False if either machine is down.
        """
        if knowing.replica is None or known.replica is None:
            return False
        known.greeted[knowing.node] = knowing.life
        pair = knowing.replica.known_of(known.node)
        if pair is not None:
            try:
                known.replica.learn_known_of_me(*pair)
            except RolledBack as noticed:
                self._rolled_back(known, noticed)
        return known.member is not None

    def _rolled_back(self, machine: Machine, noticed: RolledBack) -> None:
        """Handles a machine's discovery that its disk is an old copy."""
        if self.on_rolled_back is None:
            raise noticed
        self.on_rolled_back(machine, noticed)

    def start_all(self) -> None:
        for node in list(self.machines):
            self.start(node)

    def crash(self, node: NodeId) -> None:
        """Crashes a machine, losing its memory and its in-flight writes."""
        machine = self.machines[node]
        if machine.member is not None:
            self._look_at_failure(machine)
            self.trace.note(self.t, node, EventKind.CRASHES)
        self.contract.crashed(machine)
        self.storage.crashed(machine)
        machine.lose_memory()

    def pause(self, node: NodeId) -> None:
        """Pauses a process, like SIGSTOP. Its inputs are queued, and its clock is read only when they are handled."""
        machine = self.machines[node]
        if not machine.paused and machine.member is not None:
            self._look_at_failure(machine)
            machine.paused = True
            self.trace.note(self.t, node, EventKind.PAUSES)

    def _look_at_failure(self, machine: Machine) -> None:
        """Hits a coverage mark if a second voter fails during a membership change. Called before a machine crashes or
        pauses."""
        if machine.paused or machine.member is None:
            return
        core = machine.member.core
        if core.membership is core.committed_membership and not core.membership.is_joint:
            return
        voters = core.membership.all_voters
        if machine.node in voters and any(self.machines[n].replica is None for n in voters if n != machine.node):
            moments.SECOND_VOTER_FAILS.hit()

    def resume(self, node: NodeId) -> None:
        machine = self.machines[node]
        if machine.member is None or not machine.paused:
            return
        machine.paused = False
        self.trace.note(self.t, node, EventKind.RESUMES)
        now = machine.now(self.t)
        self.contract.require_current(machine, now)  # A request may be the first thing that it handles.
        if machine.drain_waits:
            machine.drain_waits = False
            self._hand_on(machine, now)
        while machine.waiting and not machine.paused and machine.member is not None:
            self.take(machine, *machine.waiting.popleft())

    # Time

    def at(self, t: int, event: Callable[[], None]) -> None:
        self.push(t, None, ANY_LIFE, _call, event, None)

    def after(self, ns: int, event: Callable[[], None]) -> None:
        self.at(self.t + ns, event)

    def push(  # noqa: PLR0917  # The arguments are an event's fields, in order.
        self, t: int, machine: Machine | None, life: int, give: Callable[..., None], a: Any, b: Any
    ) -> None:
        """Schedules an input for one incarnation of a machine's process, or a global event if `machine` is None."""
        self._events += 1
        heappush(self._heap, (t if t > self.t else self.t, self._events, machine, life, give, a, b))

    def run_until(self, t: int) -> None:
        """Processes events up to real time `t`. The checkers run after each step."""
        heap = self._heap
        while heap and heap[0][0] <= t:
            self.t, _, machine, life, give, a, b = heappop(heap)
            self.steps += 1
            if machine is None:
                give(a, b)
            elif machine.life == life and machine.member is not None:
                if machine.paused:
                    machine.waiting.append((give, a, b))
                else:
                    self.take(machine, give, a, b)
        self.t = max(t, self.t)

    def run_for(self, ns: int) -> None:
        self.run_until(self.t + ns)

    def run_while(self, condition: Callable[[], bool], *, ns_max: int) -> int:
        """Runs until `condition` is false, and returns the time taken. Raises `InvariantBroken` after `ns_max`."""
        begun = self.t
        while condition():
            require(bool(self._heap) and self._heap[0][0] <= begun + ns_max, f"still so after {ns_max / SECOND} s")
            self.run_until(self._heap[0][0])
        return self.t - begun

    # Inputs

    def take(self, machine: Machine, give: Give, a: Any, b: Any) -> None:
        """Handles one input of a running machine: reads its clock, calls the replica and processes its outputs."""
        now = machine.now(self.t)
        give(machine, now, a, b)
        if not machine.drain_waits:
            self._hand_on(machine, now)

    def _hand_on(self, machine: Machine, now: Instant) -> None:
        """Processes the replica's outputs since its last input, and runs the checkers."""
        trap, member = machine.trap, machine.member
        if trap is not None and trap.what is not TrapKind.CRASH_AT_WRITE and trap.springs():
            self._spring(machine, trap, now)
            return
        if member is None:
            return
        ready = member.replica.ready()
        if ready is not NOTHING_TO_DO:  # Two in five inputs produce no output.
            self._work_off(machine, member, ready)
        machine.tick_due = member.replica.next_wakeup(now)
        if machine.tick_due < machine.wakes_at:
            self._wake(machine)
        self.contract.stepped(machine, member, self.t, now)
        server = machine.server
        if server is not None and (server.in_log.by_index or server.unsettled.by_index or server.answers):
            self._at_server(server, now)

    def _work_off(self, machine: Machine, member: ReplicaProcess, ready: ReplicaReady) -> None:
        if ready.messages:
            self._send_all(machine, ready.messages)
        if ready.persist is not None:
            self.storage.write(machine, ready.persist)
        if ready.committed:
            self.storage.apply(machine, member, ready.committed)
        if ready.reads:
            self._read_answers(machine, ready.reads)
        if ready.snapshot_chunk or ready.snapshot_install or ready.snapshots_wanted or ready.snapshot_reads:
            self.storage.take_snapshots(machine, ready)

    def _at_server(self, server: SimRequestServer, now: Instant) -> None:
        """A hook called after each input of a machine whose request server has pending work."""

    def _spring(self, machine: Machine, trap: Trap, now: Instant) -> None:
        """Injects the pause or crash that `trap` describes, either between an input and its outputs or partway through
        the outputs."""
        machine.trap = None
        if trap.what is TrapKind.PAUSE_BEFORE_OUTPUT:
            machine.drain_waits = True
            self.pause(machine.node)
        elif machine.member is not None:
            ready = machine.member.replica.ready()
            sent = trap.rng.randint(0, len(ready.messages))
            self._send_all(machine, ready.messages[:sent])
            if ready.persist is not None and machine.writing is None and trap.rng.random() < 0.5:
                self.storage.write_now(machine, [ready.persist])
            self.contract.stepped(machine, machine.member, self.t, now)
            self.crash(machine.node)
        trap.then()

    def feed(self, machine: Machine, give: Input) -> None:
        """Delivers an input defined by a test scenario."""
        if machine.member is None:
            return
        if machine.paused:
            machine.waiting.append((_give, give, None))
        else:
            self.take(machine, _give, give, None)

    def _wake(self, machine: Machine) -> None:
        """Schedules a wakeup for the machine's next tick."""
        machine.wakes_at = machine.tick_due
        at = max(self.t + 1, machine.real(machine.tick_due))
        self.push(at, None, ANY_LIFE, self._woken, machine, machine.wakes_at)

    def _woken(self, machine: Machine, wakes_at: Instant) -> None:
        """Ticks the replica if its tick is due. Does nothing if another wakeup has superseded this one."""
        if machine.member is None or machine.wakes_at != wakes_at:
            return
        machine.wakes_at = NO_TICK
        if machine.paused:
            machine.waiting.append((self._tick, None, None))
        elif machine.tick_due > machine.now(self.t):
            self._wake(machine)  # Inputs have postponed the tick in the meantime.
        else:
            self.take(machine, self._tick, None, None)

    def _tick(self, machine: Machine, now: Instant, _: None, __: None) -> None:
        if machine.member is None:
            return
        replica = machine.member.replica
        replica.tick(now, machine.wall(self.t))
        self.contract.shows_time(machine, replica.cluster_time(now))
        serves = replica.may_serve(now)
        if serves is not machine.serves:
            machine.serves = serves
            self.trace.note(self.t, machine.node, EventKind.SERVES if serves else EventKind.SERVES_NOT)
            if not serves and machine.server is not None:
                if machine.server.in_log.by_index:
                    moments.CHANGE_OUTLIVES_LEASE.hit()
                if machine.server.unsettled.by_index:
                    moments.READ_OUTLIVES_LEASE.hit()

    def _frame(self, machine: Machine, now: Instant, sender: NodeId, messages: Sequence[ReplicaMessage]) -> None:
        member = machine.member
        if member is None:
            return
        t, replica = self.t, member.replica
        wall = machine.wall(t)
        for message in messages:
            self.trace.note(t, machine.node, type(message).__name__, sender)
            if self.on_message is not None:
                self.on_message(sender, machine.node, message)
            if type(message) is VoteRequest:
                before = votes.stand_of(machine)
                replica.receive(sender, message, now, wall)
                votes.took(machine, sender, message, before, now)
                continue
            replica.receive(sender, message, now, wall)
            if type(message) in votes.LEADERS_OWN:
                votes.heard(machine, member, sender, message.term, now)  # type: ignore[union-attr]  # They have one.

    # Hooks for subclasses

    def _read_answers(self, machine: Machine, answers: Sequence[ReadAnswer]) -> None:
        """Called when the replica has results for ReadIndex requests."""

    def applied(self, machine: Machine, entries: Sequence[Entry]) -> None:
        """Called when the member has applied these entries."""

    def state_replaced(self, machine: Machine) -> None:
        """Called when a snapshot has replaced the member's state."""

    def set_clock(self, machine: Machine, ppm: int) -> None:
        """Changes the rate of the machine's clock from now on."""
        machine.set_rate(ppm, self.t)
        if machine.member is not None and machine.wakes_at != NO_TICK:
            self._wake(machine)

    def leap(self, by_ns: int) -> None:
        """Moves all wall clocks forwards or back together, including those of machines that are down or are added
        later."""
        self.wall_leapt_ns += by_ns
        for machine in self.machines.values():
            machine.wall_offset_ns += by_ns
            machine.wall_offset_founded_ns += by_ns

    def set_disk_stalls(self, node: NodeId, stalls: bool) -> None:
        """Starts or ends a disk stall, during which no write completes."""
        self.storage.set_stalls(self.machines[node], stalls)

    def set_apply_hangs(self, node: NodeId, hangs: bool) -> None:
        """Starts or ends a hang of the node's apply loop, from the next batch on. The rest of the node keeps
        running."""
        self.storage.set_apply_hangs(self.machines[node], hangs)

    # Network

    def _send_all(self, machine: Machine, messages: Sequence[tuple[NodeId, ReplicaMessage]]) -> None:
        """Sends messages. Those for the same receiver travel in one frame, as on a stream."""
        require_kept(machine, messages)
        if self.meddle is not None:
            for receiver, message in messages:
                further = self.meddle(machine.node, receiver, message)
                if further is not None:
                    self._send(machine, receiver, [message], further)
            return
        if len(messages) == 1:
            [(receiver, message)] = messages
            self._send(machine, receiver, [message], 0)
            return
        frames: dict[NodeId, list[ReplicaMessage]] = {}
        for receiver, message in messages:
            if receiver in frames:
                frames[receiver].append(message)
            else:
                frames[receiver] = [message]
        for receiver, frame in frames.items():
            self._send(machine, receiver, frame, 0)

    def _send(self, machine: Machine, receiver: NodeId, frame: Sequence[ReplicaMessage], further: int) -> None:
        target = self.machines.get(receiver)
        if target is None:
            return
        network, sent = self.network, (machine, machine.life, frame, target.life)
        if network.loss or network.duplicate or network.slow_chance:
            for delay in network.delays(self.rng, (machine.node, receiver), self.t):
                self.push(self.t + delay + further, None, ANY_LIFE, self._arrives, target, sent)
        else:  # `push` is inlined here, because most events are created here.
            self._events += 1
            t = self.t + network.delay_ns_min + int(self.draw() * network.delay_ns_spread) + further
            heappush(self._heap, (t, self._events, None, ANY_LIFE, self._arrives, target, sent))

    def _arrive(self, target: Machine, sent: _Sent) -> None:
        sender, life, frame, meant_for = sent
        network = self.network
        if target.member is None:
            return
        if network.cut and (sender.node, target.node) in network.cut:
            network.stopped((sender.node, target.node))
            return
        if network.clogged and (sender.node, target.node) in network.clogged:
            network.held((sender.node, target.node))
            self._held.append((target, sent))
            return
        if target.greeted.get(sender.node, ANY_LIFE) < life and (sender.life != life or not self.greet(sender, target)):
            return  # On a new stream the hello comes first. Frames from an earlier life may arrive after it.
        if meant_for != target.life and not ANSWERS.isdisjoint(map(type, frame)):
            moments.FOR_FORMER_PROCESS.hit()
        if target.paused:
            target.waiting.append((self._frame, sender.node, frame))
            return
        if self.stops_before_output is not None and self.stops_before_output(target, sender.node, frame[0]):
            target.drain_waits = True
        now = target.now(self.t)
        self._frame(target, now, sender.node, frame)
        if target.drain_waits:
            self.pause(target.node)
        else:
            self._hand_on(target, now)

    def release_held(self) -> None:
        """Delivers the frames that were held on links that are no longer clogged."""
        held, self._held = self._held, []
        for target, sent in held:
            self.push(self.t, None, ANY_LIFE, self._arrives, target, sent)

    def drop_frames_of_the_dead(self) -> None:
        """Drops in-flight frames whose sender has crashed since sending them."""

        def is_of_the_dead(event: Event) -> bool:
            return event[4] is self._arrives and event[6][0].life != event[6][1]

        self._heap[:] = [event for event in self._heap if not is_of_the_dead(event)]
        heapify(self._heap)

    def cut_off(self, node: NodeId, *, keep: Iterable[NodeId] = ()) -> None:
        """Cuts all links of a node, both ways, except those with `keep`."""
        others = set(self.machines) - {node, *keep}
        self.network.cut |= {(node, other) for other in others} | {(other, node) for other in others}

    # Queries

    @property
    def settled(self) -> LogIndex:
        """The highest log index that any replica has considered settled, that is, applied by every member that may
        serve."""
        return self.contract.settled

    def leader(self) -> Machine | None:
        """Returns the running machine that is leader in the highest term, if any."""
        leading = [machine for machine in self.contract.leading.values() if machine.replica is not None]
        return max(leading, key=lambda machine: machine.leads_in or 0, default=None)

    def led_by(self, node: NodeId) -> bool:
        replica = self.machines[node].replica
        return replica is not None and replica.core.is_leader

    def may_serve(self, node: NodeId) -> bool:
        machine = self.machines[node]
        return machine.replica is not None and machine.replica.may_serve(machine.now(self.t))

    def propose(self, machine: Machine, commands: list[bytes]) -> LogIndex:
        """Proposes commands at a running member. Exceptions from `Replica.propose` propagate."""
        require(machine.replica is not None, "proposed at a member that doesn't run")
        first: list[LogIndex] = []
        self.feed(
            machine, lambda member, now: first.append(member.replica.propose(commands, now, machine.wall(self.t)))
        )
        return first[0]

    def _role_changed(self, machine: Machine, term: Term | None) -> None:
        if term is None:
            self.trace.note(self.t, machine.node, EventKind.FOLLOWS)
        else:
            self.trace.note(self.t, machine.node, EventKind.LEADS, term)
            self.safety.led(machine.node, term, machine.disk.log)


def _call(event: Callable[[], None], _: None) -> None:
    event()


def _give(machine: Machine, now: Instant, give: Input, _: None) -> None:
    if machine.member is not None:
        give(machine.member, now)
