"""Forgets the tombstones of PKCS #11 session keys, of which an application may leave one for each request.

A tombstone keeps a lagging member from bringing its key back. So a member forgets one only after

1. every other member has read past it here, and so has deleted the key, and
2. it has then read all of every other member's records, so that it won't learn the key or the tombstone again.

Without 1, a member that is away would return with the key. Without 2, a poll that is under way would.
"""

from collections.abc import Mapping
from itertools import islice
from typing import Final

import structlog
import trio

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm import HsmRefusal
from keycluster.node.common.hsm_protocol.facts import is_session_tombstone
from keycluster.node.hsm.state.peer_connections import PeerConnections
from keycluster.node.hsm.state.replicated_state import ReplicatedState

SWEEP_S: Final = 15.0
"""The least time between steps 1 and 2. It exceeds the timeout of a push, which may still carry the key."""
BATCH_RECORDS: Final = 500

log = structlog.get_logger(__name__)


class SessionTombstones:
    """The actor that forgets them. It is safe to restart."""

    def __init__(self, state: ReplicatedState, others: PeerConnections, cursors: Mapping[NodeId, int]) -> None:
        """`cursors` has the place up to which each other member has stored this one's records."""
        self._state = state
        self._others = others
        self._cursors = cursors

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        done = 0
        while True:
            read_by_all, since = self._read_by_all(), trio.current_time()
            await trio.sleep(SWEEP_S)
            if all(self._others.has_polled(node, since=since) for node in self._state.others()):
                try:
                    done = await self._forget(after=done, until=read_by_all)
                except HsmRefusal as refusal:  # The disk is full.
                    log.info("can't forget session keys' tombstones", reason=str(refusal))

    def _read_by_all(self) -> int:
        state = self._state
        if state.is_removed:
            return 0
        # The last record stays. Otherwise its place would be used again after a restart, and peers would skip that.
        return min([state.store.last_place - 1, *(self._cursors.get(node, 0) for node in state.others())])

    async def _forget(self, *, after: int, until: int) -> int:
        """Returns the place up to which no such tombstone is left."""
        state = self._state
        while True:
            end = min(until, self._read_by_all())  # A member may have joined, or started again from the beginning.
            batch = [entry for entry in islice(state.store.after(after), BATCH_RECORDS) if entry[0] <= end]
            # After a restart, only its tombstone would tell that the token must delete a key.
            if state.objects.has_pending_deletions or not batch:
                return after
            await state.erase([record for _, record in batch if is_session_tombstone(record)])
            after = batch[-1][0]
