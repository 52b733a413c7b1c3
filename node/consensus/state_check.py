"""Verifies the state after a request has met a bug, because a lost row looks like one.

Stopping at once would let one request stop every node that its client fails over to.
"""

from collections.abc import Callable
from typing import Final

import trio

from keycluster.cluster.environment import Disk
from keycluster.cluster.store.state import StateStore

POLL_S: Final = 5.0
PAUSE_S: Final = 60.0
PAUSE_FACTOR: Final = 20
"""Any caller may be able to trigger a bug, so a pause lasts at least this many times as long as the verification."""


async def verify_after_bugs(
    state: StateStore,
    disk: Disk,
    bugs: Callable[[], int],
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Verifies all rows whenever the number of `bugs` has changed. Runs until cancelled, or raises `StoreDamaged`."""
    task_status.started()
    verified_for = 0
    while True:
        await trio.sleep(POLL_S)
        if bugs() != verified_for:
            verified_for, began = bugs(), trio.current_time()
            await disk.run(state.verify)
            await trio.sleep(max(PAUSE_S, PAUSE_FACTOR * (trio.current_time() - began)))
