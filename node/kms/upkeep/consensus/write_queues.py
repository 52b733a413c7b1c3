"""Per-account queues and rate limits in front of the Raft log.

The log is a single queue for all accounts: each new command waits for everything already in it. So each account may
have only a limited cost in the log at a time, and its other commands wait in a FIFO queue of its own.

Every node also stores, applies and audits every command, and a stream of large commands could use all CPUs. So an
account's large commands are rate-limited, however fast the machines are.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf
from typing import Final

import trio

from keycluster.cluster.schema.commands import Caller, caller_of

UNITS_IN_LOG: Final = 32
"""Cost units (`command_cost.py`) that one account may have in the log. Other accounts thus wait for at most one of its
large commands at a time, while its small ones still share appends and syncs."""
UNITS_A_SECOND: Final = 256
"""Rate limit for one account, in cost units. The first unit of each command is free, so only large commands are
limited.

Each second this allows writing nine keys with the maximum tags and description, or 64 with a 4 kB policy. AWS allows
five.
"""
BURST_S: Final = 4.0
"""Burst allowance: an account that has written little may get this far ahead of its rate limit."""
WAIT_S_MAX: Final = 4.0
"""A command that would wait longer is throttled. This is shorter than the timeouts of clients and forwarding nodes."""
IDLE_LINES_MAX: Final = 1_000
TOKENS: Final = "identity tokens"


def share_of(caller: Caller) -> str:
    """Returns the holder of the quota that a caller's commands count against (`node/common/concurrency/quota.py`).

    A caller with an identity token belongs to no account: `Caller.account` is only the account whose role it wants to
    assume. All such callers share one quota, as they do in the AWS API (`node/kms/serving/api/unsigned.py`).
    """
    return TOKENS if caller.is_web_identity else caller.account


def line_of(holder: str, command: bytes, *, operators: bool) -> str:
    """Returns the name of the queue in which a command waits.

    Operators' commands, and requests to assume an account's roles with identity tokens, are queued separately from the
    account's other commands.
    """
    if holder == TOKENS and (caller := caller_of(command)) is not None:
        return f"{caller.account}, {TOKENS}"
    return f"{holder}, operators" if operators else holder


@dataclass(slots=True, eq=False)
class _AccountQueue[Item]:
    units: int = 0
    """Cost of this account's commands in flight."""
    waiting: deque[tuple[int, Item]] = field(default_factory=deque)
    units_waiting: int = 0
    """Rate-limited cost of the waiting commands, which excludes the first unit of each."""
    on_pace_at: float = 0.0
    """Time at which the account's full burst allowance is restored, if it sends nothing more."""


class AccountWriteQueues[Item]:
    """Queues items by account and releases each by calling `go`. The caller must bound the queues and start `run`."""

    def __init__(
        self,
        go: Callable[[Item], None],
        *,
        keeps_pace: Callable[[], bool] = lambda: True,
        units_max: int = UNITS_IN_LOG,
    ) -> None:
        """The rate limit is off while `keeps_pace` returns False, so that a non-leader fails commands immediately."""
        self._go = go
        self._keeps_pace = keeps_pace
        self._units_max = units_max
        self._lines: dict[str, _AccountQueue[Item]] = {}
        self._too_early: dict[_AccountQueue[Item], None] = {}
        """Queues that are blocked only by the rate limit."""
        self._news = trio.Event()
        """Set when a queue is added to `_too_early`."""

    def wait_of(self, account: str) -> float:
        """Returns the seconds for which the rate limit would delay the account's next command."""
        line = self._lines.get(account)
        if line is None:
            return 0.0
        ahead = line.on_pace_at - trio.current_time() - BURST_S
        return max(0.0, ahead + line.units_waiting / UNITS_A_SECOND)

    def enter(self, account: str, units: int, item: Item) -> None:
        line = self._lines.get(account)
        if line is None:
            if len(self._lines) >= IDLE_LINES_MAX:
                self._forget_idle()
            line = self._lines[account] = _AccountQueue()
        line.waiting.append((units, item))
        line.units_waiting += units - 1
        self._advance(line)

    def leave(self, account: str, units: int) -> None:
        """Frees a released item's units. Call it once for each item, when the item has completed."""
        line = self._lines[account]
        line.units -= units
        self._advance(line)

    def hurry(self) -> None:
        """Releases the items that only the rate limit was delaying. Call it when `keeps_pace` becomes False, which
        turns the limit off."""
        for line in tuple(self._too_early):
            self._advance(line)

    async def run(self) -> None:
        """Releases rate-limited items when they are due. Runs until cancelled."""
        while True:
            self._news = trio.Event()
            with trio.move_on_at(min((line.on_pace_at for line in self._too_early), default=inf) - BURST_S):
                await self._news.wait()
            self.hurry()

    def _advance(self, line: _AccountQueue[Item]) -> None:
        """Releases as many of a queue's items as the limits allow.

        An item larger than `units_max` is released alone.
        """
        self._too_early.pop(line, None)
        while line.waiting and (not line.units or line.units + line.waiting[0][0] <= self._units_max):
            now = trio.current_time()
            if line.waiting[0][0] > 1 and line.on_pace_at - BURST_S > now and self._keeps_pace():
                self._too_early[line] = None
                self._news.set()
                return
            units, item = line.waiting.popleft()
            line.units += units
            line.units_waiting -= units - 1
            line.on_pace_at = max(line.on_pace_at, now) + (units - 1) / UNITS_A_SECOND
            self._go(item)

    def _forget_idle(self) -> None:
        now = trio.current_time()
        idle = [name for name, line in self._lines.items() if not (line.units or line.waiting or line.on_pace_at > now)]
        for name in idle:
            del self._lines[name]
