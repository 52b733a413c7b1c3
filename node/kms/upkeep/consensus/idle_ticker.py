"""Reduces the tick rate of an idle node.

For an idle process, waking up costs more than the work that it then does, because the CPU caches are cold. A late tick
affects latency but never safety, so an idle node ticks late:

- A leader sends a heartbeat every 0.48 times the shortest election timeout. If one is lost, the next is still in time.
- A follower renews its lease together with its response to the next heartbeat. Its election timeout stays exact.

A node is idle if it has had no client request for a while, it may serve, and its whole log is settled.
"""

from collections.abc import Callable
from typing import Final

from keycluster.cluster.consensus.replica import Replica
from keycluster.cluster.types import SECOND, Instant

RESTS_AFTER_NS: Final = 2 * SECOND
BEAT_OF_ELECTION: Final = 0.48


class IdleTicker:
    """Schedules the replica's ticks, less often while the node is idle."""

    def __init__(self, replica: Replica, asked_at: Callable[[], Instant]) -> None:
        """`asked_at` returns the time of the node's last client request."""
        self._replica = replica
        self._asked_at = asked_at
        self._beat_ns = round(BEAT_OF_ELECTION * replica.core.config.election_ns)

    def next_tick(self, now: Instant, ticked_at: Instant) -> Instant:
        """Returns the time of the replica's next tick."""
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
