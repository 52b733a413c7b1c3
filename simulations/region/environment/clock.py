"""A machine's clocks as one node reads them: they have a rate of their own, and the wall clock may be wrong.

Only these readings drift. Tasks wait (`trio.sleep`, deadlines) by the run's one virtual time: within the bound on drift
(0.1 %) a timer that is slightly late or early shows nothing that its own jitter doesn't.
"""

from keycluster.cluster.invariant import require
from keycluster.cluster.raft.config import RaftConfig
from keycluster.cluster.types import SECOND, Instant, WallTime
from keycluster.simulations.region.environment.wire import Wire

PPM = 1_000_000

DRIFT_PPM_MAX = RaftConfig().drift_ppm
"""The product's bound for each clock's rate error, against true time."""

WALL_EPOCH_NS = 1_800_000_000 * SECOND
"""What a correct wall clock shows when the run begins: a day in January 2027."""


class SimClock:
    """The `Clock` interface. Belongs to a machine, so it goes on when the process on it ends.

    `ppm`: how much faster than true time it runs, within the product's bound either way. `base_ns`: what `now` shows at
    the beginning, since machines have been up for different times.
    """

    def __init__(self, wire: Wire, *, base_ns: int, ppm: int = 0, wall_offset_ns: int = 0) -> None:
        self._wire = wire
        self._since_ns = wire.now_ns
        self._now_then_ns = base_ns
        self._ppm = 0
        self.usual_ppm = ppm
        """The rate of the clock without faults."""
        self._wall_minus_now_ns = WALL_EPOCH_NS + wire.now_ns + wall_offset_ns - base_ns  # Without leaps.
        self.set_rate(ppm)

    @property
    def ppm(self) -> int:
        return self._ppm

    @property
    def wall_error_ns(self) -> int:
        """How far the wall clock is ahead of correct ones."""
        return self.wall() - (WALL_EPOCH_NS + self._wire.now_ns + self._wire.leapt_ns)

    def now(self) -> Instant:
        passed = self._wire.now_ns - self._since_ns
        return Instant(self._now_then_ns + passed + passed * self._ppm // PPM)

    def wall(self) -> WallTime:
        return WallTime(self.now() + self._wall_minus_now_ns + self._wire.leapt_ns)

    def cpu_seconds(self) -> float:
        """Work takes no simulated time."""
        return 0.0

    def set_rate(self, ppm: int) -> None:
        """Changes the rate from now on. `now` doesn't jump."""
        require(abs(ppm) <= DRIFT_PPM_MAX, f"a clock that drifts by {ppm} ppm is outside of what the product promises")
        self._now_then_ns = self.now()
        self._since_ns = self._wire.now_ns
        self._ppm = ppm

    def jump_wall(self, by_ns: int) -> None:
        """Sets the wall clock to another time. `now` isn't changed."""
        self._wall_minus_now_ns += by_ns
