"""Rate limit on the CPU time that an account's expensive requests take from the event loop.

Round-robin scheduling isn't enough: other accounts would wait for an expensive request each time its account is served.
So each expensive request adds to the account's debt, and once the debt exceeds a burst allowance its work is delayed.
Ordinary requests are free, and so are all requests while no other account uses the process.

The charge is CPU time, so that an account doesn't pay for a busy machine. Reading that clock is a system call, so it is
read only for accounts that recently had a slow request.
"""

from dataclasses import dataclass, field
from typing import Final

import trio

EXPENSIVE_SECONDS: Final = 0.001
"""A request that runs for longer than this adds to its account's CPU debt. An ordinary request takes a tenth of this or
less."""
SHARE: Final = 0.1
"""The fraction of the event loop's time that one account's expensive requests get while other accounts need it."""
BURST_SECONDS: Final = 0.2
"""The CPU time that an account may owe without being delayed."""
FORGET_SECONDS: Final = 10.0


@dataclass(slots=True)
class Debt:
    paid_at: float
    """Time at which the account's debt is paid off, if it sends no more expensive requests."""
    queue: trio.Lock = field(default_factory=trio.Lock)
    """Delayed work waits here, in order."""

    def delay(self, now: float) -> float:
        """Returns the seconds until the account's next piece of work may run."""
        return max(0.0, self.paid_at - now - BURST_SECONDS / SHARE)


class CpuDebts(dict[str, Debt]):
    """The CPU time debts of accounts that recently had a slow request."""

    def charge(self, account: str, cpu_seconds: float, now: float) -> None:
        debt = self.get(account)
        if debt is None:
            self.forget_paid(now)
            debt = self[account] = Debt(now)
        debt.paid_at = max(debt.paid_at, now) + (cpu_seconds / SHARE if cpu_seconds > EXPENSIVE_SECONDS else 0.0)

    def forget_paid(self, now: float) -> None:
        for account in [account for account, debt in self.items() if debt.paid_at + FORGET_SECONDS < now]:
            del self[account]
