"""Delays a batch of commands briefly under concurrent load, so that more commands share its group commit.

A batch costs more CPU time than a command: two transactions, two thread hand-offs, and a round trip to every other
process and node. Without a delay, the first command to arrive starts a batch of its own, and concurrent callers stay
split over many small batches. This is like PostgreSQL's `commit_delay`, but the wait ends as soon as the batch is full.
"""

from collections.abc import Callable
from typing import Final

import trio

from keycluster.node.common.concurrency.actors import Mailbox

CONCURRENT_MIN: Final = 5
"""With fewer concurrent commands there is little to share, and none is delayed."""
DELAY_S_PER_COMMAND: Final = 0.001
DELAY_S_MAX: Final = 0.020


class CommitDelay[Item]:
    """Takes batches from a queue. Each waits for as many commands as were in flight when the previous one began."""

    def __init__(self, queue: Mailbox[Item], *, in_flight: Callable[[], int]) -> None:
        """`in_flight` returns the number of commands from earlier batches that haven't completed."""
        self._queue = queue
        self._in_flight = in_flight
        self._concurrent = 0

    async def next_batch(self) -> list[Item]:
        """Waits for at least one command, and then for at most `DELAY_S_MAX`."""
        batch = await self._queue.take_all()
        if self._concurrent >= CONCURRENT_MIN:
            with trio.move_on_after(min(self._concurrent * DELAY_S_PER_COMMAND, DELAY_S_MAX)):
                while len(batch) < self._concurrent:
                    batch += await self._queue.take_all()
        self._concurrent = len(batch) + self._in_flight()
        return batch
