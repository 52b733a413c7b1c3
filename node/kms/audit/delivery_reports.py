"""Reports to the region up to when this node's audit records are delivered. `completeness.py` reads the reports.

A call's record is in a spool segment before its response is sent, and a segment is deleted only after its delivery. So
when all segments that existed at some time are gone, the calls before that time are delivered, whichever process served
them. A write may be recorded later, but it stays in the journal until then.
"""

import math
from collections.abc import Awaitable, Callable, Hashable, Iterable
from contextlib import suppress
from typing import Final

import trio

from keycluster.cluster.schema.audit.spools import ReportDelivery, load_spool
from keycluster.cluster.schema.region.clock import load_clock
from keycluster.cluster.types import SECOND, ClusterTime, NodeId
from keycluster.node.kms.audit.spool import KEPT_S_MAX
from keycluster.node.kms.upkeep.consensus.interface import Consensus
from keycluster.node.kms.upkeep.consensus.proposing import carry_out

POLL_S: Final = 5.0
_IN_FLIGHT_NS: Final = int(KEPT_S_MAX * SECOND)
"""A record is dated up to this long before it reaches the disk."""

ListItems = Callable[[], Awaitable[Iterable[Hashable]]]


class _Watermark:
    """Polls a queue, to find the latest time whose items have all left it."""

    def __init__(self) -> None:
        self._polled_at = 0
        self._absent_at: dict[Hashable, int] = {}
        """The time of the last poll before each queued item appeared."""

    def advance(self, now: int, items: Iterable[Hashable]) -> int:
        """`items` must have been listed after `now`. Returns 0 while items of unknown age are queued."""
        self._absent_at = {item: self._absent_at.get(item, self._polled_at) for item in items}
        self._polled_at = now
        return min(self._absent_at.values(), default=now)


class DeliveryReporter:
    """The actor that proposes this node's `ReportDelivery`, about twice per delivery interval at most."""

    def __init__(
        self,
        *,
        node: NodeId,
        consensus: Consensus,
        journal: ListItems,
        segments: ListItems,
        losses: Callable[[], int],
        every_s: float,
    ) -> None:
        self._node = node
        self._consensus = consensus
        self._journal, self._segments = journal, segments
        self._every_s = every_s
        self._losses, self._reported_losses = losses, 0
        self._era, self._recorded, self._delivered = 0, _Watermark(), _Watermark()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        while True:
            await trio.sleep(POLL_S)
            with suppress(OSError):  # Delivery reports an unreadable spool.
                if (report := await self.poll()) is not None:
                    losses = self._losses()
                    await carry_out(self._consensus, self._node, report)
                    if load_spool(self._consensus.view, self._node).delivered_until == report.until:
                        self._reported_losses = losses

    async def poll(self) -> ReportDelivery | None:
        """Returns a report if one is due. Raises OSError."""
        consensus = self._consensus
        now, clock = consensus.cluster_time(), load_clock(consensus.view)
        if now is None or clock is None or not consensus.has_lease():  # Without a lease, the journal may be stale.
            return None
        if clock.era != self._era:  # Cluster time was set back, so earlier polls may be dated in the future.
            self._era, self._recorded, self._delivered = clock.era, _Watermark(), _Watermark()
        recorded = self._recorded.advance(now - _IN_FLIGHT_NS, await self._journal())
        until = self._delivered.advance(recorded, await self._segments())
        last = load_spool(consensus.view, self._node)
        is_due = last.era != self._era or until - last.delivered_until >= self._every_s * SECOND / 2
        if until and is_due:
            has_losses = self._losses() > self._reported_losses
            return ReportDelivery(self._node, ClusterTime(until), self._era, math.ceil(self._every_s), has_losses)
        return None
