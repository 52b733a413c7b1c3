"""Fault kinds and fault schedules, shared by both simulators and by the nemesis for real processes.

A *schedule* is a list of faults, drawn from a seed before the run begins. Each fault has a time, a kind, a duration and
a strength. It chooses its victims when it fires, using its own random generator, so removing one fault doesn't change
the draws of any other. This makes schedules shrinkable.

Schedules use swarm testing (Groce et al., ISSTA 2012): each seed omits some kinds and draws a rate for each of the
others, since a fault that is always present hides bugs that appear only without it.
"""

import random
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from enum import StrEnum
from typing import Any

from keycluster.cluster.types import MILLISECOND, SECOND


class FaultKind(StrEnum):
    """All kinds of fault. Each simulator lists the ones that it supports."""

    LOSS = "loss"  # A fraction of the messages on every link is lost.
    DELAY = "delay"  # Some messages take far longer than others.
    DUPLICATE = "duplicate"
    REORDER = "reorder"  # Messages overtake each other.
    RESET = "reset"  # Connections break.
    PARTITION = "partition"  # The members are split into two sides.
    ONE_WAY = "one-way"  # Messages are lost in one direction between two sides.
    PARTIAL = "partial"  # Some links between some members are cut, in some directions.
    CLOG = "clog"  # Swizzle-clogging: links stall one by one and resume in another order, delivering the backlog.
    LAG = "lag"  # One member gets no messages, while a client asks it about the writes that it misses.
    AZ_LOSS = "az-loss"  # All nodes of an AZ crash or are cut off together.
    CRASH = "crash"  # Memory and unsynced writes are lost. The node restarts later.
    CRASH_AT_STEP = "crash-at-step"  # A crash at a chosen await in a node's tasks.
    CRASH_AT_WRITE = "crash-at-write"  # A crash at a chosen disk operation, which is completed, lost or torn.
    CRASH_ALL = "crash-all"  # A power cut of the whole region.
    RESTART = "restart"  # A graceful stop, as by SIGTERM, followed by a start.
    PAUSE = "pause"  # SIGSTOP, possibly until leases have expired, then SIGCONT.
    PAUSE_BEFORE_OUTPUT = "pause-before-output"  # A pause between an input and the resulting output.
    CLIENT_CRASH = "client-crash"  # A client is killed with calls in flight, and a new one starts.
    CLIENT_PAUSE = "client-pause"
    DRIFT = "drift"  # Machines' clocks run at different rates, within the bound.
    WALL_JUMP = "wall-jump"  # The wall clock of a machine jumps.
    WALL_LEAP = "wall-leap"  # The wall clocks of all machines jump together, by minutes to an hour.
    DISK_SLOW = "disk-slow"
    DISK_STALL = "disk-stall"  # The disk completes no operations for a while.
    APPLY_HANG = "apply-hang"  # A member stops applying entries, but otherwise keeps running.
    BIT_ROT = "bit-rot"  # A bit flips in a file or snapshot, or a leader's state silently loses a row.
    LIVE_DAMAGE = "live-damage"  # A bit flips, or a page is zeroed, in a database of a running node.
    DISK_FULL = "disk-full"
    DISK_ERROR = "disk-error"  # The disk fails one sync, or all writes and syncs for a while.
    ROLLED_BACK = "rolled-back"  # A node starts on an old copy of its disk.
    COMPACT = "compact"  # The log is compacted so far that lagging members need a snapshot.
    ADD_VOTER = "add-voter"
    ADD_LEARNER = "add-learner"
    CHANGE_ROLE = "change-role"
    REMOVE = "remove"
    REPLACE = "replace"  # Some or all members are replaced together, even if some are down.
    TRANSFER = "transfer"  # Leadership is transferred.
    SEALED_RESTART = "sealed-restart"  # The seal is unavailable for a while, so the node stays down.
    UPGRADE = "upgrade"  # A rolling restart onto another release.
    LINK_CUT = "link-cut"  # Two linked regions can't reach each other, in one direction or both.
    FORCED_PROMOTION = "forced-promotion"  # The link is cut, and an operator promotes a replica without the primary.


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault. Times are in nanoseconds from the start of the run."""

    number: int
    """Identifies the fault within its schedule, even after others are removed."""
    at_ns: int
    kind: FaultKind
    for_ns: int
    """The duration, for kinds that have one."""
    strength: float
    """A value from 0 to 1: a probability, a fraction or a severity, depending on the kind."""
    seed: int
    """The seed of the fault's own draws, such as its victims."""

    def rng(self) -> random.Random:
        """Returns a new generator that yields the same numbers each time."""
        return random.Random(self.seed)

    def to_json(self) -> dict[str, Any]:
        return {**asdict(self), "kind": self.kind.value}


class EffectiveFaults:
    """The faults of a run that had an effect. Each counts once, when it first has one."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        """The number of effective faults of each kind."""
        self._numbers: set[int] = set()

    def add(self, fault: Fault) -> None:
        if fault.number not in self._numbers:
            self._numbers.add(fault.number)
            self.counts[fault.kind.value] += 1


class DiskEffect(StrEnum):
    """The fate of a disk write. Several faults can contribute to it, so it is counted per write."""

    LOST = "writes-lost"  # After a crash or a failed sync, none of the write is on the disk.
    TORN = "writes-torn"  # After a crash or a failed sync, only some of its sectors are on the disk.
    REFUSED = "writes-refused"  # The disk was full, or reported an error.


@dataclass(frozen=True, slots=True)
class FaultShape:
    """The duration range and relative frequency of a kind of fault."""

    shortest_ns: int
    longest_ns: int
    weight: float = 1.0


_BRIEF = FaultShape(20 * MILLISECOND, 400 * MILLISECOND)
_LEASE_LONG = FaultShape(20 * MILLISECOND, 2_200 * MILLISECOND)  # Some are shorter than a lease, some much longer.
_LONG = FaultShape(300 * MILLISECOND, 4 * SECOND)

SHAPES: dict[FaultKind, FaultShape] = {
    FaultKind.LOSS: _LONG,
    FaultKind.DELAY: _LONG,
    FaultKind.DUPLICATE: _LONG,
    FaultKind.REORDER: _LONG,
    FaultKind.RESET: _BRIEF,
    FaultKind.PARTITION: _LEASE_LONG,
    FaultKind.ONE_WAY: _LEASE_LONG,
    FaultKind.PARTIAL: _LEASE_LONG,
    FaultKind.CLOG: _LEASE_LONG,
    FaultKind.LAG: FaultShape(200 * MILLISECOND, 2 * SECOND),
    FaultKind.AZ_LOSS: FaultShape(300 * MILLISECOND, 4 * SECOND, 0.3),
    FaultKind.CRASH: FaultShape(5 * MILLISECOND, 1_500 * MILLISECOND),
    FaultKind.CRASH_AT_STEP: FaultShape(5 * MILLISECOND, 1_500 * MILLISECOND),
    FaultKind.CRASH_AT_WRITE: FaultShape(5 * MILLISECOND, 1_500 * MILLISECOND),
    FaultKind.CRASH_ALL: FaultShape(5 * MILLISECOND, 1_500 * MILLISECOND, 0.15),
    FaultKind.RESTART: FaultShape(5 * MILLISECOND, 600 * MILLISECOND),
    FaultKind.PAUSE: FaultShape(10 * MILLISECOND, 2_000 * MILLISECOND),
    FaultKind.PAUSE_BEFORE_OUTPUT: FaultShape(10 * MILLISECOND, 1_600 * MILLISECOND),
    FaultKind.CLIENT_CRASH: FaultShape(0, 0, 0.5),
    FaultKind.CLIENT_PAUSE: FaultShape(10 * MILLISECOND, 4 * SECOND, 0.5),
    FaultKind.DRIFT: FaultShape(1 * SECOND, 10 * SECOND, 0.5),
    FaultKind.WALL_JUMP: FaultShape(500 * MILLISECOND, 8 * SECOND, 0.5),
    FaultKind.WALL_LEAP: FaultShape(500 * MILLISECOND, 8 * SECOND),
    FaultKind.DISK_SLOW: _LONG,
    FaultKind.DISK_STALL: _LEASE_LONG,
    FaultKind.APPLY_HANG: FaultShape(50 * MILLISECOND, 3 * SECOND),
    FaultKind.BIT_ROT: FaultShape(5 * MILLISECOND, 1_500 * MILLISECOND, 0.2),
    FaultKind.LIVE_DAMAGE: FaultShape(0, 0),
    FaultKind.DISK_FULL: FaultShape(100 * MILLISECOND, 2 * SECOND, 0.3),
    FaultKind.DISK_ERROR: FaultShape(20 * MILLISECOND, 2 * SECOND, 0.3),
    FaultKind.ROLLED_BACK: FaultShape(5 * MILLISECOND, 1_500 * MILLISECOND, 0.15),
    FaultKind.COMPACT: FaultShape(0, 0),
    FaultKind.ADD_VOTER: FaultShape(0, 0, 0.5),
    FaultKind.ADD_LEARNER: FaultShape(0, 0, 0.5),
    FaultKind.CHANGE_ROLE: FaultShape(0, 0, 0.5),
    FaultKind.REMOVE: FaultShape(0, 0, 0.5),
    FaultKind.REPLACE: FaultShape(0, 0, 0.2),
    FaultKind.TRANSFER: FaultShape(0, 0),
    FaultKind.SEALED_RESTART: FaultShape(100 * MILLISECOND, 2 * SECOND, 0.3),
    FaultKind.UPGRADE: FaultShape(100 * MILLISECOND, 1 * SECOND, 0.1),
    FaultKind.LINK_CUT: _LONG,
    FaultKind.FORCED_PROMOTION: FaultShape(1 * SECOND, 4 * SECOND, 0.2),
}

GAP_MS_MEANS = (80, 200, 300, 400, 600, 1_200)
"""The mean time between two faults. Each seed draws one of these values, so that a few runs are storms and most get
work done between faults."""

DURATION_SCALES = (1, 1, 1, 6)
"""Factors for the duration of all faults of a seed. With 6, members are away for longer than streams, leases or logs
wait for them. The time between faults grows only half as much, so members are also away for more of the time."""

CALM_CHANCE = 0.6  # Chance that a seed has calm windows, in which no fault begins.
STORM_NS = (2 * SECOND, 8 * SECOND)
CALM_NS = (2 * SECOND, 6 * SECOND)
NODES_USUAL = 3  # With more nodes, the time between faults grows in proportion.

MINUTE = 60 * SECOND
LEAPS_NS = (
    (1 * MINUTE, 9 * MINUTE),
    (11 * MINUTE, 59 * MINUTE),
    (11 * MINUTE, 59 * MINUTE),
    (60 * MINUTE, 65 * MINUTE),
)
"""The ranges from which the size of a clock jump is drawn: shorter and longer than the retention of request ids (10
minutes of running time), and long enough to put destruction on hold (an hour)."""
LEAPT_NS_MAX = 10 * 3_600 * SECOND
"""The limit on the sum of a run's clock jumps, in either direction. It is less than a day, so that nothing with a
waiting period of days becomes due."""
LEAP_BACK_CHANCE = 0.2
TAKEN_BACK_CHANCE = 0.25  # Chance that a jump is a time server's error, corrected when the fault ends.

KIND_CHANCE = 0.5  # Chance that a seed has a kind at all.
KIND_RATES = (0.2, 1.0, 1.0, 5.0)  # Frequencies relative to the other kinds of the same seed.


def draw_schedule(
    seed: int, *, time_ns: int, kinds: Iterable[FaultKind], nodes: int = NODES_USUAL, gap_scale: float = 1.0
) -> tuple[Fault, ...]:
    """Returns a seed's faults within `time_ns`, in time order, for a region of `nodes` nodes.

    `gap_scale` stretches the time between faults. The simulator of whole nodes uses fewer faults per simulated second.
    """
    rng = random.Random(f"schedule/{seed}")
    supported = sorted(kinds)
    if not supported:
        return ()
    chosen = [kind for kind in supported if rng.random() < KIND_CHANCE] or [rng.choice(supported)]
    weights = [rng.choice(KIND_RATES) * SHAPES[kind].weight for kind in chosen]
    gap_ns = rng.choice(GAP_MS_MEANS) * MILLISECOND * gap_scale * max(1.0, nodes / NODES_USUAL)
    scale = rng.choice(DURATION_SCALES)
    times = _times(random.Random(f"times/{seed}"), time_ns=time_ns, gap_ns=gap_ns * max(1.0, scale / 2))
    return tuple(_draw(rng, times=times, kinds=chosen, weights=weights, duration_scale=scale))


def _times(rng: random.Random, *, time_ns: int, gap_ns: float) -> Iterable[int]:
    """Draws the faults' start times at random. Some seeds have calm windows in which no fault starts."""
    has_calm = rng.random() < CALM_CHANCE
    at, storm_ends = int(rng.expovariate(1 / gap_ns)), rng.randint(*STORM_NS)
    while True:
        if has_calm and at >= storm_ends:
            at += rng.randint(*CALM_NS)
            storm_ends = at + rng.randint(*STORM_NS)
        if at >= time_ns:
            return
        yield at
        at += 1 + int(rng.expovariate(1 / gap_ns))


def _draw(
    rng: random.Random,
    *,
    times: Iterable[int],
    kinds: Sequence[FaultKind],
    weights: Sequence[float],
    duration_scale: int,
) -> Iterable[Fault]:
    for number, at in enumerate(times):
        [kind] = rng.choices(kinds, weights)
        shape = SHAPES[kind]
        yield Fault(
            number=number,
            at_ns=at,
            kind=kind,
            for_ns=rng.randint(shape.shortest_ns, shape.longest_ns) * duration_scale,
            strength=rng.random(),
            seed=rng.getrandbits(48),
        )


@dataclass(frozen=True, slots=True)
class ClockJump:
    """The clock jump caused by a `WALL_LEAP` fault."""

    by_ns: int
    is_taken_back: bool
    """Whether the clocks are corrected when the fault ends. Otherwise the jump stays, as after a whole region was
    suspended."""


def draw_leap(rng: random.Random, *, leapt_ns: int) -> ClockJump | None:
    """Draws a clock jump, or returns None if it would take the clocks too far from true time. `leapt_ns` is the sum of
    the jumps so far."""
    by_ns = rng.randint(*rng.choice(LEAPS_NS)) * (-1 if rng.random() < LEAP_BACK_CHANCE else 1)
    leap = ClockJump(by_ns, rng.random() < TAKEN_BACK_CHANCE)
    return leap if abs(leapt_ns + by_ns) <= LEAPT_NS_MAX else None
