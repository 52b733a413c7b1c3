"""Load shedding: decides when to refuse an account's requests, because they keep arriving faster than they are served.

The signal is the time in the scheduler's queue, as in CoDel, because the length of a queue says little when requests
differ in cost. Each account has its own queue, so an account that overloads a node gets only its own requests refused.

Reading a request and refusing it isn't free, and takes capacity from the requests that are served. And a call that is
refused again and again would fail, although it could have waited. So some batches are spared. They wait instead, and
the limit on a connection's requests in flight slows its client down.

A batch's requests whose deadlines pass while they wait are refused in any case, because nobody awaits their results
(`MissedDeadlines`).

The AWS API sheds no load, because a refusal would cost about half as much as a result there. Its requests wait, one
for each of the account's connections.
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
MISS_WAITS: Final = 20
"""A request that has missed its deadline is remembered for this many times its wait."""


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


class MissedDeadlines:
    """Decides which of one connection's requests have waited for too long to be executed.

    A request also waits unseen in the socket, for up to as long as the previous batch took. So after one has missed its
    deadline, others may wait for only half of theirs. Otherwise each result could reach its client too late. A miss
    says nothing about deadlines that are more than twice as long.
    """

    def __init__(self) -> None:
        self._missed_ms = 0  # The longest deadline that was missed recently.
        self._remembered_until = 0.0

    def deadline_ms_needed(self, *, came: float, now: float) -> int:
        """Returns the shortest deadline with which a request that arrived at `came` is still executed."""
        waited_ms = int((now - came) * 1_000)
        return max(waited_ms, 2 * min(waited_ms, self._missed_ms)) if now < self._remembered_until else waited_ms

    def note_refusal(self, deadline_ms: int, *, came: float, now: float) -> None:
        waited = now - came
        if waited > LATE_SECONDS and deadline_ms < waited * 1_000:
            if now >= self._remembered_until:
                self._missed_ms, self._remembered_until = 0, now + MISS_WAITS * waited
            self._missed_ms = max(self._missed_ms, deadline_ms)
