"""Lets a node that has nothing to do wake up less often.

To wake up costs an idle process more than what it then does, because the processor's caches are cold. A late tick
delays things but never makes them unsafe, so a node at rest ticks late:

- A leader sends a heartbeat each 0.48 of the shortest election time-out. The next but one still comes in time.
- A follower renews its lease together with its answer to the next heartbeat. Its election time-out stays exact.

A node rests while no caller has asked it anything for a while, it may serve, and its whole log is settled.
"""

from collections.abc import Callable
from typing import Final

from keycluster.cluster.replica import Replica
from keycluster.cluster.types import SECOND, Instant

RESTS_AFTER_NS: Final = 2 * SECOND
BEAT_OF_ELECTION: Final = 0.48


class IdleTicker:
    """One member's."""

    def __init__(self, replica: Replica, asked_at: Callable[[], Instant]) -> None:
        """`asked_at`: when a caller last wanted something of this node."""
        self._replica = replica
        self._asked_at = asked_at
        self._beat_ns = round(BEAT_OF_ELECTION * replica.core.config.election_ns)

    def next_tick(self, now: Instant, ticked_at: Instant) -> Instant:
        """When the replica is to get its next tick."""
        replica, core = self._replica, self._replica.core
        due = replica.next_wakeup(now)
        if (
            now - self._asked_at() < RESTS_AFTER_NS
            or replica.settled_index < core.last_index
            or not replica.may_serve(now)
        ):
            return due
        if core.is_leader:
            return max(due, Instant(ticked_at + self._beat_ns))
        late, election = Instant(due + self._beat_ns), core.deadline
        return late if election is None else min(late, election)
