"""Limits how long handlers block the event loop, and shares that time fairly between accounts.

Heartbeats and leases run in the same loop. One slow handler delays them, and so do a thousand fast ones that are ready
together. In one turn of the loop, trio runs every ready task once and then polls for new events. Once handlers have run
for `TURN_SECONDS` in a turn, no further handler starts. The rest wait in per-account queues, which are served
round-robin, one piece of work each. So an account with many requests mostly waits for its own. Expensive requests are
also rate limited (`cpu_debts.py`).

A piece of work is a control-plane handler, one request at the AWS API, or a batch at the native API. While nothing is
queued, scheduling costs two clock readings for each socket read.

trio doesn't signal the start of a turn. So the time budget is reset whenever the loop must have turned since the last
reset: when a driver (see below) is resumed, or when the first connection in the budget brings more work. The latter can
happen in the middle of a turn, which then lasts up to twice as long.

The scheduler has no task of its own, which would have to be started and supervised. While work is queued, one of the
waiting tasks is the driver. When the loop resumes the driver, it runs its own work and then that of other tasks until
the time is up. It then makes the next queued task the driver for the next turn. Work without a waiting task gets a task
only if it has to drive.
"""

from collections import OrderedDict
from collections.abc import Callable
from math import inf
from typing import Any, Final, cast

import outcome
import trio

from keycluster.node.kms.serving.api.cpu_debts import EXPENSIVE_SECONDS, CpuDebts

TURN_SECONDS: Final = 0.002
"""Handler time per event loop turn. This is a thirtieth of the heartbeat interval and thirty times the work of a
typical socket read, so most requests never wait."""
BRIEF_SECONDS: Final = 0.001
"""The time that `claim_idle_loop` grants."""
SHARED_SECONDS: Final = 1.0
"""Accounts count as competing for the event loop for this long after it has switched from one account's work to
another's. Expensive requests are charged only then."""

_Work = Callable[[], Any]
_Asker = trio.lowlevel.Task | trio.Nursery
"""The owner of a piece of work: the task that waits for it, or the nursery of its connection."""


class FairScheduler:
    """Schedules handlers on the event loop, round-robin between accounts. Both APIs share one instance.

    A piece of work is synchronous code: a control plane handler, a batch of native API requests, or one AWS API
    request.
    """

    def __init__(
        self,
        *,
        turn_seconds: float = TURN_SECONDS,
        now: Callable[[], float] = trio.current_time,
        cpu_time: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """`cpu_time` is `Clock.cpu_seconds`. Without it no request is charged."""
        self._cpu_time = cpu_time
        self._debts = CpuDebts()
        self._payer = ""  # The account whose work is running. Empty before a connection's first request is verified.
        self._cpu_began: float | None = None
        self._last_payer = ""
        self._shared_at = -inf
        self.is_batch = False
        """Set by running work that consists of many ordinary requests, so that it isn't charged as an expensive one."""
        self.free_seconds = 0.0
        """Set by running work whose ordinary cost exceeds that of other requests. Only the rest is charged."""
        self._turn_seconds = turn_seconds
        self._now = now
        # Time that work has run since the last reset. This can accumulate over several turns of the loop, and then work
        # waits for one turn unnecessarily.
        self._spent = 0.0
        self._began: trio.Nursery | None = None  # The first connection whose work is counted in `_spent`.
        self._is_driven = False
        self.may_claim = False
        """Cleared by running work that has several requests. Each inline primitive would end its batch, and the rest
        would return as new work and claim the loop again, so that none would use the threads."""
        self._lines: OrderedDict[str, OrderedDict[_Asker, _Work]] = OrderedDict()  # By account, in round-robin order.

    @property
    def waiting(self) -> int:
        return sum(map(len, self._lines.values()))

    async def run[T](self, account: str, work: Callable[[], T]) -> T:
        """Runs `work` and returns its result. Queues it if other work is waiting or this turn's time is used up.

        An account's quotas on connections and requests in flight bound its queue (`quota.py`). A cancelled task
        leaves the queue.
        """
        if account in self._debts and self.is_delayed(account):
            debt = self._debts[account]
            async with debt.queue:
                await trio.sleep(debt.delay(self._now()))
                return await self._run(account, work)
        return await self._run(account, work)

    async def _run[T](self, account: str, work: Callable[[], T]) -> T:
        if self._is_driven:
            found = await self._wait_in_line(account, work)
            if found is not None:
                return cast(T, found.unwrap())
        elif self._spent < self._turn_seconds:
            return self._timed(account, work)
        else:
            self._is_driven = True
            await trio.lowlevel.cancel_shielded_checkpoint()  # Others would wait for a cancelled driver forever.
        return self._drive_from(account, work)

    def is_delayed(self, account: str) -> bool:
        """Whether the account's work has to wait because of its expensive requests."""
        debt, now = self._debts.get(account), self._now()
        return debt is not None and (debt.delay(now) > 0 or debt.queue.locked())

    def claim_idle_loop(self) -> bool:
        """Whether the running work may block the loop for `BRIEF_SECONDS` more, which isn't charged.

        Only work that nothing waits behind may, and only once.
        """
        if not self.may_claim:
            return False
        self.may_claim = False
        self.free_seconds += BRIEF_SECONDS
        return True

    def bill(self, account: str) -> None:
        """Sets the account whose CPU debt grows if the work that is running now turns out to be expensive."""
        self._payer = account
        self._cpu_began = self._cpu_time() if account in self._debts else None

    def run_soon(self, account: str, work: Callable[[], None], nursery: trio.Nursery) -> None:
        """Like `run`, but doesn't wait. `work` must not raise. If it is delayed and no task is there to run the queue,
        one is started in `nursery`.

        Each nursery may have one piece of work at a time, and one per event loop turn. Call `withdraw` before the
        nursery closes.
        """
        if account in self._debts and self.is_delayed(account):
            nursery.start_soon(self.run, account, work)
            return
        if self._is_driven:
            self._lines.setdefault(account, OrderedDict())[nursery] = work
            return
        if self._began is nursery:
            self._spent = 0.0
        elif self._began is None:
            self._began = nursery
        if self._spent < self._turn_seconds:
            self._timed(account, work)
        else:
            self._is_driven = True
            nursery.start_soon(self._drive_in_task, account, work)

    def withdraw(self, account: str, asker: _Asker) -> None:
        """Removes the queued work of a task or connection, if there is any."""
        if self._began is asker:
            self._began = None
        line = self._lines.get(account)
        if line is not None and line.pop(asker, None) is not None and not line:
            del self._lines[account]

    async def _drive_in_task(self, account: str, work: _Work) -> None:
        """Runs `work` and then the queued work, in a new task. It never waits, so it runs even if the task was
        cancelled."""
        self._drive_from(account, work)

    def _drive_from[T](self, account: str, work: Callable[[], T]) -> T:
        self._spent, self._began = 0.0, None
        try:
            return self._timed(account, work)
        finally:
            self._drive()

    def _timed[T](self, account: str, work: Callable[[], T]) -> T:
        began = self._now()
        self._payer, self.is_batch, self.free_seconds = account, False, 0.0
        self.may_claim = not self._lines
        self._cpu_began = self._cpu_time() if account in self._debts else None
        try:
            return work()
        finally:
            ended = self._now()
            self._spent += ended - began
            if self._payer:
                if self._payer != self._last_payer:
                    self._shared_at = ended if self._last_payer else -inf
                    self._last_payer = self._payer
                if ended - began > EXPENSIVE_SECONDS + self.free_seconds and not self.is_batch:
                    self._charge(ended)

    def _charge(self, now: float) -> None:
        if now - self._shared_at > SHARED_SECONDS:
            self._debts.forget_paid(now)
        else:
            used = 0.0 if self._cpu_began is None else self._cpu_time() - self._cpu_began
            self._debts.charge(self._payer, used - self.free_seconds, now)

    def _drive(self) -> None:
        """Runs queued work until this turn's time is up, and passes each result or exception to its waiting task."""
        while self._lines and self._spent < self._turn_seconds:
            account, asker, work = self._next()
            if isinstance(asker, trio.Nursery):
                self._timed(account, work)
            else:
                trio.lowlevel.reschedule(asker, outcome.Value(outcome.capture(self._timed, account, work)))
        if not self._lines:
            self._is_driven = False
            return
        account, asker, work = self._next()  # The next driver, which starts with its own work.
        if isinstance(asker, trio.Nursery):
            asker.start_soon(self._drive_in_task, account, work)
        else:
            trio.lowlevel.reschedule(asker, outcome.Value(None))

    def _next(self) -> tuple[str, _Asker, _Work]:
        account, line = self._lines.popitem(last=False)
        asker, work = line.popitem(last=False)
        if line:
            self._lines[account] = line  # Move to the back of the round.
        return account, asker, work

    async def _wait_in_line(self, account: str, work: _Work) -> outcome.Outcome[Any] | None:
        """Queues the work and returns its outcome. Returns None if this task was chosen to run the queue, starting with
        its own work."""
        task = trio.lowlevel.current_task()
        self._lines.setdefault(account, OrderedDict())[task] = work

        def leave(_: object) -> trio.lowlevel.Abort:
            self.withdraw(account, task)
            return trio.lowlevel.Abort.SUCCEEDED

        return cast("outcome.Outcome[Any] | None", await trio.lowlevel.wait_task_rescheduled(leave))
