"""Decides when a member verifies and rewrites its log and its state (`storage/store_upkeep.py`).

Besides daily, it verifies them when its digest is in dispute (`cluster/consensus/divergence.py`, D2), and after a
request has met a bug, because a lost row looks like one. Stopping at a bug would let one request stop every node that
its client fails over to.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from math import inf
from typing import Final

import trio

from keycluster.cluster.schema.region.rotation import load_rotation
from keycluster.cluster.store.database import Database
from keycluster.cluster.types import LogIndex
from keycluster.node.common.storage.store_upkeep import StoreUpkeep
from keycluster.node.kms.upkeep.consensus.raft_driver import RaftDriver
from keycluster.node.kms.upkeep.data_directory import Stores

POLL_S: Final = 5.0
PAUSE_S: Final = 60.0
PAUSE_FACTOR: Final = 5
"""Any caller may be able to trigger a bug, so a pause lasts at least this many times as long as the verification."""
PURGE_S_MAX: Final = 10.0
PURGE_POLL_S: Final = 0.1


class StoreChecks:
    """The actor that runs a member's `StoreUpkeep`."""

    def __init__(
        self,
        upkeep: StoreUpkeep,
        *,
        stores: Stores,
        driver: RaftDriver,
        bugs: Callable[[], int],
        hand_over: Callable[[], Awaitable[None]],
        on_rewritten: Callable[[LogIndex], None],
    ) -> None:
        """`bugs` returns the number of requests that have met a bug. `hand_over` gives up leadership, if possible.

        `on_rewritten` gets the index up to which deletions have left no trace in either database.
        """
        self._upkeep = upkeep
        self._stores = stores
        self._driver = driver
        self._bugs = bugs
        self._hand_over = hand_over
        self._on_rewritten = on_rewritten
        self._verified_bugs = 0
        self._ignore_bugs_until = -inf

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Runs until cancelled, or raises `StoreDamaged`. Start it before the driver."""
        await self._erase_deleted()  # A node that is never up in its slot would otherwise keep deleted keys.
        task_status.started()
        while True:
            await trio.sleep(POLL_S)
            await self._upkeep.restore_wals()
            has_new_bugs = self._bugs() != self._verified_bugs and trio.current_time() >= self._ignore_bugs_until
            if self._upkeep.begin_if_due(self._stores.state.view.membership.members):
                await self._verify()  # First, because a rewrite would discard the rows that damage has hidden.
                await self._purge_log()
                await self._erase_deleted()
            elif has_new_bugs or self._driver.replica.divergence.needs_verification:
                await self._verify()

    async def _verify(self) -> None:
        self._verified_bugs, began = self._bugs(), trio.current_time()
        index = self._stores.state.view.applied_index
        with self._stores.keyring.pinned():  # Without a domain key that is retired meanwhile, rows would look damaged.
            await self._upkeep.verify()
        self._driver.replica.divergence.verified(index)
        self._ignore_bugs_until = trio.current_time() + max(PAUSE_S, PAUSE_FACTOR * (trio.current_time() - began))

    async def _purge_log(self) -> None:
        """Compacts the log up to the last deletion. The hourly purge may not have reached that yet."""
        self._driver.purge(load_rotation(self._stores.state.view).erased_at)
        with trio.move_on_after(PURGE_S_MAX):
            while self._driver.unwanted():  # noqa: ASYNC110  # No event marks a compaction.
                await trio.sleep(PURGE_POLL_S)

    async def _erase_deleted(self) -> None:
        """Rewrites each store that has deleted a key since its last rewrite.

        A file's mark is the index up to which deletions have left no trace in it.
        """
        state, log = self._stores.state, self._stores.log
        erased_at = load_rotation(state.view).erased_at
        if not erased_at:
            return
        is_state_clean = await self._rewrite(state.database, state.rewrite, erased_at)
        compacted = LogIndex(min(erased_at, log.first_index - 1))
        if await self._rewrite(log.database, log.database.rewrite, compacted) and is_state_clean:
            self._on_rewritten(compacted)

    async def _rewrite(self, database: Database, rewrite: Callable[[int], None], mark: int) -> bool:
        """Returns whether the file now has the mark. It doesn't if the disk is too full."""
        if await self._upkeep.needs_rewrite(database, mark):
            await self._hand_over()  # A pausing follower delays the region's writes for one lease, a leader for longer.
            await self._upkeep.rewrite(database.path, partial(rewrite, mark))
            self._driver.scrub()
        return await self._upkeep.has_mark(database, mark)
