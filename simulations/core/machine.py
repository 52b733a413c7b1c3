"""The machine that one node runs on: a disk, a clock with its own rate, and a process that can pause and crash.

The simulation measures real time in nanoseconds, and `now` converts that to the machine's monotonic clock. A *life* is
one incarnation of the process, from a start to a crash.
"""

import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, Final

from keycluster.cluster.consensus.replica import Replica, ReplicaPersist
from keycluster.cluster.types import MILLISECOND, SECOND, ClusterTime, Instant, LogIndex, NodeId, Term, WallTime
from keycluster.simulations.core.replica_process import Disk, ReplicaProcess
from keycluster.simulations.core.server import SimRequestServer
from keycluster.simulations.faults import FaultKind

WALL_START: Final = 1_800_000_000 * SECOND
PPM: Final = 1_000_000
WRITE_NS: Final = 1 * MILLISECOND  # The longest that a healthy disk takes for a write or to apply a batch.
ANY_LIFE: Final = -1
NO_INDEX: Final = LogIndex(0)
NO_TERM: Final = Term(0)
NO_TIME: Final = ClusterTime(0)
NEVER: Final = Instant(0)
NO_TICK: Final = Instant(2**62)

Give = Callable[["Machine", Instant, Any, Any], None]
"""An input handler for a machine's process. It takes the machine, its clock reading and the input's two arguments."""


class TrapKind(Enum):
    CRASH_AT_STEP = "crash at a step"
    CRASH_AT_WRITE = "crash at a write"
    PAUSE_BEFORE_OUTPUT = "pause before output"


@dataclass(slots=True, eq=False)
class Trap:
    """A fault that fires after a number of steps of the machine, or of writes to its disk."""

    what: TrapKind
    steps_left: int
    rng: random.Random
    then: Callable[[], None]
    """Called after the trap has fired."""

    def springs(self) -> bool:
        """Counts one step or disk write, and returns whether the fault fires now."""
        self.steps_left -= 1
        return self.steps_left < 0


@dataclass(slots=True, eq=False)
class Machine:
    """A simulated machine and its state. `member` is None while the machine is down."""

    node: NodeId
    disk: Disk
    clock_base: int
    clock_ppm: int
    az: str = ""
    wall_offset_ns: int = 0
    wall_offset_founded_ns: int = 0  # The offset to which its wall clock is corrected.
    member: ReplicaProcess | None = None
    life: int = 0  # The process's incarnation number. Events for an earlier life are dropped.
    lease_until: Instant | None = None  # The lease expiry at the last check.
    quorum_lease_until: Instant | None = None  # The quorum lease expiry at the last check.
    commit_at_election: LogIndex = NO_INDEX  # Its commit index when it last became leader.
    is_rolled_back: bool = False  # Whether `disk` is an old copy of this machine's disk.
    greeted: dict[NodeId, int] = field(default_factory=dict)  # The life of each sender whose hello has been received.

    paused: bool = False
    waiting: deque[tuple[Give, Any, Any]] = field(default_factory=deque)  # Inputs queued during a pause.
    trap: Trap | None = None
    drain_waits: bool = False  # Whether the pause came between an input and its outputs.
    tick_due: Instant = NO_TICK  # The time of the replica's next tick, on the machine's clock.
    wakes_at: Instant = NO_TICK  # The time of the scheduled wakeup, on the machine's clock.

    write_ns: int = WRITE_NS
    writing: list[ReplicaPersist] | None = None  # The synced write in flight, which may merge several outputs.
    to_write: list[ReplicaPersist] = field(default_factory=list)
    disk_stalls: bool = False
    write_waits: bool = False  # Whether the write in flight is waiting for a stall to end.
    apply_ns: int = WRITE_NS
    apply_hangs: bool = False
    rots_next: Callable[[], None] | None = None  # If set, the next stored snapshot is corrupted and this is called.
    applying: bool = False
    felt: Callable[[FaultKind], None] | None = None  # Called with the fault's kind when a fault delays work.

    server: SimRequestServer | None = None  # The request server of this life, in runs with callers.

    # The values that the checkers last saw in this life.
    leads_in: Term | None = None
    serves: bool = False
    settled: LogIndex = NO_INDEX
    time: ClusterTime = NO_TIME
    stamped: ClusterTime = NO_TIME

    # Knowledge about leaders, kept across all lives of the machine.
    heard_at: Instant = NEVER  # When it last started or heard a leader, on its own clock.
    heard_term: Term = NO_TERM  # The highest term that the last leader heard may have had, or in which it led itself.
    gave_up_in: Term | None = None  # The newest term in which it told another member to take over.

    def now(self, t: int) -> Instant:
        if self.clock_ppm == 0:
            return Instant(self.clock_base + t)
        rate = PPM + self.clock_ppm  # Split the product: compiled code is ten times faster on small integers.
        return Instant(self.clock_base + t // PPM * rate + t % PPM * rate // PPM)

    def real(self, now: Instant) -> int:
        """Returns the first real time at which this machine's clock reads `now`."""
        if self.clock_ppm == 0:
            return now - self.clock_base
        rate = PPM + self.clock_ppm
        shows = now - self.clock_base
        return shows // rate * PPM + (shows % rate * PPM + rate - 1) // rate

    def set_rate(self, ppm: int, t: int) -> None:
        """Changes the clock's rate from real time `t` on, without changing its reading at `t`."""
        shows = self.now(t)
        self.clock_ppm = ppm
        self.clock_base = shows - t * (PPM + ppm) // PPM

    def wall(self, t: int) -> WallTime:
        return WallTime(WALL_START + self.wall_offset_ns + t)

    @property
    def replica(self) -> Replica | None:
        """The replica, or None if the machine is down or paused."""
        return self.member.replica if self.member is not None and not self.paused else None

    @property
    def still_leads(self) -> bool:
        """Whether the member is still leader in the same term as before its latest input."""
        core = None if self.member is None else self.member.core
        return core is not None and core.is_leader and core.term == self.leads_in

    def lose_memory(self) -> None:
        """Discards all volatile state, as a crash does."""
        self.life += 1
        self.member = self.server = self.trap = None
        self.paused = self.applying = self.drain_waits = self.write_waits = False
        self.waiting.clear()
        self.greeted.clear()
        self.tick_due = self.wakes_at = NO_TICK
        self.writing = None
        self.to_write = []
        self.leads_in = None
        self.serves = False
        self.settled = NO_INDEX
        self.time = self.stamped = NO_TIME
