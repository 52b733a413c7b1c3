"""Ensures that every committed write has an audit record, even if the node that should have recorded it fails.

A write stays in the region's journal until its record is on a disk (`cluster/state_machine/audit/journal.py`). Normally
the node that responded to the caller writes the record and reports that. If no node reports a write, the leader records
it. Both records would have the same event id, so a duplicate is harmless.
"""

from collections.abc import Iterable, Iterator
from typing import Final

import structlog
import trio

from keycluster.cluster.schema.audit.journal import ForgetChanges, load_change
from keycluster.cluster.schema.commands import encode_command, region_caller
from keycluster.cluster.schema.records import Table
from keycluster.cluster.state_machine.audit.journal import FORGOTTEN_MAX
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.errors import KmsError
from keycluster.node.kms.audit.recorder import AuditRecorder
from keycluster.node.kms.audit.spool import RecordNotDurable
from keycluster.node.kms.upkeep.consensus.interface import Consensus
from keycluster.node.kms.upkeep.consensus.proposing import is_final

LOOK_EVERY_S: Final = 5.0
STAND_IN_AFTER_S: Final = 30.0
"""Time after which the leader records an unreported write. Longer than a node needs to respond and report."""
PROPOSAL_S: Final = 5.0
SCANNED: Final = 64
"""Number of journal entries to read before yielding to other tasks."""
BYTES_AT_ONCE: Final = 1 << 20
"""Maximum total size of the entries that one command removes. Each can be 200 kB, and other writes wait meanwhile."""

log = structlog.get_logger(__name__)


class WriteAuditor:
    """The actor that clears the journal of audited writes. It runs on every node.

    It derives its work from the state, so restarts and snapshots don't affect it. Entries are read and removed in row
    order, so those that share a page cost one read and one write.
    """

    def __init__(self, *, node: NodeId, consensus: Consensus, trail: AuditRecorder) -> None:
        self._node = node
        self._consensus = consensus
        self._trail = trail
        self._seen_at: dict[bytes, float] = {}
        """The time at which this node first saw each journal entry, by event id."""
        self._recorded: set[bytes] = set()
        """Events whose records are on this node's disk but haven't been reported to the region."""

    def recorded(self, event: bytes) -> None:
        """Notes that a write's record is on this node's disk."""
        self._recorded.add(event)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Polls the journal until cancelled."""
        task_status.started()
        while True:
            await trio.sleep(LOOK_EVERY_S)
            await self.look()

    async def look(self) -> None:
        """Reports the writes that this node has recorded. On the leader, also records overdue writes."""
        recorded, self._recorded = self._recorded, set()
        sizes, now = await self.journal(), trio.current_time()
        self._seen_at = {event: self._seen_at.get(event, now) for event in sizes}
        done = [event for event in sizes if event in recorded]  # An operator call may not have written anything.
        if await self._report(done, sizes):
            late = now - STAND_IN_AFTER_S
            await self._stand_in((event for event, seen_at in self._seen_at.items() if seen_at <= late), sizes)

    async def journal(self) -> dict[bytes, int]:
        """Returns the size of each journal entry, by event id."""
        sizes: dict[bytes, int] = {}
        after: bytes | None = None
        while rows := self._consensus.view.scan(Table.CHANGES, after=after, limit=SCANNED):
            sizes.update((event, len(row)) for event, row in rows)
            after = rows[-1][0]
            await trio.lowlevel.checkpoint()
        return sizes

    async def _stand_in(self, late: Iterable[bytes], sizes: dict[bytes, int]) -> None:
        for events in _in_commands(late, sizes):
            # A failing spool keeps its records queued, so each poll would add another copy.
            if not await self._is_synced() or self._consensus.leader != self._node:
                return
            if not await is_final(self._consensus):
                return
            changes = {event: change for event in events if (change := load_change(self._consensus.view, event))}
            for event, change in changes.items():
                self._trail.note_change(event, change)
            if not await self._is_synced() or not await self._report(list(changes), sizes):
                return

    async def _is_synced(self) -> bool:
        try:
            await self._trail.kept()
        except RecordNotDurable:
            return False
        return True

    async def _report(self, events: list[bytes], sizes: dict[bytes, int]) -> bool:
        """Reports these writes as audited, and returns whether that was committed. If not, the next poll retries."""
        self._recorded.update(events)
        for some in _in_commands(events, sizes):
            if not await self._forget(some):
                return False
            self._recorded.difference_update(some)
        return True

    async def _forget(self, events: list[bytes]) -> bool:
        command = encode_command(ForgetChanges(tuple(events)), region_caller(self._node))
        with trio.move_on_after(PROPOSAL_S):
            try:
                refusal = (await self._consensus.propose(command)).error()
            except KmsError as error:
                refusal = error
            if refusal is None:
                return True
            log.info("audited writes can't be reported yet", reason=refusal.message)
        return False


def _in_commands(events: Iterable[bytes], sizes: dict[bytes, int]) -> Iterator[list[bytes]]:
    """Splits the events into batches that each fit in one command."""
    some, size = list[bytes](), 0
    for event in events:
        if some and (len(some) == FORGOTTEN_MAX or size + sizes[event] > BYTES_AT_ONCE):
            yield some
            some, size = [], 0
        some.append(event)
        size += sizes[event]
    if some:
        yield some
