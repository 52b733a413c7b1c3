"""Keeps a node's keyring, sealed file and stores in sync with the region's domain key generations.

This order lets the node open its stores after a crash at any point:

1. A new generation is written to the sealed file.
2. The log and the state switch to it.
3. Once the region has retired an old generation, log entries that use it are purged.
4. When neither store needs it, it is removed from the keyring and then from the sealed file.

`apply` waits for none of this. A node that lacks a generation rejects requests that need it, and clients fail over to
another node.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from math import inf
from typing import Final

import structlog
import trio

from keycluster.cluster.environment import Environment
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.rotation import load_generations, load_rotation
from keycluster.cluster.store.snapshot import snapshot_generation
from keycluster.cluster.types import FIRST_GENERATION, LogIndex, NodeId
from keycluster.node.common.seals.sealing import SealedFile
from keycluster.node.kms.upkeep.consensus.state_applier import StateApplier
from keycluster.node.kms.upkeep.consensus.store_executor import StoreExecutor
from keycluster.node.kms.upkeep.consensus.table_watcher import TableWatcher
from keycluster.node.kms.upkeep.data_directory import Stores
from keycluster.node.kms.upkeep.identity.domain_keys import follow_state, lacking
from keycluster.node.kms.upkeep.rotation.exchange import DomainKeyExchange

TRY_AGAIN_S: Final = 0.5
LOOK_EVERY_S: Final = 60.0
PURGE_EVERY_S: Final = 3600.0
"""Minimum interval between purges of deleted keys from the log. A member that is down during a purge needs a snapshot
afterwards."""

log = structlog.get_logger(__name__)


class DomainKeyKeeper:
    """Acquires and retires this node's domain keys.

    Subscribe it as a `StateCache` before anything that opens secrets.
    """

    def __init__(
        self,
        *,
        stores: Stores,
        sealed_file: SealedFile,
        environment: Environment,
        work: StoreExecutor,
        state: StateApplier,
        exchange: DomainKeyExchange,
        peers: Callable[[], Sequence[NodeId]],
        purge: Callable[[LogIndex], None],
    ) -> None:
        """`peers` returns the members to ask for keys, most promising first. `purge` schedules erasure of the log up to
        an index."""
        self._stores = stores
        self._keyring = stores.keyring
        self._view = stores.state.view
        self._sealed_file = sealed_file
        self._environment = environment
        self._work = work
        self._state = state
        self._exchange = exchange
        self._peers = peers
        self._purge = purge
        self._purged = LogIndex(0)
        self._purged_at = -inf
        self._alarm = TableWatcher(Table.GENERATIONS, Table.ROTATION)
        self._turn = trio.Lock()

    def invalidate(self, touched: Iterable[tuple[int, bytes]]) -> None:
        if any(table == Table.GENERATIONS for table, _ in touched):
            self._follow()
        self._alarm.invalidate(touched)

    def clear(self) -> None:
        self._follow()
        self._alarm.clear()

    def has_all(self) -> bool:
        """Whether the sealed file holds every generation that is in use."""
        return not lacking(self._sealed_file.secrets.keyring(), self._view)

    def warning(self) -> str | None:
        missing = lacking(self._keyring, self._view)
        return f"this node lacks domain key {missing[-1]} and is requesting it from its peers" if missing else None

    async def prepare_snapshot(self) -> None:
        """Fetches and seals the domain key that a received snapshot needs. Without it the snapshot is rejected."""
        named = await self._work.run(partial(snapshot_generation, self._environment.disk, self._stores.incoming))
        await self._obtain([named] if named >= FIRST_GENERATION else [])

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        while True:
            await self._alarm.wait(LOOK_EVERY_S if await self._reconcile() else TRY_AGAIN_S)

    async def _reconcile(self) -> bool:
        """Performs every rotation step that is possible now. Returns whether this node is fully up to date."""
        in_use = [generation.number for generation in load_generations(self._view)]
        if not in_use:
            return True
        await self._obtain(in_use)
        await self._state.renew()
        if in_use[-1] in dict(self._sealed_file.secrets.generations):
            await self._move_stores(in_use[-1])
        has_retired = self._keyring.generations[0] < in_use[0]
        self._purge_if_due(at_once=has_retired)
        if has_retired:
            async with self._turn:
                self._keyring.drop_below(min(in_use[0], self._view.generation, self._stores.log.generations[0]))
                await self._seal({})
            await self._state.renew()
        return self._keyring.generations[0] >= in_use[0] and self.has_all()

    async def _obtain(self, numbers: Collection[int]) -> None:
        """Asks peers for any of these generations that this node lacks, and writes all held ones to the sealed file."""
        async with self._turn:
            await self._seal({})
            for peer in self._peers():
                if any(number not in self._keyring for number in numbers):
                    await self._seal(await self._exchange.ask(peer))

    async def _seal(self, new: Mapping[int, bytes]) -> None:
        """Writes the keyring and the `new` generations to the sealed file.

        The new ones enter the keyring only afterwards, because a snapshot may use them as soon as they are there.
        """
        generations = tuple(sorted({**new, **dict(self._keyring.export())}.items()))
        if generations != self._sealed_file.secrets.generations:
            await self._work.run(partial(self._sealed_file.keep_generations, generations))
            log.info("this node's domain keys have changed", generations=[number for number, _ in generations])
        for number, key in new.items():
            self._keyring.add(number, key)
        if new:
            self._follow()

    async def _move_stores(self, generation: int) -> None:
        if self._stores.log.generations[-1] < generation:
            await self._work.run(partial(self._stores.log.move_to, generation))
        while self._view.generation < generation:
            began = trio.current_time()
            await self._state.move_to(generation)
            await trio.sleep(min(trio.current_time() - began, TRY_AGAIN_S))  # Leaves half the time for `apply`.

    def _purge_if_due(self, *, at_once: bool) -> None:
        upto, now = load_rotation(self._view).erased_at, trio.current_time()
        if at_once:
            upto = max(upto, self._stores.log.moved_at)
        if upto > self._purged and (at_once or now - self._purged_at >= PURGE_EVERY_S):
            self._purged, self._purged_at = upto, now
            self._purge(upto)

    def _follow(self) -> None:
        follow_state(self._keyring, self._view, self._sealed_file.secrets, self._environment.entropy)
