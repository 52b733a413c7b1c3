"""Virtual time for simulated hardware: callbacks at chosen times, in nanoseconds from the start of the run.

Callbacks run one at a time between tasks, ordered by time and then by the order of the calls to `at`. They may wake
tasks and set events, but must not block. An exception in a callback ends the run.
"""

from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count

import trio

from keycluster.simulations.region.environment.deterministic import current_loop


class Wire:
    """The queue of timed callbacks. Create it inside `run_deterministically`. Callbacks fire only while `run` is
    running."""

    def __init__(self) -> None:
        self._loop = current_loop()
        self._clock = self._loop.clock
        self._heap: list[tuple[int, int, Callable[..., object], tuple[object, ...]]] = []
        self._numbers = count().__next__
        self.leapt_ns = 0
        """The sum of the jumps that all machines' wall clocks made together (`SimClock`)."""
        self.fired = 0
        """The number of callbacks that have run."""

    @property
    def now_ns(self) -> int:
        return self._clock.now_ns

    def at[*Args](self, at_ns: int, callback: Callable[[*Args], object], *args: *Args) -> None:
        """Runs `callback(*args)` at `at_ns`. If that time has passed, it runs before any task runs again."""
        heappush(self._heap, (at_ns, self._numbers(), callback, args))

    def after[*Args](self, delay_ns: int, callback: Callable[[*Args], object], *args: *Args) -> None:
        """Runs `callback(*args)` after `delay_ns`."""
        heappush(self._heap, (self._clock.now_ns + delay_ns, self._numbers(), callback, args))

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Fires callbacks until cancelled."""
        self._loop.attach(self)
        try:
            task_status.started()
            await trio.sleep_forever()
        finally:
            self._loop.detach()

    def next_ns(self) -> int | None:
        """Returns the time of the next callback, if any (`EventSource`)."""
        return self._heap[0][0] if self._heap else None

    def run_due(self, now_ns: int) -> None:
        """Runs the callbacks that are due (`EventSource`)."""
        heap = self._heap
        while heap and heap[0][0] <= now_ns:
            _, _, callback, args = heappop(heap)
            self.fired += 1
            callback(*args)
