"""Keeps one account's commands from standing before everybody else's.

The log is one line for all: whoever comes next waits for what is in it. So an account has only so much in it at once,
and the rest of its commands waits in a line of its own, in order.

Each node also has work with every command: it stores, applies and records it. Large ones could take all processors, one
after the other. So an account's large commands go at a steady pace, however fast the machines are.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf
from typing import Final, Generic, TypeVar

import trio

from keycluster.cluster.schema.commands import Caller, caller_of

Item = TypeVar("Item")

UNITS_IN_LOG: Final = 32
"""Of one account (`command_cost.py`). So others wait for one of its large commands at a time. Its small ones still
share appends and syncs."""
UNITS_A_SECOND: Final = 256
"""Of one account, beyond the first of each command. So this is for large ones alone: a second has room for nine keys
with as many tags and as long a description as they can have, and for 64 with a policy of 4 kB. AWS makes five a second.
"""
BURST_S: Final = 4.0
"""An account that has written little may be ahead of its pace by so much."""
WAIT_S_MAX: Final = 4.0
"""Whoever would wait longer is refused. That is less than callers wait, and than nodes that forward commands do."""
IDLE_LINES_MAX: Final = 1_000
TOKENS: Final = "identity tokens"


def share_of(caller: Caller) -> str:
    """The holder of the quota that a caller's commands use (`node/quota.py`).

    A caller with an identity token belongs to no account: `Caller.account` is only the one that it asks for a role. All
    such callers have one share together, as they have at the AWS API (`node/api/unsigned.py`).
    """
    return TOKENS if caller.is_web_identity else caller.account


def line_of(holder: str, command: bytes, *, operators: bool) -> str:
    """The queue in which a command waits. Operators' commands, and requests for an account's roles by identity tokens,
    don't queue with the account's other commands."""
    if holder == TOKENS and (caller := caller_of(command)) is not None:
        return f"{caller.account}, {TOKENS}"
    return f"{holder}, operators" if operators else holder


@dataclass(slots=True, eq=False)
class _AccountQueue(Generic[Item]):
    units: int = 0
    """Of those that have been let go."""
    waiting: deque[tuple[int, Item]] = field(default_factory=deque)
    units_waiting: int = 0
    """Beyond the first of each."""
    on_pace_at: float = 0.0
    """When the account will have been as slow as its pace, if it sends nothing more."""


class AccountWriteQueues(Generic[Item]):
    """Lets items go, each by a call of `go`. The caller bounds how many wait, and has `run` run."""

    def __init__(
        self,
        go: Callable[[Item], None],
        *,
        keeps_pace: Callable[[], bool] = lambda: True,
        units_max: int = UNITS_IN_LOG,
    ) -> None:
        """While `keeps_pace` says no, nothing waits for its pace: a node that doesn't lead has to say so at once."""
        self._go = go
        self._keeps_pace = keeps_pace
        self._units_max = units_max
        self._lines: dict[str, _AccountQueue[Item]] = {}
        self._too_early: dict[_AccountQueue[Item], None] = {}
        """Lines that wait for nothing but their pace."""
        self._news = trio.Event()
        """Set when one is added."""

    def wait_of(self, account: str) -> float:
        """How long the account's next command would wait for its pace, in seconds."""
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
        """To be called for each item that was let go, once it is done with."""
        line = self._lines[account]
        line.units -= units
        self._advance(line)

    def hurry(self) -> None:
        """To be called when `keeps_pace` begins to say no."""
        for line in tuple(self._too_early):
            self._advance(line)

    async def run(self) -> None:
        """Lets those go that had to wait for their pace."""
        while True:
            self._news = trio.Event()
            with trio.move_on_at(min((line.on_pace_at for line in self._too_early), default=inf) - BURST_S):
                await self._news.wait()
            self.hurry()

    def _advance(self, line: _AccountQueue[Item]) -> None:
        """An item larger than `units_max` goes alone."""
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
