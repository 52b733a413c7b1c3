"""Keeps the region from filling its disks.

A full disk holds up its node, and full disks at a majority of the voters hold up the region. Then nothing can be
deleted either, because deletions go through the log. So before that, the leader refuses commands that make the state
grow. Deletions, withdrawals of access keys and changes of members go on.

Each member tells all others how much room it has. So a new leader knows it at once. From version 2 on.
"""

from collections.abc import Callable, Sequence
from typing import Final

import trio

from keycluster.cluster.peer_messages import RoomLeft
from keycluster.cluster.raft.messages import Membership
from keycluster.cluster.types import NodeId
from keycluster.node.actors import next_look
from keycluster.node.consensus.store_executor import StoreExecutor

FLOOR_BYTES: Final = 512 << 20
"""With less room than this on its disk, a voter doesn't count towards a majority that has room. What is under way, logs
and a snapshot still fit."""
MEASURE_EVERY_S: Final = 2.0  # A region takes less than 50 MB in that time.
NO_ROOM_TEXT: Final = (
    "The disks of the region's nodes are nearly full: until there is room it takes nothing new. Deletions go on"
)


class DiskSpaceMonitor:
    """One node's view of the room that the region's voters have."""

    def __init__(
        self,
        *,
        node: NodeId,
        work: StoreExecutor,
        membership: Callable[[], Membership],
        region_version: Callable[[], int],
        connected: Callable[[], Sequence[NodeId]],
        send: Callable[[NodeId, RoomLeft], object],
    ) -> None:
        """`connected` returns the members that this node has a stream to."""
        self._node = node
        self._work = work
        self._membership = membership
        self._region_version = region_version
        self._connected = connected
        self._send = send
        self._full: set[NodeId] = set()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Measures this node's disk and tells the others, until cancelled."""
        task_status.started()
        while True:
            left = RoomLeft(await self._work.measure())
            self.be_told(self._node, left)
            if self._region_version() >= RoomLeft.since:
                for peer in self._connected():
                    self._send(peer, left)
            await trio.sleep_until(next_look(MEASURE_EVERY_S))

    def be_told(self, member: NodeId, left: RoomLeft) -> None:
        if left.free_bytes < FLOOR_BYTES:
            self._full.add(member)
        else:
            self._full.discard(member)

    def may_grow(self) -> bool:
        """Whether a majority of the voters has room. A member that has said nothing counts as having it."""
        if not self._full or self._region_version() < RoomLeft.since:
            return True
        membership = self._membership()
        return membership.has_quorum([node for node in membership.all_voters if node not in self._full])

    def warning(self) -> str | None:
        """For operators. None if the state may grow."""
        if self.may_grow():
            return None
        full = ", ".join(node for node in self._membership().all_voters if node in self._full)
        return f"the region takes no new keys, texts and aliases: nearly full are the disks of {full}; make room there"
