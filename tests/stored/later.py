"""`keycluster` on a machine whose clock is ahead or behind: `python later.py DAYS node --config …`.

TLS reads the machine's clock by itself, so certificates don't age with it.
"""

import sys

from keycluster.cli.main import main
from keycluster.cluster.types import SECOND, WallTime
from keycluster.node.system import environment

AHEAD_NS = int(float(sys.argv[1]) * 24 * 3600 * SECOND)


class LaterClock(environment.RealClock):
    """Offsets only the wall clock. The monotonic clock just measures durations."""

    def wall(self) -> WallTime:
        return WallTime(super().wall() + AHEAD_NS)


if __name__ == "__main__":
    environment.RealClock = LaterClock
    sys.exit(main(sys.argv[2:]))
