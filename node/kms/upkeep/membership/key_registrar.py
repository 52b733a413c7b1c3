"""Registers this node's hybrid (ML-KEM and X25519) public key, to which later domain key generations are wrapped.

It is registered only when the node holds all existing domain keys, so a member with a registered key lacks none.
"""

from collections.abc import Callable
from typing import Final

import trio

from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.members import MemberState, RegisterHybridKey, load_member
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.types import NodeId
from keycluster.node.common.concurrency.actors import next_look
from keycluster.node.kms.upkeep.consensus.interface import Consensus
from keycluster.node.kms.upkeep.consensus.proposing import carry_out
from keycluster.node.kms.upkeep.consensus.store_executor import StoreExecutor
from keycluster.node.kms.upkeep.consensus.table_watcher import TableWatcher

LOOK_EVERY_S: Final = 1.0
REST_S: Final = 60.0  # Longest interval between checks while the key is registered and no member changes.


class KeyRegistrar:
    """Keeps this node's hybrid public key registered in its member row. Safe to restart."""

    def __init__(
        self,
        *,
        node: NodeId,
        consensus: Consensus,
        work: StoreExecutor,
        hybrid_key: Callable[[], bytes],
        has_domain_keys: Callable[[], bool],
    ) -> None:
        """`hybrid_key` returns the public key. It blocks, because it may have to generate the pair."""
        self._node = node
        self._consensus = consensus
        self._work = work
        self._hybrid_key = hybrid_key
        self._has_domain_keys = has_domain_keys
        self._registered: bytes | None = None
        """The public key that this node's member row held at the last check."""
        self.alarm = TableWatcher(Table.MEMBERS)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Compares the node's row with its key until cancelled."""
        task_status.started()
        while True:
            await trio.sleep_until(next_look(LOOK_EVERY_S))
            await self.look()
            if self._is_registered():
                await self.alarm.wait(REST_S)

    def _is_registered(self) -> bool:
        row = load_member(self._consensus.view, self._node)
        return row is not None and self._registered is not None and row.hybrid_key == self._registered

    async def look(self) -> None:
        """Registers the key if the node's row doesn't have it."""
        view = self._consensus.view
        row = load_member(view, self._node)
        if row is None or row.state is MemberState.REMOVED:
            return
        if self._is_registered():
            return
        key = await self._work.run(self._hybrid_key)
        if row.hybrid_key == key:
            self._registered = key
            return
        region = load_region(view)
        if region is not None and self._has_domain_keys():
            await carry_out(self._consensus, self._node, RegisterHybridKey(self._node, key, region.generation))
