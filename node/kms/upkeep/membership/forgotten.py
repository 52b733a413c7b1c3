"""Tells the members dropped by `keycluster region recover` (`recovery.py`) to stop. They may still be running.

A dropped member that restarts dials the region, gets a `Rejection` (`peer_directory.py`), and stops. But if it was also
recovered as a lone survivor, each side has dropped the other and neither dials. So the leader periodically calls
dropped members and sends them a `Rejection`. One that replies with its own `Rejection` is a separate region with the
same name and keys (split brain), and operators must shut one of the two down.
"""

from collections.abc import Callable, Sequence
from typing import Final

import trio

from keycluster.cluster.environment import DialError, Network
from keycluster.cluster.schema.region.members import ForgottenRecord, MemberState, load_forgotten, load_members
from keycluster.cluster.store.state import StateView
from keycluster.cluster.types import SECOND, ClusterTime, NodeId
from keycluster.node.common.seals.sealing import NodeSecrets
from keycluster.node.kms.upkeep.consensus.peer_call import call_peer
from keycluster.node.kms.upkeep.consensus.peer_link import Rejection
from keycluster.node.kms.upkeep.consensus.peers import Peer

CALL_EVERY_S: Final = 10.0
CALLED_FOR_NS: Final = 30 * 24 * 3600 * SECOND
"""The leader stops contacting a member this long after `region recover` dropped it, because its address may have
been reassigned."""
FAREWELL_START: Final = "the region continues without "
"""Distinguishes a dropped node's `Rejection` from those that aren't final. Other releases send it too, so keep it."""


def farewell(node: NodeId, forgotten: Sequence[ForgottenRecord]) -> str:
    """Returns the message for a node that is no longer a member because the region was recovered without it."""
    newest = max(forgotten, key=lambda record: record.since)
    survivor = next((record.survivor for record in forgotten if record.node == node), newest.survivor)
    return (
        f"{FAREWELL_START}{node}: it lost its majority and was recovered from {survivor} alone. "
        f"To return, {node} must join again with an empty data directory and a new node id"
    )


class ForgottenMembers:
    """Contacts the members that `region recover` dropped, to detect a split brain. Runs on every node, but acts
    only on the leader."""

    def __init__(
        self,
        *,
        node: NodeId,
        view: StateView,
        leader: Callable[[], NodeId | None],
        cluster_time: Callable[[], ClusterTime | None],
        network: Network,
        secrets: Callable[[], NodeSecrets],
    ) -> None:
        self._node = node
        self._view = view
        self._leader = leader
        self._cluster_time = cluster_time
        self._network = network
        self._secrets = secrets
        self._others: tuple[NodeId, ...] = ()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        while True:
            await trio.sleep(CALL_EVERY_S)
            self._others = await self._call() if self._leader() == self._node else ()

    async def _call(self) -> tuple[NodeId, ...]:
        """Sends a `Rejection` to each recently dropped member. Returns those that reply with one."""
        now, forgotten = self._cluster_time(), load_forgotten(self._view)
        if not forgotten:
            return ()
        taken = {member.peer_address for member in load_members(self._view) if member.state is not MemberState.REMOVED}
        answering = []
        for record in forgotten:
            if now is None or now - record.since > CALLED_FOR_NS or record.peer_address in taken:
                continue
            peer = Peer(record.node, record.identity_key, record.peer_address)
            said = Rejection(farewell(record.node, forgotten))
            try:
                answer = await call_peer(peer, said, network=self._network, secrets=self._secrets())
            except DialError:
                continue
            if isinstance(answer, Rejection):
                answering.append(record.node)
        return tuple(answering)

    def warning(self) -> str | None:
        """Returns a warning if other nodes are running as a separate copy of this region, or None."""
        if not self._others:
            return None
        others, region = ", ".join(self._others), self._secrets().region
        return (
            f"there are two regions {region} with the same keys (split brain): {others} was also recovered alone. "
            "Neither sees the other's writes. Shut one down permanently, and join its machines to the other"
        )
