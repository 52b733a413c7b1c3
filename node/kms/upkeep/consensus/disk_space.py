"""Keeps the region from filling its disks.

A full disk stalls its node, and full disks on a majority of voters stall the region. Nothing can be deleted then
either, because deletions go through the log. So before that point the leader rejects commands that grow the state.
Deletions, access key revocations and membership changes still work.

Each member broadcasts its free space, so a new leader knows it immediately. It also says whether its audit spool has
space, so that a node whose own is full knows whether another can take its clients.
"""

from collections.abc import Callable, Sequence
from typing import Final

import trio

from keycluster.cluster.consensus.peer_messages import RoomLeft
from keycluster.cluster.raft.messages import Membership
from keycluster.cluster.types import NodeId
from keycluster.node.common.concurrency.actors import next_look
from keycluster.node.kms.upkeep.consensus.store_executor import StoreExecutor

FLOOR_BYTES: Final = 512 << 20
"""A voter with less free space than this counts as full. This still leaves space for writes in flight, logs and a
snapshot."""
MEASURE_EVERY_S: Final = 2.0  # A region writes less than 50 MB in this time.
NO_ROOM_TEXT: Final = "The region's disks are nearly full: writes that add data are rejected, but deletions still work"


class DiskSpaceMonitor:
    """Tracks the voters' free disk space, and decides whether the region's state may grow."""

    def __init__(
        self,
        *,
        node: NodeId,
        work: StoreExecutor,
        membership: Callable[[], Membership],
        connected: Callable[[], Sequence[NodeId]],
        send: Callable[[NodeId, RoomLeft], object],
        has_spool_space: Callable[[], bool] = lambda: False,
    ) -> None:
        """`connected` returns the members to which this node has an open stream."""
        self._node = node
        self._work = work
        self._membership = membership
        self._connected = connected
        self._send = send
        self._has_spool_space = has_spool_space
        self._full: set[NodeId] = set()
        self._spool_space: dict[NodeId, bool] = {}

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Periodically measures this node's free space and broadcasts it. Runs until cancelled."""
        task_status.started()
        while True:
            left = RoomLeft(await self._work.measure(), self._has_spool_space())
            self.be_told(self._node, left)
            for peer in self._connected():
                self._send(peer, left)
            await trio.sleep_until(next_look(MEASURE_EVERY_S))

    def be_told(self, member: NodeId, left: RoomLeft) -> None:
        self._spool_space[member] = left.has_spool_space
        if left.free_bytes < FLOOR_BYTES:
            self._full.add(member)
        else:
            self._full.discard(member)

    def another_has_spool_space(self) -> bool:
        """Learners don't count, because a standby's aren't behind the load balancer."""
        voters = self._membership().all_voters
        return any(self._spool_space.get(node) for node in self._connected() if node in voters)

    def may_grow(self) -> bool:
        """Whether a majority of the voters has enough free space. A voter that hasn't reported its free space counts as
        having enough."""
        if not self._full:
            return True
        membership = self._membership()
        return membership.has_quorum([node for node in membership.all_voters if node not in self._full])

    def warning(self) -> str | None:
        """Returns a warning if writes that add data are being rejected, or None."""
        if self.may_grow():
            return None
        full = ", ".join(node for node in self._membership().all_voters if node in self._full)
        return f"disk nearly full on {full}: writes that add data are rejected; free some space"
