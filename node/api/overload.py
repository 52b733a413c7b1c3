"""Load shedding: decides when to refuse an account's requests, because they keep arriving faster than they are served.

The signal is the time in the scheduler's queue, as in CoDel, because the length of a queue says little when requests
differ in cost. Each account has its own queue, so an account that overloads a node gets only its own requests refused.

Reading a request and refusing it isn't free, and takes capacity from the requests that are served. Two rules bound
that. What they spare waits instead, so the limit on a connection's requests in flight slows its client down.
"""

from dataclasses import dataclass
from typing import Final

LATE_SECONDS: Final = 0.1
"""A batch of requests that has waited for longer than this in the scheduler's queue is late."""
LATE_IN_OVERLOAD_SECONDS: Final = 0.025
"""The same once refusals have begun. Most of a backlog waits unseen in the sockets, and drains only if each
connection's turn comes much sooner."""
BURST_SECONDS: Final = 1.0
"""Late batches are still executed for this long, so that neither a burst nor a pause of the machine refuses any."""
RECOVERY_SECONDS: Final = 0.5
"""An overload is over once no batch has been late for this long."""
BATCH_REQUESTS_MIN: Final = 8
"""A smaller batch is never refused: its socket's read and write, which a refusal needs too, are much of its cost."""
REFUSALS_IN_A_ROW: Final = 3
"""After this many refused batches, the account's next late one is executed."""


@dataclass(slots=True)
class _Overload:
    began: float
    last_late: float
    refusals: int = 0


class Overloads:
    """The accounts whose requests are late in one process."""

    def __init__(self) -> None:
        self._accounts: dict[str, _Overload] = {}  # In order of `last_late`.

    def refuses(self, account: str, *, came: float, now: float) -> bool:
        """Whether to refuse a batch of at least `BATCH_REQUESTS_MIN` requests that arrived at `came`."""
        if now - came <= LATE_IN_OVERLOAD_SECONDS:
            return False
        accounts = self._accounts
        while accounts and now - accounts[oldest := next(iter(accounts))].last_late > RECOVERY_SECONDS:
            del accounts[oldest]
        overload = accounts.get(account) or _Overload(now, now)
        if now - came <= LATE_SECONDS and overload.last_late - overload.began < BURST_SECONDS:
            return False
        accounts[account] = accounts.pop(account, overload)
        overload.last_late = now
        is_refused = now - overload.began >= BURST_SECONDS and overload.refusals < REFUSALS_IN_A_ROW
        overload.refusals = overload.refusals + 1 if is_refused else 0
        return is_refused
