"""Writes the state, and keeps the read views of all the node's processes at its latest commit.

Request servers in other processes read the same file. They advance to each commit before the next one is written, and
before the member's own view advances. So anything that the member reports as applied is applied in every process that
may serve (rule L5).
"""

from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from typing import Protocol

import trio

from keycluster.cluster.raft.messages import Entry
from keycluster.cluster.schema.commands import Outcome
from keycluster.cluster.store.state import AppliedBatch, StateStore
from keycluster.cluster.store.transaction import StateTx
from keycluster.cluster.types import ClusterTime, Instant, LogIndex
from keycluster.node.kms.upkeep.consensus.store_executor import StoreExecutor

Touched = Collection[tuple[int, bytes]]
"""The rows that were written or deleted, by table and key."""


class ServerProcesses(Protocol):
    """The request servers in the node's other processes. They serve under the member's lease."""

    def lend(self, until: Instant | None, *, settled: LogIndex, time: ClusterTime | None) -> None:
        """Lets the servers serve until `until`, or not at all if it is None. Takes effect before this returns."""
        ...

    async def follow(self, index: LogIndex, touched: Touched | None) -> None:
        """Advances the servers to the latest commit, at `index`, and gives them the node's current secrets.

        A server that hasn't advanced when this returns may not serve. `touched` holds the rows changed since the last
        call; None means all rows.
        """
        ...

    def retire(self) -> None:
        """Stops the servers from serving."""
        ...

    @property
    def asked_at(self) -> Instant:
        """Time of the most recent lease check by any of the servers."""
        ...

    def warning(self) -> str | None:
        """Returns a warning about the servers for operators, or None."""
        ...


class StateApplier:
    """Coordinates writes to the state store with the views of all the node's processes.

    `apply` and `replace` return in the same event loop step in which the member's view advances.
    """

    def __init__(self, state: StateStore, work: StoreExecutor, borrowers: ServerProcesses | None) -> None:
        self._state = state
        self._work = work
        self._borrowers = borrowers
        self._turn: AbstractAsyncContextManager[None] = nullcontext() if borrowers is None else trio.Lock()
        """Lock that is held from a commit until the views of all processes have advanced to that commit."""

    async def apply(
        self, entries: Sequence[Entry], apply_one: Callable[[StateTx, Entry], Outcome]
    ) -> AppliedBatch[Outcome]:
        async with self._turn:
            await self._free_wal()
            applied = await self._work.run(partial(self._state.apply, entries, apply_one))
            await self._follow(applied.index, applied.touched)
            self._state.refresh()
        return applied

    async def replace(self, index: LogIndex, install: Callable[[], Awaitable[None]]) -> None:
        """Replaces the state with a snapshot at `index` by calling `install`, which must leave it unchanged
        on error."""
        async with self._turn:
            await install()
            await self._follow(index, None)
            self._state.refresh()

    async def move_to(self, generation: int) -> None:
        """Migrates one batch of rows to the domain key `generation`. No row's value changes, so `apply` doesn't have to
        wait for the whole migration."""
        async with self._turn:
            await self._free_wal()
        await self._work.run(partial(self._state.move_to, generation))
        await self.renew()

    async def scrub(self) -> bool:
        """Empties the WAL, so that no deleted row remains in it. If that fails, refreshes the other processes' views
        and tries once more."""
        async with self._turn:
            is_scrubbed = await self._work.run(self._state.scrub)
            if is_scrubbed or self._borrowers is None:
                return is_scrubbed
            await self._repin()
            return await self._work.run(self._state.scrub)

    async def renew(self) -> None:
        """Brings new or late request servers up to date. Also call it after the node's secrets have changed."""
        async with self._turn:
            await self._repin()

    async def _free_wal(self) -> None:
        """Checkpoints a large WAL and refreshes the other processes' views.

        SQLite resets a WAL only if every view was opened after the checkpoint. The store refreshes its own view.
        """
        if self._borrowers is not None and self._state.wal_is_large:
            await self._work.run(self._state.checkpoint_if_large)
            await self._repin()

    async def _repin(self) -> None:
        await self._follow(self._state.view.applied_index, ())

    async def _follow(self, index: LogIndex, touched: Touched | None) -> None:
        if self._borrowers is not None:
            await self._borrowers.follow(index, touched)
