"""Warns operators when this node can't write audit records, and transfers leadership so that other nodes can serve."""

from typing import Final

import structlog
import trio

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.errors import KmsError
from keycluster.node.common.concurrency.actors import next_look
from keycluster.node.kms.audit.spool_capacity import SpoolCapacity
from keycluster.node.kms.upkeep.consensus.interface import Consensus

LOOK_EVERY_S: Final = 1.0

log = structlog.get_logger(__name__)


class SpoolMonitor:
    """Polls the spool, and gives up leadership while it fails."""

    def __init__(self, *, node: NodeId, consensus: Consensus, room: SpoolCapacity) -> None:
        self._node = node
        self._consensus = consensus
        self._room = room
        self._known = ""

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Polls every second until cancelled."""
        task_status.started()
        while True:
            await trio.sleep_until(next_look(LOOK_EVERY_S))
            self.look()

    def look(self) -> None:
        trouble = self._room.trouble
        if trouble != self._known:
            if trouble:
                log.warning("rejecting requests, because audit records can't be written", reason=trouble)
            else:
                log.info("audit records can be written again")
            self._known = trouble
        if trouble and self._consensus.leader == self._node:
            try:
                self._consensus.transfer_leadership(None)
            except KmsError:
                return  # No other node can take over at the moment.
