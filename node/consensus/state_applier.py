"""Writes the state, and keeps the views of all the node's processes at its newest commit.

Request servers in other processes read the same file. They move to each commit before the next one is made, and before
the member's own view does. So what the member reports as applied is applied in each process that may serve (rule L5).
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
from keycluster.node.consensus.store_executor import StoreExecutor

Touched = Collection[tuple[int, bytes]]
"""The rows that were written or deleted, by table and key."""


class ServerProcesses(Protocol):
    """The request servers in the node's other processes. They serve under the member's lease."""

    def lend(self, until: Instant | None, *, settled: LogIndex, time: ClusterTime | None) -> None:
        """From now on they may serve so long and no longer. None: not at all. It holds when this returns."""
        ...

    async def follow(self, index: LogIndex, touched: Touched | None) -> None:
        """Has them move to the newest commit, which is at `index`, with the node's present secrets. Whoever hasn't when
        this returns may not serve. `touched`: since the last call; None stands for all rows."""
        ...

    def retire(self) -> None:
        """They stop serving."""
        ...

    @property
    def asked_at(self) -> Instant:
        """When one of them last wanted to know whether it may serve."""
        ...

    def warning(self) -> str | None:
        """What operators should know of them."""
        ...


class StateApplier:
    """One member's. `apply` and `replace` return in the step of the event loop in which its view has moved."""

    def __init__(self, state: StateStore, work: StoreExecutor, borrowers: ServerProcesses | None) -> None:
        self._state = state
        self._work = work
        self._borrowers = borrowers
        self._turn: AbstractAsyncContextManager[None] = nullcontext() if borrowers is None else trio.Lock()
        """Held from a commit until all views are there."""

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
        """`install` replaces the state by that of a snapshot at `index`, or raises and leaves it as it is."""
        async with self._turn:
            await install()
            await self._follow(index, None)
            self._state.refresh()

    async def move_to(self, generation: int) -> None:
        """As `StateStore.move_to`. It changes no value, so `apply` needn't wait for it."""
        async with self._turn:
            await self._free_wal()
        await self._work.run(partial(self._state.move_to, generation))
        await self.renew()

    async def scrub(self) -> bool:
        """As `StateStore.scrub`."""
        async with self._turn:
            is_scrubbed = await self._work.run(self._state.scrub)
            if is_scrubbed or self._borrowers is None:
                return is_scrubbed
            await self._repin()
            return await self._work.run(self._state.scrub)

    async def renew(self) -> None:
        """For request servers that are new or were late, and after the node's secrets have changed."""
        async with self._turn:
            await self._repin()

    async def _free_wal(self) -> None:
        """A WAL starts anew only if every view was pinned after its checkpoint. The store sees to its own."""
        if self._borrowers is not None and self._state.wal_is_large:
            await self._work.run(self._state.checkpoint_if_large)
            await self._repin()

    async def _repin(self) -> None:
        await self._follow(self._state.view.applied_index, ())

    async def _follow(self, index: LogIndex, touched: Touched | None) -> None:
        if self._borrowers is not None:
            await self._borrowers.follow(index, touched)
