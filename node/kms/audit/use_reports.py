"""Reports this node's key uses to the region, so that GetKeyLastUsage returns the same result on every node.

A key's row is updated at most once per period, however many nodes use the key. With a period of an hour, 100,000 keys
in constant use cost the region 28 small rows a second, and as many again for their materials, which are reported like
keys. A key with no row, or with one older than a period, is reported at the next poll; there are 60 polls per period.

A node that is killed loses the uses that it hasn't reported. The audit trail still has every use.
"""

from collections.abc import Awaitable, Callable
from itertools import islice
from typing import Final

import trio

from keycluster.cluster.schema.iam.credentials import load_access_key
from keycluster.cluster.schema.iam.identities import USER_KEY_PREFIX
from keycluster.cluster.schema.keys.last_use import NoteKeyUses, load_key_use
from keycluster.cluster.state_machine.keys.last_use import USES_PER_COMMAND_MAX
from keycluster.cluster.types import SECOND, NodeId
from keycluster.node.kms.audit.key_uses import KeyUses, Use, key_id_in
from keycluster.node.kms.audit.spool import Spool
from keycluster.node.kms.upkeep.consensus.interface import ServerConsensus
from keycluster.node.kms.upkeep.consensus.proposing import carry_out

LOOKS_PER_PERIOD: Final = 60
PAUSE_S: Final = 0.5
"""Pause after each full batch of key uses. It limits a node to reporting 128 keys a second, a few percent of the writes
that a node's store can handle."""
LAST_REPORT_S: Final = 0.5
"""Time limit for the final report of a stopping node."""
AT_ONCE_MAX: Final = 16
"""Maximum concurrent commands from a stopping node. They share one sync of the Raft log."""
HELD_MAX: Final = 100_000
"""Maximum unreported key uses kept in memory after a poll, about 400 bytes each. Dropping more is harmless, because the
region already has a recent time for those keys."""
KEYS_A_STEP: Final = 64
"""Number of keys to check before yielding to other tasks. Each may need a row read."""


class KeyUseReporter:
    """The actor that reports this node's key uses. It is safe to restart."""

    def __init__(self, uses: KeyUses, *, node: NodeId, consensus: ServerConsensus, spool: Spool, period_s: int) -> None:
        self._uses = uses
        self._node = node
        self._consensus = consensus
        self._spool = spool
        self._period_s = period_s
        self._known: dict[str, int] = {}
        """The last use that the region knows of, for keys that have been used but aren't due for a report."""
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
        """Reports as many unreported uses as time allows. Called when the node stops."""
        with trio.move_on_after(LAST_REPORT_S):
            async with trio.open_nursery() as nursery:

                async def tell_soon(uses: dict[str, Use]) -> bool:
                    nursery.start_soon(self._tell, uses)
                    return True

                await self._report(tell_soon, older_than_s=0)

    async def _report(self, tell: Callable[[dict[str, Use]], Awaitable[bool]], *, older_than_s: int) -> None:
        """Passes to `tell`, in batches, the uses of keys whose last-use time in the region is older than
        `older_than_s`. Stops if `tell` returns False."""
        noted = self._uses.noted.copy()
        if not noted:
            return
        await self._spool.finish()  # The region must not refer to an event that is in no trail.
        now = self._consensus.cluster_time()
        if now is None or self._spool.room.trouble:
            return
        due: dict[str, Use] = {}
        for place, (arn, use) in enumerate(noted.items(), start=1):
            if self._known.get(arn, 0) > now:  # Cluster time was set back, and the row with it.
                del self._known[arn]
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
        """Whether the region's last known use of the key is at or before `until`, and this use is newer."""
        if self._known.get(arn, 0) > until:
            return False
        row = load_key_use(self._consensus.view, key_id_in(arn))  # Another node may have updated it.
        if row is None and not self._is_tracked(arn):
            self._forget(arn)
            return False
        known = 0 if row is None else row.time
        if use[0] <= known:
            self._is_known(arn, use, known)
            return False
        self._known[arn] = known
        return known <= until

    def _is_tracked(self, name: str) -> bool:
        """Whether the region stores this last use. Nothing would delete the row of an account's root."""
        if not name.startswith(USER_KEY_PREFIX):
            return True
        key = load_access_key(self._consensus.view, name)
        return key is not None and bool(key.identity or key.operator or key.scope)

    async def _tell_slowly(self, uses: dict[str, Use]) -> bool:
        is_told = await self._tell(uses)
        if len(uses) == USES_PER_COMMAND_MAX:
            await trio.sleep(PAUSE_S)
        return is_told

    async def _tell(self, uses: dict[str, Use]) -> bool:
        """Proposes the uses, and returns whether they were committed."""
        command = NoteKeyUses(tuple((key_id_in(arn), self._uses.record(use)) for arn, use in uses.items()))
        async with self._at_once:
            if not await carry_out(self._consensus, self._node, command):
                return False
        for arn, use in uses.items():
            self._is_known(arn, use, use[0])
        return True

    def _is_known(self, arn: str, use: Use, time: int) -> None:
        """Notes that the region has stored `time` as the key's last use, which is at least as recent as `use`."""
        if self._uses.noted.get(arn) is use:
            self._forget(arn)
        else:
            self._known[arn] = time  # The key was used again meanwhile.

    def _forget(self, arn: str) -> None:
        self._uses.forget(arn)
        self._known.pop(arn, None)
