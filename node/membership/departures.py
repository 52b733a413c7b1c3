"""Delays a node's removal until it has drained its audit spool: once it is out, it can't announce files any more."""

from typing import Final

import trio

from keycluster.cluster.schema.audit_spools import SINCE, RequestDrain, load_spool
from keycluster.cluster.schema.records import MemberRecord, MemberState, load_member, region_version
from keycluster.cluster.types import SECOND, NodeId
from keycluster.node.consensus.interface import Consensus
from keycluster.node.consensus.proposing import carry_out

SILENT_NS_MAX: Final = 3 * SECOND
"""A node that the leader hasn't heard for this long is taken for dead. A busy one is silent for much less."""
WAIT_S_MAX: Final = 25.0
"""Longer than a node takes to stop serving and to give up on its spool (`node/audit/drain.py`)."""
RETRY_S: Final = 0.5


class Departures:
    """Runs at every node, and acts at the leader."""

    def __init__(self, *, node: NodeId, consensus: Consensus) -> None:
        self._node = node
        self._consensus = consensus
        self._asked_at: dict[NodeId, float] = {}
        self._wanted = trio.Event()

    def may_leave(self, member: MemberRecord, silent_ns: int | None) -> bool:
        """Called when nothing else delays the removal. If it returns False, the node is asked to drain its spool.

        `silent_ns`: for how long this leader hasn't heard the node; None if it never has.
        """
        view = self._consensus.view
        is_dead = silent_ns is None or silent_ns > SILENT_NS_MAX
        if is_dead or member.is_stolen or member.state is not MemberState.REMOVING or region_version(view) < SINCE:
            return True
        if load_spool(view, member.node).is_drained:
            return True
        self._wanted.set()
        return trio.current_time() - self._asked_at.setdefault(member.node, trio.current_time()) > WAIT_S_MAX

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Proposes the requests to drain, until cancelled."""
        task_status.started()
        while True:
            await self._wanted.wait()
            self._wanted = trio.Event()
            for node in list(self._asked_at):
                member = load_member(self._consensus.view, node)
                if member is None or member.state is not MemberState.REMOVING:
                    del self._asked_at[node]
                elif not load_spool(self._consensus.view, node).must_drain:
                    await carry_out(self._consensus, self._node, RequestDrain(node))
            await trio.sleep(RETRY_S)
