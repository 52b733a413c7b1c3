"""Drains the spool of a node that stops or is removed, and reports to the region whether it is drained.

The region assumes that a node's spool has records, unless the node has reported otherwise after its last response. So
removing a node that crashed leaves a gap in the trail (`incidents.py`), and removing one that stopped cleanly doesn't.

If the whole region stops, the last nodes deliver their files but lack a majority, so they report at their next start.

`node remove` has two steps. First the node delivers its records while it still serves; a direct RemoveNode skips that.
Then the leader tells it to stop serving and to drain, and removes it once it has, or after 20 s. If the removal has to
wait because another voter fails, the node resumes serving.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import structlog
import trio

from keycluster.cluster.schema.audit.spools import ReportSpool, load_spool
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.members import MemberRole, load_members
from keycluster.cluster.types import NodeId
from keycluster.node.kms.audit.delivery import Delivery
from keycluster.node.kms.audit.digests.announcements import FileAnnouncer
from keycluster.node.kms.upkeep.consensus.interface import Consensus
from keycluster.node.kms.upkeep.consensus.proposing import carry_out
from keycluster.node.kms.upkeep.consensus.table_watcher import TableWatcher

DELIVER_S_MAX: Final = 10.0
ATTEMPTS: Final = 3
RETRY_S: Final = 0.5
AGAIN_S: Final = 3.0
REPORT_S_MAX: Final = 4.0
"""Timeout for reporting the drain. Long enough for an election, and for a dead node's lease to expire."""
QUORUM_POLL_S: Final = 0.1
IDLE_S: Final = 3600.0

log = structlog.get_logger(__name__)


class SpoolDrain:
    """Drains this node's spool. `run` is an actor; call `drain` after the node's last response."""

    def __init__(self, *, node: NodeId, consensus: Consensus, delivery: Delivery, announcements: FileAnnouncer) -> None:
        self._node = node
        self._consensus = consensus
        self._delivery = delivery
        self._announcements = announcements
        self._is_draining = False
        self._stale, self._requested = TableWatcher(Table.AUDIT_SPOOLS), TableWatcher(Table.AUDIT_SPOOLS)
        consensus.subscribe(self._stale)
        consensus.subscribe(self._requested)

    @property
    def is_requested(self) -> bool:
        """Whether the leader is waiting for this node to drain, in order to remove it."""
        return load_spool(self._consensus.view, self._node).must_drain

    async def until_requested(self, stop: trio.Event) -> bool:
        """Waits until the leader asks this node to drain. Returns False if `stop` is set first."""
        return await self._until(lambda: self.is_requested, stop)

    async def until_released(self, stop: trio.Event) -> bool:
        """Waits until the region neither asks this node to drain nor considers it drained. False if `stop` is set
        first."""
        self._is_draining = stop.is_set()
        self._stale.ring()
        return await self._until(
            lambda: not (self.is_requested or load_spool(self._consensus.view, self._node).is_drained), stop
        )

    async def _until(self, condition: Callable[[], bool], stop: trio.Event) -> bool:
        async def watch() -> None:
            while not condition():
                await self._requested.wait(IDLE_S)
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            await stop.wait()
            nursery.cancel_scope.cancel()
        return not stop.is_set()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Runs until cancelled. If the region considers this spool drained while the node serves, reports that it
        isn't. This also corrects a "drained" report that is committed late."""
        task_status.started()
        while True:
            spool = load_spool(self._consensus.view, self._node)
            if spool.is_drained and not spool.must_drain and not self._is_draining:
                await carry_out(self._consensus, self._node, ReportSpool(self._node, is_drained=False))
                await self._stale.wait(RETRY_S)
            else:
                await self._stale.wait(IDLE_S)

    async def drain(self, stop: trio.Event) -> None:
        """Delivers and announces all records. Retries only while the leader is waiting and `stop` isn't set."""
        self._is_draining = True
        while not (await self._deliver() and await self._report_soon()) and self.is_requested:
            with trio.move_on_after(AGAIN_S):
                await stop.wait()
                return

    async def _report_soon(self) -> bool:
        is_reported = False
        async with trio.open_nursery() as nursery:
            nursery.cancel_scope.relative_deadline = REPORT_S_MAX
            nursery.start_soon(self._cancel_without_quorum, nursery.cancel_scope)
            # A retry loop, with no event to wait for.
            while not (is_reported := await self._report()):  # noqa: ASYNC110
                await trio.sleep(RETRY_S)
            nursery.cancel_scope.cancel()
        return is_reported

    async def _deliver(self) -> bool:
        with trio.move_on_after(DELIVER_S_MAX), suppress(OSError):
            for attempt in range(ATTEMPTS):
                await trio.sleep(RETRY_S if attempt else 0)
                await self._delivery.flush()
                if not await self._delivery.count_records():
                    return True
        reason = self._delivery.failure or f"delivery takes more than {DELIVER_S_MAX:.0f} s"
        log.warning("the audit spool isn't drained: its records stay on this node's disk", reason=reason)
        return False

    async def _report(self) -> bool:
        with suppress(OSError):
            if await self._announcements.tell():
                return await carry_out(self._consensus, self._node, ReportSpool(self._node, is_drained=True))
        return False

    async def _cancel_without_quorum(self, scope: trio.CancelScope) -> None:
        """Cancels `scope` once no quorum is reachable, as when the whole region stops.

        The node then announces its delivered files at its next start.
        """
        voters = {member.node for member in load_members(self._consensus.view) if member.role is MemberRole.VOTER}
        while 2 * len(voters & self._consensus.status().versions.keys()) > len(voters):  # noqa: ASYNC110
            await trio.sleep(QUORUM_POLL_S)
        scope.cancel()
