"""Sees to it that every committed change has its audit record, whatever became of the node that should have written it.

A change stays in the region's state until its record is on a disk (`cluster/state_machine/journal.py`). The node that
answered the caller has written one, and says so. For a change that nobody speaks up for, the leader writes it. Both
records have the same event id, so it does no harm if both nodes do.
"""

from collections.abc import Iterable, Iterator
from typing import Final

import structlog
import trio

from keycluster.cluster.schema.commands import ForgetChanges, encode_command, region_caller
from keycluster.cluster.schema.records import Table, load_change, region_version
from keycluster.cluster.state_machine.journal import FORGOTTEN_MAX
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.errors import KmsError
from keycluster.node.audit.recorder import AuditRecorder
from keycluster.node.audit.spool import RecordNotDurable
from keycluster.node.consensus.interface import Consensus

LOOK_EVERY_S: Final = 5.0
STAND_IN_AFTER_S: Final = 30.0
"""Longer than a node takes to answer and to say that it did."""
PROPOSAL_S: Final = 5.0
SCANNED: Final = 64
"""Changes that are read in one turn of the event loop."""
BYTES_AT_ONCE: Final = 1 << 20
"""Of the changes in one command. Each may have brought 200 kB along, and whoever changes something meanwhile waits."""

log = structlog.get_logger(__name__)


class WriteAuditor:
    """Runs at every node. It finds in the state what is left to do, so a restart or a snapshot changes nothing.

    Changes are read and forgotten in the order of their rows. Those that share a page then cost one read and one write.
    """

    def __init__(self, *, node: NodeId, consensus: Consensus, trail: AuditRecorder) -> None:
        self._node = node
        self._consensus = consensus
        self._trail = trail
        self._seen_at: dict[bytes, float] = {}
        """Changes in the state, by event id, and since when this node knows of them."""
        self._recorded: set[bytes] = set()
        """Events whose records are on this node's disk, and that the region wasn't told of."""

    def recorded(self, event: bytes) -> None:
        """This node has the change's record on its disk."""
        self._recorded.add(event)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Looks now and then, until cancelled."""
        task_status.started()
        while True:
            await trio.sleep(LOOK_EVERY_S)
            await self.look()

    async def look(self) -> None:
        """Reports what this node has recorded. The leader records what nobody has reported for too long."""
        recorded, self._recorded = self._recorded, set()
        if region_version(self._consensus.view) < ForgetChanges.since:
            return
        sizes, now = await self._find(), trio.current_time()
        self._seen_at = {event: self._seen_at.get(event, now) for event in sizes}
        done = [event for event in sizes if event in recorded]  # An operator's call may have changed nothing.
        if await self._report(done, sizes):
            late = now - STAND_IN_AFTER_S
            await self._stand_in((event for event, seen_at in self._seen_at.items() if seen_at <= late), sizes)

    async def _find(self) -> dict[bytes, int]:
        """The changes in the state, each with its size."""
        sizes: dict[bytes, int] = {}
        after: bytes | None = None
        while rows := self._consensus.view.scan(Table.CHANGES, after=after, limit=SCANNED):
            sizes.update((event, len(row)) for event, row in rows)
            after = rows[-1][0]
            await trio.lowlevel.checkpoint()
        return sizes

    async def _stand_in(self, late: Iterable[bytes], sizes: dict[bytes, int]) -> None:
        for events in _in_commands(late, sizes):
            if self._consensus.leader != self._node:
                return
            changes = {event: change for event in events if (change := load_change(self._consensus.view, event))}
            for event, change in changes.items():
                self._trail.note_change(event, change)
            try:
                await self._trail.kept()
            except RecordNotDurable:
                return
            if not await self._report(list(changes), sizes):
                return

    async def _report(self, events: list[bytes], sizes: dict[bytes, int]) -> bool:
        """Returns whether the region knows that these are on record. If not, the next look tries again."""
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
            log.info("changes on record can't be reported yet", reason=refusal.message)
        return False


def _in_commands(events: Iterable[bytes], sizes: dict[bytes, int]) -> Iterator[list[bytes]]:
    """The events in parts, each as large as one command may be."""
    some, size = list[bytes](), 0
    for event in events:
        if some and (len(some) == FORGOTTEN_MAX or size + sizes[event] > BYTES_AT_ONCE):
            yield some
            some, size = [], 0
        some.append(event)
        size += sizes[event]
    if some:
        yield some
