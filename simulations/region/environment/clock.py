"""A machine's clocks as its node reads them. They run at their own rate, and the wall clock may be wrong.

Only these readings drift. Tasks wait (`trio.sleep`, deadlines) on the run's single virtual time, because within the
drift bound (0.1 %) an early or late timer is indistinguishable from its own jitter.
"""

from keycluster.cluster.invariant import require
from keycluster.cluster.raft.config import RaftConfig
from keycluster.cluster.types import SECOND, Instant, WallTime
from keycluster.simulations.region.environment.wire import Wire

PPM = 1_000_000

DRIFT_PPM_MAX = RaftConfig().drift_ppm
"""The product's bound on each clock's rate error relative to true time."""

WALL_EPOCH_NS = 1_800_000_000 * SECOND
"""The time on a correct wall clock when a run begins: a day in January 2027."""


class SimClock:
    """The `Clock` interface. It belongs to a machine, so it keeps running when the process exits.

    `ppm` is the clock's rate error relative to true time, within the product's bound in either direction. `base_ns` is
    the initial value of `now`, since machines have different uptimes.
    """

    def __init__(self, wire: Wire, *, base_ns: int, ppm: int = 0, wall_offset_ns: int = 0) -> None:
        self._wire = wire
        self._since_ns = wire.now_ns
        self._now_then_ns = base_ns
        self._ppm = 0
        self.usual_ppm = ppm
        """The rate of the clock without faults."""
        self._wall_minus_now_ns = WALL_EPOCH_NS + wire.now_ns + wall_offset_ns - base_ns  # Excludes global jumps.
        self.set_rate(ppm)

    @property
    def ppm(self) -> int:
        return self._ppm

    @property
    def wall_error_ns(self) -> int:
        """The amount by which the wall clock is ahead of a correct one."""
        return self.wall() - (WALL_EPOCH_NS + self._wire.now_ns + self._wire.leapt_ns)

    def now(self) -> Instant:
        passed = self._wire.now_ns - self._since_ns
        return Instant(self._now_then_ns + passed + passed * self._ppm // PPM)

    def wall(self) -> WallTime:
        return WallTime(self.now() + self._wall_minus_now_ns + self._wire.leapt_ns)

    def cpu_seconds(self) -> float:
        """Returns 0, since computation takes no simulated time."""
        return 0.0

    def set_rate(self, ppm: int) -> None:
        """Changes the rate from now on. `now` doesn't jump."""
        require(abs(ppm) <= DRIFT_PPM_MAX, f"a clock that drifts by {ppm} ppm is outside of what the product promises")
        self._now_then_ns = self.now()
        self._since_ns = self._wire.now_ns
        self._ppm = ppm

    def jump_wall(self, by_ns: int) -> None:
        """Moves the wall clock by `by_ns`. `now` is unaffected."""
        self._wall_minus_now_ns += by_ns
