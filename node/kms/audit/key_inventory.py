"""Records each account's customer managed keys in its trail once a day, so that a bill needs no older records.

Such an *inventory* is a series of records, its *parts*. Writes continue between parts, so each part is dated like a
write: by the newest log entry that it reflects. Only the last part gives the number of parts, and readers ignore an
inventory that lacks any. So nothing about inventories is replicated: a new leader just takes another one.

The leader takes one after midnight UTC, and a new leader once its node has run for ten minutes. An account whose share
of the spool is full gets none that day. The parts have no `resources`, so a search for a key doesn't return them.
"""

from itertools import count
from typing import Any, Final

import trio

from keycluster.cluster.schema.accounts.records import load_suspension
from keycluster.cluster.schema.audit.journal import REGION_ACCOUNT
from keycluster.cluster.schema.iam.services import key_manager
from keycluster.cluster.schema.keys.records import DELETION_STATES, KeyRecord, RotationType, load_key
from keycluster.cluster.schema.limits import DAY
from keycluster.cluster.schema.records import StateReader, Table, account_row
from keycluster.cluster.schema.region.clock import Tick, load_clock, precise_time
from keycluster.cluster.types import SECOND, AccountId, KeyId, NodeId
from keycluster.node.kms.audit.cloudtrail import OPERATORS, REPLICATED
from keycluster.node.kms.audit.recorder import AuditRecorder
from keycluster.node.kms.audit.spool import RecordNotDurable
from keycluster.node.kms.audit.spool_capacity import SpoolCapacity
from keycluster.node.kms.upkeep.consensus.interface import Consensus
from keycluster.node.kms.upkeep.consensus.proposing import carry_out, is_final

LOOK_EVERY_S: Final = 5.0
AFTER_START_S: Final = 600.0
"""A starting node waits this long, or until the next day, so that a crash loop doesn't fill the trail."""
KEYS_PER_PART: Final = 128
"""A part's keys are read without yielding to other tasks."""
PAUSE_S: Final = 0.02
"""The pause after each part, which leaves most of the event loop's time to requests."""


class InventoryRecorder:
    """The actor that takes inventories. It runs on every node, acts only on the leader, and is safe to restart."""

    def __init__(self, *, node: NodeId, consensus: Consensus, trail: AuditRecorder, room: SpoolCapacity) -> None:
        self._node = node
        self._consensus = consensus
        self._trail = trail
        self._room = room
        self._day = 0
        self._done: AccountId | None = None
        """The last account that this node has dealt with on `_day`."""

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Takes due inventories until cancelled."""
        task_status.started()
        waits_until = trio.current_time() + AFTER_START_S
        first = before = self._consensus.cluster_time()
        while True:
            await trio.sleep(LOOK_EVERY_S)
            now = self._consensus.cluster_time()
            # While cluster time stands still, a later write gets a part's time, and readers would take it as included.
            if now is None or now == before:
                continue
            first, before = first or now, now
            if now // DAY != first // DAY or trio.current_time() >= waits_until:
                await self.look()

    async def look(self) -> None:
        """Takes today's remaining inventories. Does nothing on a follower."""
        consensus, now = self._consensus, self._consensus.cluster_time()
        if now is None or consensus.leader != self._node:
            return
        if now // DAY != self._day:
            self._day, self._done = now // DAY, None

        account = _next_account(consensus.view, self._done)
        # An idle region's newest entry may be old, and a file with its date would look overdue for its digest.
        if account is None or self._room.trouble or not await carry_out(consensus, self._node, Tick()):
            return
        while account is not None:
            # While the store is down, calls need the spool's space more. The account's earlier inventory still serves.
            is_skipped = self._room.refusal(account) or not _needs_inventory(consensus.view, account, self._day)
            if not is_skipped and not await self._take(account):
                return
            self._done, account = account, _next_account(consensus.view, account)
            await trio.lowlevel.checkpoint()

    async def _take(self, account: AccountId) -> bool:
        """Records one account's inventory. Returns whether all of it is durable."""
        prefix, after, taken_at = account_row(account), None, ""
        for part in count(1):
            view = self._consensus.view
            clock, rows = (
                load_clock(view),
                view.scan(Table.ACCOUNT_KEYS, prefix=prefix, after=after, limit=KEYS_PER_PART),
            )
            suspension = load_suspension(view, account)
            keys = (load_key(view, KeyId(row.removeprefix(prefix).decode())) for row, _ in rows)
            listed = [_entry(key) for key in keys if key is not None and key_manager(key) == "CUSTOMER"]
            if clock is None or self._consensus.leader != self._node or not await is_final(self._consensus):
                return False

            is_last, taken_at = len(rows) < KEYS_PER_PART, taken_at or precise_time(clock.time)
            details = {"takenAt": taken_at, "part": part, "keys": listed} | ({"parts": part} if is_last else {})
            if suspension is not None and suspension.closes_at is not None:
                details["closing"] = True
            fields = {"eventSource": OPERATORS, "readOnly": True, "responseElements": None}
            shown = {REPLICATED: fields | {"serviceEventDetails": details}}
            self._trail.note_inventory(account, time=clock.time, era=clock.era, shown=shown)
            try:
                await self._trail.kept()
            except RecordNotDurable:
                return False
            await trio.sleep(PAUSE_S)
            if is_last:
                break
            after = rows[-1][0]
        return True


def _needs_inventory(state: StateReader, account: AccountId, day: int) -> bool:
    """An erased account gets a last, empty one. More would keep its trail from ever expiring."""
    closure = load_suspension(state, account)
    return account != REGION_ACCOUNT and (closure is None or closure.erased is None or closure.erased // DAY >= day - 1)


def _next_account(state: StateReader, after: AccountId | None) -> AccountId | None:
    """Returns the next account that has keys or a trail. Even an empty inventory spares a bill the past."""
    last = None if after is None else account_row(after) + b"\xff"
    tables = Table.ACCOUNT_KEYS, Table.AUDIT_CHAINS
    rows = [row for table in tables for row, _ in state.scan(table, after=last, limit=1)]
    return AccountId(min(rows)[: len(REGION_ACCOUNT)].decode()) if rows else None


def _entry(key: KeyRecord) -> dict[str, Any]:
    """Describes a key. Its rotations are those that have an audit record in this region."""
    rotations, shared = [one for one in key.backing_keys if one.rotation is not RotationType.INITIAL], key.multi_region
    if shared is not None and shared.created_index:  # It was created as a replica, with the earlier material.
        rotations = [one for one in rotations if one.created >= key.created]
    if shared is not None and not shared.is_primary:  # A replica records a rotation once the material is current.
        rotations = [one for one in rotations if not one.held]
    return {
        "keyId": key.key_id,
        "created": key.created // SECOND,
        "rotated": sorted(one.created // SECOND for one in rotations),
        "pendingDeletion": key.state in DELETION_STATES,
    }
