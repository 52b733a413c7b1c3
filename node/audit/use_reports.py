"""Tells the region when this node has last used keys, so that GetKeyLastUsage answers the same at every node.

A key's row is renewed at most once a period, however many nodes use the key. So 100,000 keys in constant use cost the
region 28 small rows a second with a period of an hour. A key without a row, and one that wasn't used for longer, is
reported at the next look, of which a period has sixty.

A killed node takes along what it hasn't reported yet. The audit trail has every use.
"""

from collections.abc import Awaitable, Callable
from itertools import islice
from typing import Final

import trio

from keycluster.cluster.schema.commands import NoteKeyUses
from keycluster.cluster.schema.records import load_key_use, region_version
from keycluster.cluster.state_machine.apply_uses import USES_PER_COMMAND_MAX
from keycluster.cluster.types import SECOND, KeyId, NodeId
from keycluster.node.audit.key_uses import KeyUses, Use
from keycluster.node.audit.spool import Spool
from keycluster.node.consensus.interface import ServerConsensus
from keycluster.node.consensus.proposing import carry_out

LOOKS_PER_PERIOD: Final = 60
PAUSE_S: Final = 0.5
"""After each full command: a node reports at most 128 keys a second, which takes each node's store a few percent."""
LAST_REPORT_S: Final = 0.5
"""How long a stopping node reports."""
AT_ONCE_MAX: Final = 16
"""Commands of a stopping node. One sync of the log serves them all."""
HELD_MAX: Final = 100_000
"""Uses that stay noted after a look, some 400 bytes each. The region knows nearly as well when those keys were used."""
KEYS_A_STEP: Final = 64
"""Keys between two steps of the event loop. For each a row may have to be read."""


class KeyUseReporter:
    """One node's. Restarting it loses nothing."""

    def __init__(self, uses: KeyUses, *, node: NodeId, consensus: ServerConsensus, spool: Spool, period_s: int) -> None:
        self._uses = uses
        self._node = node
        self._consensus = consensus
        self._spool = spool
        self._period_s = period_s
        self._known: dict[str, int] = {}
        """For noted keys that aren't due: the time of the last use that the region knows of."""
        self._at_once = trio.CapacityLimiter(AT_ONCE_MAX)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Reports until cancelled."""
        task_status.started()
        while True:
            await trio.sleep(max(1.0, self._period_s / LOOKS_PER_PERIOD))
            await self.look()

    async def look(self) -> None:
        """Reports the keys whose rows are missing or older than a period."""
        await self._report(self._tell_slowly, older_than_s=self._period_s)
        for arn in list(islice(self._uses.noted, max(0, len(self._uses.noted) - HELD_MAX))):
            self._forget(arn)

    async def finish(self) -> None:
        """Reports all that the region doesn't know, as far as there is time: the node is about to stop."""
        with trio.move_on_after(LAST_REPORT_S):
            async with trio.open_nursery() as nursery:

                async def tell_soon(uses: dict[str, Use]) -> bool:
                    nursery.start_soon(self._tell, uses)
                    return True

                await self._report(tell_soon, older_than_s=0)

    async def _report(self, tell: Callable[[dict[str, Use]], Awaitable[bool]], *, older_than_s: int) -> None:
        """Tells of all keys whose rows are older than that, until `tell` returns False."""
        noted = self._uses.noted.copy()
        if not noted:
            return
        await self._spool.finish()  # The region must not name an event that no trail has.
        now = self._consensus.cluster_time()
        if now is None or self._spool.room.trouble or region_version(self._consensus.view) < NoteKeyUses.since:
            return
        due: dict[str, Use] = {}
        for place, (arn, use) in enumerate(noted.items(), start=1):
            if self._is_due(arn, use, until=now - older_than_s * SECOND):
                due[arn] = use
            if len(due) == USES_PER_COMMAND_MAX:
                if not await tell(due):
                    return
                due = {}
            if place % KEYS_A_STEP == 0:
                await trio.lowlevel.checkpoint()
        if due:
            await tell(due)

    def _is_due(self, arn: str, use: Use, *, until: int) -> bool:
        """Whether the last use that the region knows of was at `until` or before, and this one is newer."""
        if self._known.get(arn, 0) > until:
            return False
        row = load_key_use(self._consensus.view, _key_id(arn))  # Another node may have renewed it.
        known = 0 if row is None else row.time
        if use[0] <= known:
            self._is_known(arn, use, known)
            return False
        self._known[arn] = known
        return known <= until

    async def _tell_slowly(self, uses: dict[str, Use]) -> bool:
        is_told = await self._tell(uses)
        if len(uses) == USES_PER_COMMAND_MAX:
            await trio.sleep(PAUSE_S)
        return is_told

    async def _tell(self, uses: dict[str, Use]) -> bool:
        """Returns whether the region knows of these uses."""
        command = NoteKeyUses(tuple((_key_id(arn), self._uses.record(use)) for arn, use in uses.items()))
        async with self._at_once:
            if not await carry_out(self._consensus, self._node, command):
                return False
        for arn, use in uses.items():
            self._is_known(arn, use, use[0])
        return True

    def _is_known(self, arn: str, use: Use, time: int) -> None:
        """The region knows of this use, or of one at `time` that is newer."""
        if self._uses.noted.get(arn) is use:
            self._forget(arn)
        else:
            self._known[arn] = time  # The key was used again meanwhile.

    def _forget(self, arn: str) -> None:
        self._uses.noted.pop(arn, None)
        self._known.pop(arn, None)


def _key_id(arn: str) -> KeyId:
    return KeyId(arn.rpartition("/")[2])
