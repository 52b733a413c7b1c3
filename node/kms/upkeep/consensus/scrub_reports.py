"""Tells the region once a member's files have no trace of deleted keys, for the evidence of erasure (rule A7)."""

from collections.abc import Callable
from typing import Final

import trio

from keycluster.cluster.environment import Disk
from keycluster.cluster.schema.region.copies import ReportScrub, scrubbed_index
from keycluster.cluster.types import LogIndex, NodeId
from keycluster.node.kms.upkeep.consensus.interface import Consensus
from keycluster.node.kms.upkeep.consensus.proposing import carry_out
from keycluster.node.kms.upkeep.data_directory import Stores

RETRY_S: Final = 5.0


class ScrubReporter:
    """Reports each rewrite of both stores (`store_checks.py`), once the files beside them are clean too."""

    def __init__(
        self, *, node: NodeId, consensus: Consensus, stores: Stores, disk: Disk, are_wals_scrubbed: Callable[[], bool]
    ) -> None:
        self._node = node
        self._consensus = consensus
        self._stores = stores
        self._disk = disk
        self._are_wals_scrubbed = are_wals_scrubbed
        self._rewritten = LogIndex(0)
        self._has_news = trio.Event()

    def note_rewrite(self, index: LogIndex) -> None:
        """Both stores were rewritten after the deletions up to `index`, and their WALs are scheduled for a scrub."""
        self._rewritten = index
        self._has_news.set()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        while True:
            while self._rewritten > scrubbed_index(self._consensus.view, self._node):
                await trio.sleep(RETRY_S)
                await self._report(self._rewritten)
            self._has_news = trio.Event()
            await self._has_news.wait()

    async def _report(self, index: LogIndex) -> None:
        if not self._consensus.may_serve():
            return
        # The WALs have the old pages until their scrub, and a snapshot or a backup may predate the deletions.
        if self._are_wals_scrubbed() and not await self._disk.run(self._has_copies):
            await carry_out(self._consensus, self._node, ReportScrub(self._node, index))

    def _has_copies(self) -> bool:
        return not {path.name for path in self._stores.leftovers}.isdisjoint(self._disk.list(self._stores.folder))
