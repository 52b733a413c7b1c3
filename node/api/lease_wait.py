"""Lets requests at the AWS API wait for a lease that has just ended, as it may during a change of leader.

AWS's SDKs know one address and retry briefly: botocore makes three attempts, with at most 0.15 s of pauses. An election
takes longer. `KeyClient` retries at every node until its deadline, so the native API refuses at once.
"""

from collections.abc import Callable
from typing import Final

import trio

LEASE_WAIT_SECONDS: Final = 2.0
"""Requests wait until this long after the first one found no lease. That covers three rounds of an election. A node
that still has none may be partitioned, so it refuses at once, and the SDK's retry can reach another node."""
POLL_SECONDS: Final = 0.01
"""A request server in a separate process reads the lease from shared memory, and isn't notified of a new one."""


class NoLeaseYet(Exception):
    """The request can't be served now. Run its handler again after `LeaseWait.wait`."""


class LeaseWait:
    """The wait for a lease, which the requests of one process share."""

    def __init__(self, may_serve: Callable[[], bool]) -> None:
        self._may_serve = may_serve
        self._ends: float | None = None
        self._polling = trio.Lock()  # Only one request polls, so that thousands don't slow the election down.

    def reset(self) -> None:
        """Call it when the node has a lease, so that requests wait again when that ends."""
        self._ends = None

    def has_time_left(self) -> bool:
        """Whether a request that finds no lease should wait. The first one starts the time."""
        now = trio.current_time()
        if self._ends is None:
            self._ends = now + LEASE_WAIT_SECONDS
        return now < self._ends

    async def wait(self) -> None:
        """Returns once the node has a lease, or the time is up."""
        async with self._polling:
            while not self._may_serve():
                if not self.has_time_left():
                    return
                await trio.sleep(POLL_SECONDS)
            self.reset()
