"""Load shedding: decides when to refuse an account's requests, because they keep arriving faster than they are served.

The signal is the time in the scheduler's queue, as in CoDel, because the length of a queue says little when requests
differ in cost. Each account has its own queue, so an account that overloads a node gets only its own requests refused.

Reading a request and refusing it isn't free, and takes capacity from the requests that are served. And a call that is
refused again and again would fail, although it could have waited. So some batches are spared. They wait instead, and
the limit on a connection's requests in flight slows its client down.

A request that is unlikely to get its result in time is always refused. Otherwise a node in a lasting overload would
spend all its capacity on calls that their clients have given up.
"""

from dataclasses import dataclass
from typing import Final

from msgspec import Raw

from keycluster.cluster.wire.frames import Request

LATE_SECONDS: Final = 0.1
"""A batch of requests that has waited for longer than this in the scheduler's queue is late."""
BURST_SECONDS: Final = 1.0
"""Late batches are still executed for this long, so that neither a burst nor a pause of the machine refuses any."""
GAP_SECONDS: Final = 0.5
"""A burst is over once no batch has been late for this long."""
WAIT_IN_OVERLOAD_SECONDS: Final = 0.025
"""In an overload, a batch is refused after this wait already. Most of a backlog waits unseen in the sockets, and drains
only if each connection's turn comes much sooner."""
RECOVERY_SECONDS: Final = 2.0
"""An overload is over once no batch has been late for this long."""
BATCH_REQUESTS_MIN: Final = 8
"""A smaller batch is never refused: its socket's read and write, which a refusal needs too, are much of its cost."""
REFUSALS_IN_A_ROW: Final = 3
"""After this many refused batches, a connection's next one is executed."""
RETRY_SECONDS: Final = 3.0
"""A batch is executed if one of its calls has less time left. That covers a client's pause, and the next attempt's wait
in an overload."""


@dataclass(slots=True)
class _LateBatches:
    first: float
    last: float

    @property
    def is_overload(self) -> bool:
        return self.last - self.first >= BURST_SECONDS


class Overloads:
    """The accounts whose requests are late in one process."""

    def __init__(self) -> None:
        self._accounts: dict[str, _LateBatches] = {}  # In order of `last`.

    def refuses(self, account: str, *, came: float, now: float) -> bool:
        """Whether to refuse a batch that arrived at `came`, unless it is spared."""
        if now - came <= WAIT_IN_OVERLOAD_SECONDS:
            return False
        accounts = self._accounts
        while accounts and now - accounts[oldest := next(iter(accounts))].last > RECOVERY_SECONDS:
            del accounts[oldest]
        if now - came > LATE_SECONDS:
            late = accounts.pop(account, None)
            goes_on = late is not None and (late.is_overload or now - late.last <= GAP_SECONDS)
            accounts[account] = _LateBatches(late.first if late and goes_on else now, now)
        return account in accounts and accounts[account].is_overload


def can_retry(requests: list[Request[Raw]], *, waited: float) -> bool:
    """Whether all calls of a batch, which has waited for `waited` seconds, have time for another attempt."""
    return min(request.deadline_ms for request in requests) / 1000 - waited >= RETRY_SECONDS


def deadline_ms_needed(waited: float) -> float:
    """Returns the shortest deadline with which a request is still executed after it has waited for `waited` seconds.

    Before it was read, it may have waited as long in the socket, behind the connection's previous batch.
    """
    return 2 * 1000 * waited if waited > LATE_SECONDS else 0.0
