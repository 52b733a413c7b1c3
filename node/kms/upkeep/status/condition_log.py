"""Logs changes in a node's status: the leader, connected peers, whether it is serving, and its warnings.

The status is compared with the previous one every second. The log alone thus shows why a node isn't serving, and since
when.
"""

from collections.abc import Callable, Mapping
from typing import Final

import structlog
import trio

from keycluster.cluster.types import NodeId
from keycluster.node.common.concurrency.actors import next_look
from keycluster.node.kms.upkeep.consensus.interface import Consensus, MemberStatus

LOOK_EVERY_S: Final = 1.0

log = structlog.get_logger(__name__)


class ConditionLog:
    """Polls this node's status and logs each change. Runs on every node."""

    def __init__(
        self,
        *,
        node: NodeId,
        consensus: Consensus,
        connected: Callable[[], list[NodeId]],
        warnings: Callable[[], Mapping[str, str]],
    ) -> None:
        """`warnings` returns the current operator warnings, keyed by subject."""
        self._node = node
        self._consensus = consensus
        self._connected = connected
        self._warnings = warnings
        self._leader: NodeId | None = None
        self._serves = False
        self._lapses = 0
        self._peers: frozenset[NodeId] = frozenset()
        self._warned: frozenset[str] = frozenset()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        while True:
            await trio.sleep_until(next_look(LOOK_EVERY_S))
            self.look()

    def look(self) -> None:
        """Logs each change since the last check."""
        status, warnings = self._consensus.status(), self._warnings()
        self._look_at_leader(status)
        self._look_at_peers()
        for subject in sorted(warnings.keys() - self._warned):
            log.warning(warnings[subject])
        for subject in sorted(self._warned - warnings.keys()):
            log.info("warning cleared", about=subject)
        self._warned = frozenset(warnings)
        if status.serving and not self._serves:
            log.info("this node is serving")
        elif self._serves and not status.serving:
            log.warning("this node is not serving", reason=self._reason(status, warnings))
        elif status.serving and status.lapses > self._lapses:
            log.warning("this node was briefly not serving: its lease expired before it was renewed")
        self._serves, self._lapses = status.serving, status.lapses

    def _look_at_leader(self, status: MemberStatus) -> None:
        if status.leader == self._leader:
            return
        if status.leader is None:
            log.warning("no leader is known", before=self._leader)
        else:
            event = "this node is the leader" if status.leader == self._node else "another node is the leader"
            log.info(event, leader=status.leader)
        self._leader = status.leader

    def _look_at_peers(self) -> None:
        peers = frozenset(self._connected())
        for peer in sorted(self._peers - peers):
            log.warning("peer lost", peer=peer)
        for peer in sorted(peers - self._peers):
            log.info("peer connected", peer=peer)
        self._peers = peers

    @staticmethod
    def _reason(status: MemberStatus, warnings: Mapping[str, str]) -> str:
        for subject in ("clock", "disk"):
            if subject in warnings:
                return warnings[subject]
        if status.leader is None:
            return "it knows no leader: a majority of the voters must be able to reach each other"
        return f"it has no lease from {status.leader}"
