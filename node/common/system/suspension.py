"""Detects that the process was suspended: by SIGSTOP, by a debugger, or because the machine slept.

A request that lies unread in a connection's buffer may be as old as the suspension. Meanwhile its sender may have
retried the same write through another node, and then undone it. This node would date the request by the time that it
has learnt since it resumed. So it would mistake the request for a new one, and could perform the write a second time.

A suspension therefore ends every client session: the server closes the connection without acting on its buffered
requests. The client reconnects, and retries under the same request id if it still wants the write.

`WatchedClock` detects a suspension when it is read. The event loop reads it many times a second, for Raft's ticks, and
in `may_serve` before a server reads the state. After that call a server only has to compare `suspensions`.

A suspension isn't detected if the clock doesn't count it. CLOCK_BOOTTIME keeps running through SIGSTOP and suspend to
RAM or disk, but a hypervisor may stop a paused guest's clocks (docs/reference/security.md, 6).
"""

from typing import Final

from keycluster.cluster.cluster_time import AHEAD_NS_MAX
from keycluster.cluster.environment import Clock
from keycluster.cluster.invariant import require
from keycluster.cluster.state_machine.requests import AGE_NS_MAX, REMEMBERED_LEAST_NS
from keycluster.cluster.types import SECOND, Instant, WallTime

SUSPENDED_NS_MAX: Final = 10 * SECOND
"""A longer gap between two readings of the clock counts as a suspension. In a busy event loop gaps are milliseconds,
and leases and elections tolerate about a second. After a shorter gap, requests' timestamps may be too late by up to
that gap."""

BACKLOG_NS_MAX: Final = 1 * SECOND
"""The time after a suspension in which a newly accepted connection may have been waiting since before it."""

VOID: Final = -1
"""A suspension count that never equals `WatchedClock.suspensions`. It marks a client session as invalid from the start.
"""

require(AHEAD_NS_MAX < AGE_NS_MAX, "a command that was just taken is not too old")
require(
    AGE_NS_MAX + SUSPENDED_NS_MAX + BACKLOG_NS_MAX < REMEMBERED_LEAST_NS,
    "what was forgotten is too old, however late it was read",
)


class WatchedClock:
    """The node's clock, which counts the suspensions that it detects when read. Only the event loop may use it."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._read_at = clock.now()
        self._woke_at: Instant | None = None
        self.suspensions = 0
        """The number of suspensions detected so far. A session is valid only while this number is unchanged."""

    @property
    def read_at(self) -> Instant:
        """The clock's value at its last reading."""
        return self._read_at

    def now(self) -> Instant:
        now = self._clock.now()
        if now - self._read_at > SUSPENDED_NS_MAX:
            self.suspensions += 1
            self._woke_at = now
        self._read_at = now
        return now

    def wall(self) -> WallTime:
        return self._clock.wall()

    def cpu_seconds(self) -> float:
        return self._clock.cpu_seconds()

    def session_without_handshake(self) -> int:
        """Returns the value of `suspensions` to record for a session that begins without a handshake.

        A handshake would prove that the client is present now. Without one, the connection may have waited in the
        accept backlog throughout a suspension. The result is `VOID` if that is possible.
        """
        now = self.now()
        if self._woke_at is not None and now - self._woke_at <= BACKLOG_NS_MAX:
            return VOID
        return self.suspensions
