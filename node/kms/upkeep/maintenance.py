"""Proposes the region's scheduled work: deletions, expiries, rotations and erasures that are due, and a periodic tick.

Every node runs this, but only the leader proposes. The state indexes keys by due time (`Table.DUE`), so the cost
depends on the number of due keys and not on the total.

Each command includes the state that its proposer saw, and `apply` rejects it if that has changed. So nothing is done
twice, even if two nodes both believe they are the leader, or one checks again before its own command is applied. A lost
command is proposed again at the next check.

Due times are in cluster time. A destruction must also be due by the clocks and by running time (decisions/time.md).
"""

from collections.abc import Iterator
from math import inf

import structlog
import trio

from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import Entropy
from keycluster.cluster.schema.accounts.lifecycle import CompleteAccountErasure, EraseAccountRows
from keycluster.cluster.schema.accounts.records import (
    SuspensionRecord,
    are_deletions_paused,
    due_closure,
    keys_of,
    must_outlive_closure,
)
from keycluster.cluster.schema.audit.journal import ChangeRecord
from keycluster.cluster.schema.commands import CommandBody, Outcome, encode_command, region_caller
from keycluster.cluster.schema.iam.services import service_of
from keycluster.cluster.schema.keys.imports import ForgetImportTokens
from keycluster.cluster.schema.keys.lifecycle import CompleteKeyDeletion
from keycluster.cluster.schema.keys.records import DueKind, KeyRecord, due_prefix, load_key, parse_due_row
from keycluster.cluster.schema.keys.rotation import RotateKeyAutomatically
from keycluster.cluster.schema.keys.waiting_periods import wait_left_ns
from keycluster.cluster.schema.multi_region.records import is_primary, is_restoring
from keycluster.cluster.schema.records import Table, decode_record
from keycluster.cluster.schema.region.clock import ClockRecord, CorrectTime, Tick, load_clock
from keycluster.cluster.schema.region.quotas import CountKeys
from keycluster.cluster.schema.region.records import load_region, region_version
from keycluster.cluster.schema.region.voids import load_quarantines
from keycluster.cluster.state_machine import row_charges
from keycluster.cluster.state_machine.accounts.erasure import has_keys, has_rows
from keycluster.cluster.state_machine.accounts.sweep import has_account_sweep
from keycluster.cluster.state_machine.iam.session_rows import needs_cleanup
from keycluster.cluster.state_machine.keys.grants import has_left_grants
from keycluster.cluster.state_machine.keys.imports import expiry_commands
from keycluster.cluster.state_machine.policy_review import needs_recheck
from keycluster.cluster.state_machine.quotas import ALL_COUNTED
from keycluster.cluster.state_machine.region.archive import releasable_keys
from keycluster.cluster.state_machine.region.clock import destruction_held
from keycluster.cluster.state_machine.region.time_correction import corrected_time, needs_sweep
from keycluster.cluster.state_machine.requests import has_expired
from keycluster.cluster.types import SECOND, AccountId, ClusterTime, KeyId, NodeId
from keycluster.cluster.wire.errors import KmsError
from keycluster.node.kms.upkeep.consensus.interface import Consensus
from keycluster.node.kms.upkeep.identity.backing_keys import new_backing_key

LOOK_EVERY_S = 5.0  # A deletion or rotation can be late by up to this much.
COUNTS_MAX = 200  # Maximum number of `CountKeys` commands per check, so that other work isn't starved.
RECHECKS_MAX = 10  # The same for rechecks of policies. Tenants cause them, so they get few: about 2 % of the time.
TICKS_MAX = 100  # Maximum extra ticks per check, while idempotency records expire faster than one tick deletes them.
BATCH = 32  # Commands of one kind proposed at a time, so that maintenance doesn't crowd out callers.
JOURNAL_ROWS = 64  # Rows read before yielding to other tasks.
PROPOSAL_S = 10.0  # Timeout for one command, after which it is left to the next check.

log = structlog.get_logger(__name__)


class Maintenance:
    """Proposes scheduled work. Runs on every node, acts only on the leader, and is safe to restart."""

    def __init__(self, *, node: NodeId, consensus: Consensus, keyring: Keyring, entropy: Entropy) -> None:
        self._node = node
        self._consensus = consensus
        self._keyring = keyring
        self._entropy = entropy
        self._caller = region_caller(node)
        self._resume_after: dict[DueKind, bytes] = {}
        self._erased_after: dict[AccountId, KeyId] = {}
        self._journal_since: float = inf  # The time of the journal's oldest write.

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Checks for due work every `LOOK_EVERY_S` until cancelled."""
        task_status.started()
        while True:
            await trio.sleep(LOOK_EVERY_S)
            await self.look()

    async def look(self) -> None:
        """Proposes a tick, and then all due work in batches. Does nothing on a follower."""
        if not self._leads():
            return
        if not await self._carry_out([Tick()]) and load_quarantines(self._consensus.view):
            await self._carry_out([CountKeys()])  # Running time needs some command's stamp, and a void one has none.
        await self._correct_time()
        await self._forget_requests()
        await self._count_keys()
        await self._recheck_policies()
        await self._read_journal()
        while self._leads() and (commands := self.due()):
            if not await self._carry_out(commands):
                return

    async def _correct_time(self) -> None:
        view, bound = self._consensus.view, self._consensus.status().majority_bound
        region, clock = load_region(view), load_clock(view)
        if region is None or clock is None or bound is None:
            return
        time = corrected_time(region, clock, bound)
        if time is not None and await self._carry_out([CorrectTime(time)]):
            log.warning(
                "cluster time was set back, which ends all sessions and tokens", seconds=(clock.time - time) // SECOND
            )

    async def _forget_requests(self) -> None:
        """Proposes extra ticks until the expired idempotency records are deleted.

        Only ticks delete the records of inactive principals, and a tenant can create any number of principals.
        """
        for _ in range(TICKS_MAX):
            view = self._consensus.view
            clock = load_clock(view)
            if clock is None or not has_expired(view, clock.forgot_until, clock.running_ns):
                return
            if not self._leads() or not await self._carry_out([Tick()]):
                return

    async def _count_keys(self) -> None:
        """Backfills quota counters for rows that predate their quotas, a few thousand rows per check."""
        for _ in range(COUNTS_MAX):
            view = self._consensus.view
            region = load_region(view)
            if region is None:
                return
            if region.counted == ALL_COUNTED and row_charges.is_surveyed(view):
                return
            if not self._leads() or not await self._carry_out([CountKeys()]):
                return

    async def _recheck_policies(self) -> None:
        for _ in range(RECHECKS_MAX):
            if not needs_recheck(self._consensus.view) or not self._leads() or not await self._carry_out([CountKeys()]):
                return

    async def _read_journal(self) -> None:
        """Finds the journal's oldest write, if a closure is due. Later writes can only be newer."""
        view, now = self._consensus.view, self._consensus.cluster_time()
        closures = view.scan(Table.DUE, prefix=due_prefix(DueKind.CLOSURE), limit=1)
        if not closures or now is None or parse_due_row(closures[0][0])[0] > now:
            self._journal_since = -inf  # Unknown, so a closure that falls due meanwhile waits for the next check.
            return
        oldest, after = inf, None
        while rows := view.scan(Table.CHANGES, after=after, limit=JOURNAL_ROWS):
            oldest, after = min(oldest, *(decode_record(row, ChangeRecord).time for _, row in rows)), rows[-1][0]
            await trio.lowlevel.checkpoint()
        self._journal_since = oldest

    def due(self) -> list[CommandBody]:
        """Returns commands for the work that is due now: at most one batch of each kind, most overdue first.

        Returns an empty list if cluster time is unknown.
        """
        now = self._consensus.cluster_time()
        if now is None:
            return []
        ended = [ForgetImportTokens(key.key_id) for _, key in self._due_keys(DueKind.IMPORT_TOKEN, now)]
        view = self._consensus.view
        has_work = (needs_cleanup, needs_sweep, has_left_grants, has_account_sweep)
        has_backlog = any(has(view) for has in has_work) or releasable_keys(view, limit=1)
        ticks = [Tick()] if has_backlog else []  # Each does one batch.
        return [*self._deletions(now), *self._rotations(now), *ended, *ticks]

    def _leads(self) -> bool:
        return self._consensus.leader == self._node

    def _deletions(self, now: ClusterTime) -> Iterator[CommandBody]:
        view = self._consensus.view
        clock, median = load_clock(view), self._consensus.status().median_clock
        if clock is None or median is None or destruction_held(clock):
            return
        now = ClusterTime(min(now, median))
        for at, key in self._due_keys(DueKind.DELETION, now):
            yield CompleteKeyDeletion(key.key_id, at)
        for at, key in self._due_keys(DueKind.EXPIRY, now):
            yield from expiry_commands(key, at, region_version(view))
        yield from self._erasure(clock, now)

    def _erasure(self, clock: ClockRecord, now: ClusterTime) -> list[CommandBody]:
        """Returns the next batch of one account's erasure. Accounts that must wait are skipped, as keys are."""
        view, after = self._consensus.view, self._resume_after.pop(DueKind.CLOSURE, None)
        rows = view.scan(Table.DUE, prefix=due_prefix(DueKind.CLOSURE), after=after, limit=BATCH)
        for row, _ in rows:
            at, account = parse_due_row(row)
            if at > now:
                return []
            # Rule A5. Release 0.7.0 accepted the closure of a service's account.
            closure = None if service_of(view, AccountId(account)) else due_closure(view, clock, AccountId(account))
            if closure and (commands := self._erase(AccountId(account), closure, at)):
                if after is not None:
                    self._resume_after[DueKind.CLOSURE] = after
                return commands
        if len(rows) == BATCH:
            self._resume_after[DueKind.CLOSURE] = rows[-1][0]
        return []

    def _erase(self, account: AccountId, closure: SuspensionRecord, at: ClusterTime) -> list[CommandBody]:
        view = self._consensus.view
        if not has_keys(view, account):
            if has_rows(view, account):
                return [EraseAccountRows(account)]
            # Rule A7. A journalled CreateKey has the key's token, and downtime or a failing spool can keep it for days.
            return [] if self._journal_since < closure.since.time else [CompleteAccountErasure(account)]
        keys = keys_of(view, account, after=self._erased_after.pop(account, None), limit=BATCH)
        doomed = [key for key in keys if not must_outlive_closure(view, key)]
        if len(doomed) < len(keys) == BATCH:
            self._erased_after[account] = keys[-1].key_id
        return [CompleteKeyDeletion(key.key_id, at) for key in doomed]

    def _rotations(self, now: ClusterTime) -> Iterator[CommandBody]:
        region = load_region(self._consensus.view)
        if region is None:
            return
        for _, key in self._due_keys(DueKind.ROTATION, now):
            backing = new_backing_key(
                keyring=self._keyring,
                generation=region.generation,
                entropy=self._entropy,
                account=key.account,
                key_id=key.key_id,
                spec=key.spec,
                usage=key.usage,
                origin=key.origin,
            )
            yield RotateKeyAutomatically(key.key_id, key.current.id, backing)

    def _due_keys(self, kind: DueKind, now: ClusterTime) -> Iterator[tuple[ClusterTime, KeyRecord]]:
        """Yields a batch of due keys, except those that must wait.

        Those stay first in the queue, as do keys whose commands are void. So the next batch starts behind them.
        """
        view, has_skipped = self._consensus.view, False
        after = self._resume_after.pop(kind, None)
        rows = view.scan(Table.DUE, prefix=due_prefix(kind), after=after, limit=BATCH)
        for row, _ in rows:
            at, key_id = parse_due_row(row)
            if at > now:
                return
            key = load_key(view, key_id)
            if key is None:
                continue
            if self._must_wait(kind, at, key):
                has_skipped = True
            else:
                yield at, key
        if len(rows) == BATCH and (has_skipped or after is not None or load_quarantines(view)):
            self._resume_after[kind] = rows[-1][0]

    def _must_wait(self, kind: DueKind, at: ClusterTime, key: KeyRecord) -> bool:
        """Whether due work waits for running time, for its account or, on a primary, for the end of a restore."""
        view = self._consensus.view
        clock = load_clock(view)
        if kind in (DueKind.DELETION, DueKind.EXPIRY) and (clock is None or wait_left_ns(view, clock, key.key_id, at)):
            return True
        if kind is DueKind.DELETION and are_deletions_paused(view, key.account):
            return True
        return kind in (DueKind.ROTATION, DueKind.DELETION) and is_primary(key) and is_restoring(view, key.account)

    async def _carry_out(self, commands: list[CommandBody]) -> bool:
        """Proposes the commands concurrently. Returns whether all succeeded; if not, the next check retries."""
        carried_out: list[CommandBody] = []

        async def one(body: CommandBody) -> None:
            if await self._propose(body):
                carried_out.append(body)

        async with trio.open_nursery() as nursery:
            for body in commands:
                nursery.start_soon(one, body)
        return len(carried_out) == len(commands)

    async def _propose(self, body: CommandBody) -> bool:
        outcome: Outcome | None = None
        with trio.move_on_after(PROPOSAL_S):
            try:
                outcome = await self._consensus.propose(encode_command(body, self._caller))
            except KmsError as refusal:
                log.info("maintenance deferred", command=type(body).__name__, reason=refusal.message)
                return False
        if outcome is None or outcome.error_code is None:
            return outcome is not None
        log.info("maintenance command rejected", command=type(body).__name__, reason=outcome.error_message)
        return False
