"""Lets requests at the AWS API wait for a lease that has just ended, as it may during a change of leader.

AWS's SDKs know one address and retry briefly: botocore makes three attempts, with at most 0.15 s of pauses. An election
takes longer. `KeyClient` retries at every node until its deadline, so the native API refuses at once. Pipelined
requests at the AWS API don't wait either.

A request waits before it is authenticated. Without a lease, the state may be stale and cluster time unknown (rule L3).
"""

from collections.abc import Callable
from math import inf
from typing import Final

import trio

from keycluster.cluster.types import Instant

LEASE_WAIT_SECONDS: Final = 2.0
"""Requests wait until this long after the first one found no lease. That covers three rounds of an election. A node
that still has none may be partitioned, so it refuses at once, and the SDK's retry can reach another node."""
POLL_SECONDS: Final = 0.01
"""A request server in a separate process reads the lease from shared memory, and isn't notified of a new one."""


class LeaseWait:
    """The wait for a lease, which the requests of one process share."""

    def __init__(self, is_over: Callable[[], bool]) -> None:
        """`is_over` returns whether the node has a lease, or has another reason to respond now."""
        self._is_over = is_over
        self._ends = -inf
        self._lease: Instant | None = None  # The expiry of the lease whose end started the time.
        self._is_polling = False  # Only one request polls, so that thousands don't slow the election down.
        self._others = trio.lowlevel.ParkingLot()

    def has_time_left(self, last_lease_expiry: Instant) -> bool:
        """Whether a request that finds no lease should wait. The first one after each lease starts the time."""
        now = trio.current_time()
        if last_lease_expiry != self._lease:
            self._lease, self._ends = last_lease_expiry, now + LEASE_WAIT_SECONDS
        return now < self._ends

    async def wait(self) -> None:
        """Returns once the wait is over, or the time is up."""
        while self._is_polling and not self._is_done():
            await self._others.park()
        self._is_polling = True
        try:
            while not self._is_done():  # noqa: ASYNC110  # See POLL_SECONDS.
                await trio.sleep(POLL_SECONDS)
        finally:  # If this request was cancelled, one other takes over.
            self._is_polling = False
            self._others.unpark(count=inf if self._is_done() else 1)

    def _is_done(self) -> bool:
        return self._is_over() or trio.current_time() >= self._ends
