"""Delays a node's removal until it has delivered the audit records on its disk (drained its spool), because a removed
node can't announce audit files.

The node stops serving in order to drain. If its removal is then blocked because another voter has failed, it resumes
serving.
"""

from typing import Final

import trio

from keycluster.cluster.schema.audit.spools import RequestDrain, load_spool
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.members import MemberRecord, MemberState, load_members
from keycluster.cluster.types import SECOND, NodeId
from keycluster.node.kms.upkeep.consensus.interface import Consensus
from keycluster.node.kms.upkeep.consensus.proposing import carry_out
from keycluster.node.kms.upkeep.consensus.table_watcher import TableWatcher

SILENT_NS_MAX: Final = 3 * SECOND
"""The leader treats a node as dead after this much silence. A busy node is silent for far less."""
WAIT_S_MAX: Final = 20.0
"""Longest time that a removal waits for the node to deliver its audit records. Exceeds the time that a node takes to
stop serving and give up on delivery (`node/kms/audit/drain.py`)."""
BLOCKED_S: Final = 5.0
"""If something other than the node's undelivered audit records holds up its removal for this long, the node is told to
resume serving. An unobstructed removal takes less time."""
POLL_S: Final = 0.5
IDLE_S: Final = 3600.0


class Departures:
    """Asks nodes that are being removed to deliver their remaining audit records. Runs on every node, but acts only on
    the leader."""

    def __init__(self, *, node: NodeId, consensus: Consensus) -> None:
        self._node = node
        self._consensus = consensus
        self._asked_at: dict[NodeId, float] = {}
        self._due_at: dict[NodeId, float] = {}
        """By node: when the leader first decided to have it deliver its audit records (`_asked_at`), and when the
        leader last found no other obstacle to removing it (`_due_at`)."""
        self._alarm = TableWatcher(Table.MEMBERS)
        consensus.subscribe(self._alarm)

    def may_leave(self, member: MemberRecord, silent_ns: int | None) -> bool:
        """Whether the member can be removed now. If not, it is asked to deliver its remaining audit records.

        Called when nothing else delays the removal. `silent_ns` is the time since this leader last heard from the node,
        or None if it never has.
        """
        view = self._consensus.view
        is_dead = silent_ns is None or silent_ns > SILENT_NS_MAX
        now = self._due_at[member.node] = trio.current_time()
        if is_dead or member.is_stolen or member.state is not MemberState.REMOVING:
            return True
        if load_spool(view, member.node).is_drained:
            return True
        if member.node not in self._asked_at:
            self._asked_at[member.node] = now
            self._alarm.ring()
        return now - self._asked_at[member.node] > WAIT_S_MAX

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Asks departing nodes to stop serving and deliver their audit records, and cancels the request if a node's
        removal is blocked. Runs until cancelled."""
        task_status.started()
        while True:
            leaving = [row.node for row in load_members(self._consensus.view) if row.state is MemberState.REMOVING]
            if leaving and self._consensus.leader == self._node:
                for node in leaving:
                    await self._review(node)
            else:
                self._asked_at.clear()
                self._due_at.clear()
            await self._alarm.wait(POLL_S if leaving else IDLE_S)

    async def _review(self, node: NodeId) -> None:
        now, must_drain = trio.current_time(), load_spool(self._consensus.view, node).must_drain
        if now - self._due_at.setdefault(node, now) > BLOCKED_S:
            self._asked_at.pop(node, None)
            if must_drain:
                await carry_out(self._consensus, self._node, RequestDrain(node, must_drain=False))
        elif node in self._asked_at and not must_drain:
            await carry_out(self._consensus, self._node, RequestDrain(node))
