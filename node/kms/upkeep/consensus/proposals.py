"""Takes a command to the leader and through the log, and returns its outcome to the caller.

Any node accepts a command. The leader proposes it, and any other node forwards it to the leader. While no leader is
known or reachable, the node holds the command for as long as an election can take. After that this node may be the one
that is partitioned, so the caller is told to try another.

If leadership changes while a command is in flight, it is unknown whether the command was committed. So it is sent again
to the new leader with the same request id: `apply` executes it once and returns the stored outcome for a duplicate.

Only the leader releases an outcome, and only once every node that may serve has applied the command (rule L5). This
includes errors from `apply`, because they reveal something about the state.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from math import inf
from pathlib import Path

import trio

from keycluster.cluster.backoff import Backoff
from keycluster.cluster.cluster_time import NoClusterTime
from keycluster.cluster.consensus.peer_messages import Forward, ForwardReply
from keycluster.cluster.consensus.pending import PendingProposals, PendingReads
from keycluster.cluster.consensus.replica import Replica
from keycluster.cluster.environment import Clock, Entropy
from keycluster.cluster.leases.successor import best_successor
from keycluster.cluster.marks import Mark
from keycluster.cluster.raft.errors import HandingOver, NotLeader, ProposalsFull
from keycluster.cluster.raft.messages import Entry
from keycluster.cluster.schema.commands import Outcome, caller_of
from keycluster.cluster.schema.iam.credentials import load_access_key
from keycluster.cluster.state_machine.voiding import VOID
from keycluster.cluster.store.state import StateView
from keycluster.cluster.types import ClusterTime, Instant, LogIndex, NodeId, RunningTime, Term
from keycluster.cluster.versions import Versions
from keycluster.cluster.wire.errors import (
    ConflictException,
    LimitExceededException,
    ThrottlingException,
    ValidationException,
)
from keycluster.node.common.concurrency.actors import Mailbox, PendingReply
from keycluster.node.common.concurrency.quota import THROTTLED_TEXT, AccountQuota
from keycluster.node.kms.upkeep.consensus.command_cost import cost_of
from keycluster.node.kms.upkeep.consensus.commit_delay import CommitDelay
from keycluster.node.kms.upkeep.consensus.disk_space import NO_ROOM_TEXT
from keycluster.node.kms.upkeep.consensus.interface import MemberStatus, NoLeader, NoSpaceForCopy, StateCache, StateCopy
from keycluster.node.kms.upkeep.consensus.state_applier import Touched
from keycluster.node.kms.upkeep.consensus.void_backoff import VoidBackoff, VoidSuspects
from keycluster.node.kms.upkeep.consensus.write_queues import WAIT_S_MAX, AccountWriteQueues, line_of, share_of

_FOR_FORMER = Mark("a reply to a forwarded command comes for the node's former process", within=("region",))

_NO_ROOM = Mark("a leader refuses growth because disks are nearly full", within=("region",))

# Callers are throttled beyond these limits. One account may use only a share of each
# (`node/common/concurrency/quota.py`).
WAITING_MAX = 4096  # Commands in flight from this node's callers; on the leader, also those from all nodes in its log.
WAITING_BYTES_MAX = 64 * 1024 * 1024  # Total size of the commands in flight from this node's callers.
FORWARD_AGAIN_S = 5.0  # Timeout for a reply that a full outbox dropped. A broken stream is noticed immediately.
NUMBER_BYTES = 7  # Small enough that counting up from a random start stays within 64 bits.
HELD_S_MAX = 3.0  # Several times as long as an election and the first lease take.
TRY_AGAIN_FIRST_S = 0.03  # First retry delay while leadership is being transferred or the new leader is unknown.
TRY_AGAIN_LONGEST_S = 0.25  # All waiting commands retry at this interval, and must not keep the event loop busy.
UNITS_A_COMMAND = 4
"""The leader's limit on the total cost of queued and in-flight commands is this many units (`command_cost.py`) times
`WAITING_MAX`. It is generous because throttled clients retry, which costs more than queueing."""


class ProposalFailure(Enum):
    """The reason why an attempt to propose a command produced no outcome."""

    MOVED = "leadership moved: the command may or may not be committed"
    THROTTLED = "too many commands under way: it is in no log"
    NO_ROOM = "the region's disks are nearly full: it is in no log"
    UNREACHABLE = "there is no way from here to the leader, or it is full: it was not sent"


Deliver = Callable[[Outcome | ProposalFailure], None]
CopyState = Callable[[Path], Awaitable[StateCopy]]


@dataclass(frozen=True, slots=True)
class _Forwarded:
    """A command that was forwarded to `leader`. Only that node's reply counts."""

    leader: NodeId
    ask: PendingReply[Outcome | ProposalFailure]


@dataclass(frozen=True, slots=True)
class ProposalsStatistics:
    """The amount of pending work on this node, for metrics and tests."""

    under_way: int
    """Commands in flight from this node's own callers."""
    under_way_bytes: int
    forwarded: int
    queued: int
    proposed: int
    """Total cost units of the commands in the queue or in the log, which count against their accounts' quotas."""
    in_log: int
    """On the leader, commands from all nodes that are proposed but not yet acknowledged."""
    reads: int
    """Number of log indexes for which reads are waiting."""


class Proposals:
    """Implements `Consensus` on top of Raft."""

    def __init__(
        self,
        *,
        node: NodeId,
        replica: Replica,
        view: StateView,
        clock: Clock,
        entropy: Entropy,
        send: Callable[[NodeId, Forward | ForwardReply], bool],
        pump: Callable[[], None],
        warnings: Callable[[], tuple[str, ...]] = tuple,
        versions: Callable[[], Mapping[NodeId, Versions]] = dict,
        may_grow: Callable[[], bool] = lambda: True,
        copy_state: CopyState | None = None,
        waiting_max: int = WAITING_MAX,
        waiting_bytes_max: int = WAITING_BYTES_MAX,
    ) -> None:
        """`send` returns False if the message can't be sent. `pump` processes the replica's outputs. `may_grow` returns
        whether the region's disks have space for more data."""
        self._node = node
        self._replica = replica
        self._view = view
        self._clock = clock
        self._send = send
        self._pump = pump
        self._warnings = warnings
        self._versions = versions
        self._may_grow = may_grow
        self._copy_state = copy_state
        self._caches: list[StateCache] = []
        # Doubled to allow for the operators' reserve.
        self._queue: Mailbox[tuple[bytes, Deliver]] = Mailbox(capacity=2 * waiting_max)
        self._lines = AccountWriteQueues[tuple[bytes, Deliver]](
            self._queue.tell, keeps_pace=lambda: replica.core.leader == node
        )
        self._proposed = AccountQuota(UNITS_A_COMMAND * waiting_max)  # Cost of the commands in the queue or in the log.
        self._in_log = PendingProposals[Deliver, Outcome]()
        self._forwarded: dict[int, _Forwarded] = {}
        # Start at a random number, because a leader may still reply to forwards from this node's previous process.
        self._number = self._number_first = int.from_bytes(entropy.random_bytes(NUMBER_BYTES), "big")
        self._under_way = AccountQuota(waiting_max)
        self._under_way_bytes = AccountQuota(waiting_bytes_max)
        self._all_done = trio.Event()
        self._retires = False
        self.asked_at = clock.now()
        """Time of this process's last lease check (`may_serve`), which tells whether the node is idle."""
        self._leadership: tuple[NodeId | None, Term] = (replica.core.leader, replica.core.term)
        self._leadership_moved = trio.Event()
        self._leader_watchers: list[Callable[[], None]] = []
        self._entry_watchers: list[Callable[[Sequence[Entry]], None]] = []
        self._serves_until = replica.serve_until
        self.last_lease_expiry = Instant(0)
        self._lapses = 0
        self._reads = PendingReads(trio.Event)
        self._void_backoff = VoidBackoff()
        self._suspects = VoidSuspects()

    def statistics(self) -> ProposalsStatistics:
        return ProposalsStatistics(
            under_way=self._under_way.count,
            under_way_bytes=self._under_way_bytes.count,
            forwarded=len(self._forwarded),
            queued=len(self._queue),
            proposed=self._proposed.count,
            in_log=len(self._in_log.by_index),
            reads=len(self._reads.by_index),
        )

    @property
    def view(self) -> StateView:
        return self._view

    @property
    def leader(self) -> NodeId | None:
        return self._replica.core.leader

    def watch_leader(self, callback: Callable[[], None]) -> None:
        self._leader_watchers.append(callback)

    def watch_entries(self, callback: Callable[[Sequence[Entry]], None]) -> None:
        self._entry_watchers.append(callback)

    def may_serve(self) -> bool:
        # Always read the clock: servers rely on this to detect a machine suspend (`suspension.py`).
        self.asked_at = now = self._clock.now()
        return not self._retires and self._replica.may_serve(now)

    def cluster_time(self) -> ClusterTime | None:
        return self._replica.cluster_time(self._clock.now())

    @property
    def running_time(self) -> RunningTime:
        return self._replica.running_time

    @property
    def settled_index(self) -> LogIndex:
        return self._replica.settled_index

    async def settled(self, index: LogIndex) -> None:
        if self._replica.settled_index < index:
            await self._reads.waiter_at(index).wait()

    def has_lease(self) -> bool:
        return not self._retires and self._replica.may_serve(self._clock.now())

    async def copy_state(self, path: Path) -> StateCopy:
        if self._copy_state is None:
            raise NoSpaceForCopy
        return await self._copy_state(path)

    def subscribe(self, cache: StateCache) -> None:
        self._caches.append(cache)

    def invalidate(self, touched: Touched) -> None:
        """Invalidates the changed rows in all caches. Called before the replica reports the change as applied."""
        for cache in self._caches:
            cache.invalidate(touched)

    def clear(self) -> None:
        for cache in self._caches:
            cache.clear()

    def status(self) -> MemberStatus:
        now, core = self._clock.now(), self._replica.core
        return MemberStatus(
            leader=core.leader,
            term=core.term,
            settled_index=self._replica.settled_index,
            serving=self._replica.may_serve(now),
            cluster_time=self._replica.cluster_time(now),
            lease_holders=tuple(self._replica.holders(now)),
            warnings=self._warnings(),
            versions=self._versions(),
            lapses=self._lapses,
            median_clock=self._replica.median_clock(now),
            majority_bound=self._replica.majority_bound(now),
        )

    def transfer_leadership(self, to: NodeId | None) -> None:
        core, now = self._replica.core, self._clock.now()
        if core.leader != self._node:
            remedy = f"send the request to {core.leader}" if core.leader else "there is none now, so retry later"
            raise ConflictException(f"This node is not the leader; {remedy}.")
        target = to or best_successor(core, now)
        if target is None or target not in core.membership.voters:  # The core refuses a departing voter too.
            reason = "no other voter is available" if target is None else f"{target} is not a voter"
            raise ValidationException(f"Can't transfer leadership: {reason}.")
        if target == self._node:
            return
        try:
            self._replica.transfer_leadership(target, now)
        except HandingOver as transfer:
            raise ConflictException(f"The leadership is already being transferred {transfer}; retry later.") from None
        self._pump()

    async def propose(self, command: bytes) -> Outcome:
        if self._void_backoff.is_paused(command):
            await trio.lowlevel.checkpoint()
            return VOID
        holder = self._enter(self._under_way, command)
        try:
            bytes_holder = self._enter(self._under_way_bytes, command, len(command))
            try:
                return await self._propose_until_done(command)
            finally:
                self._under_way_bytes.leave(bytes_holder, len(command))
        finally:
            self._under_way.leave(holder)
            if not self._under_way.count:
                self._all_done.set()
                self._all_done = trio.Event()

    def _enter(self, quota: AccountQuota, command: bytes, amount: int = 1) -> str:
        """Charges a command to its account's quota. If that quota is used up and the caller is an operator, charges the
        capacity reserved for operators.

        Returns the quota holder to pass to `quota.leave`.
        """
        caller = caller_of(command)
        account = "" if caller is None else share_of(caller)
        try:
            return quota.enter(account, amount)
        except ThrottlingException:
            record = None if caller is None else load_access_key(self._view, caller.access_key_id)
            if record is None or not record.has_reserve:
                raise
            return quota.enter(account, amount, operator=record.access_key_id)

    async def _propose_until_done(self, command: bytes) -> Outcome:
        backoff = Backoff(first_s=TRY_AGAIN_FIRST_S, longest_s=TRY_AGAIN_LONGEST_S)
        may_be_made = False  # If true, the command may be committed, so no error may imply that nothing was written.
        gives_up_at = inf
        while True:
            leader, moved = await self._who_leads(), self._leadership_moved
            result = await (self._propose_here(command) if leader == self._node else self._forward(leader, command))
            if isinstance(result, Outcome):
                if result == VOID:
                    self._void_backoff.voided(command)
                return result
            if result is ProposalFailure.THROTTLED and not may_be_made:
                raise ThrottlingException(THROTTLED_TEXT)
            if result is ProposalFailure.NO_ROOM and not may_be_made:
                raise LimitExceededException(NO_ROOM_TEXT)
            may_be_made |= result is ProposalFailure.MOVED
            if result is not ProposalFailure.UNREACHABLE:
                gives_up_at = inf
            elif trio.current_time() >= gives_up_at:
                raise NoLeader
            else:
                gives_up_at = min(gives_up_at, trio.current_time() + HELD_S_MAX)
            with trio.move_on_after(backoff.take()):
                await moved.wait()
                backoff.reset()

    async def _who_leads(self) -> NodeId:
        """Waits for a leader to be known, and for a state that this release serves. Raises `NoLeader` after
        `HELD_S_MAX`."""
        replica = self._replica
        if replica.core.leader is None or replica.has_old_state:
            with trio.move_on_after(HELD_S_MAX):
                while replica.core.leader is None or replica.has_old_state:
                    await self._leadership_moved.wait()
        leader = replica.core.leader
        if leader is None or replica.has_old_state:
            raise NoLeader
        return leader

    def wake_held_commands(self) -> None:
        self._leadership_moved.set()
        self._leadership_moved = trio.Event()

    async def _propose_here(self, command: bytes) -> Outcome | ProposalFailure:
        ask = PendingReply[Outcome | ProposalFailure]()
        self._enqueue(command, ask.answer)
        return await ask.wait()

    async def _forward(self, leader: NodeId, command: bytes) -> Outcome | ProposalFailure:
        self._number += 1
        number, ask = self._number, PendingReply[Outcome | ProposalFailure]()
        self._forwarded[number] = _Forwarded(leader, ask)
        try:
            if not self._send(leader, Forward(number, command)):
                return ProposalFailure.UNREACHABLE
            with trio.move_on_after(FORWARD_AGAIN_S):
                return await ask.wait()
            return ProposalFailure.MOVED
        finally:
            del self._forwarded[number]

    async def retire(self) -> None:
        """Stops serving, and returns once all of this node's commands in flight have completed."""
        self._retires = True
        while self._under_way.count:
            await self._all_done.wait()

    def resume(self) -> None:
        """Lets this node serve again after `retire`."""
        self._retires = False

    def _enqueue(self, command: bytes, deliver: Deliver) -> None:
        cost = cost_of(command, self._view, is_suspect=self._suspects.includes(command))
        if cost.grows and not self._may_grow():
            _NO_ROOM.hit()
            deliver(ProposalFailure.NO_ROOM)
            return
        try:
            holder = self._enter(self._proposed, command, cost.units)
        except ThrottlingException:
            deliver(ProposalFailure.THROTTLED)
            return
        line = line_of(holder, command, operators=cost.operators)
        if self._lines.wait_of(line) > WAIT_S_MAX:
            self._proposed.leave(holder, cost.units)
            deliver(ProposalFailure.THROTTLED)
            return

        def leave_and_deliver(result: Outcome | ProposalFailure) -> None:
            self._proposed.leave(holder, cost.units)
            self._lines.leave(line, cost.units)
            if result is VOID:
                self._suspects.add(command)
            deliver(result)

        self._lines.enter(line, cost.units, (command, leave_and_deliver))

    async def this_leads(self) -> None:
        """Returns once this node is the leader."""
        while self._replica.core.leader != self._node:
            await self._leadership_moved.wait()

    async def another_leads(self) -> None:
        """Returns once another node is known to be the leader."""
        while self._replica.core.leader in (None, self._node):
            await self._leadership_moved.wait()

    def take_forward(self, sender: NodeId, forward: Forward) -> None:
        """Handles a command that another node forwarded. The reply is sent on this node's own stream to that node."""

        def deliver(result: Outcome | ProposalFailure) -> None:
            outcome = result if isinstance(result, Outcome) else None
            throttled, no_room = result is ProposalFailure.THROTTLED, result is ProposalFailure.NO_ROOM
            self._send(sender, ForwardReply(forward.number, outcome, throttled, no_room))

        if self._replica.core.leader == self._node:
            self._enqueue(forward.command, deliver)
        else:
            deliver(ProposalFailure.MOVED)

    def take_reply(self, sender: NodeId, reply: ForwardReply) -> None:
        """Handles the reply to a forwarded command. A late reply has no waiting caller and is dropped."""
        forwarded = self._forwarded.get(reply.number)
        if forwarded is None or forwarded.leader != sender:
            if not self._number_first < reply.number <= self._number:
                _FOR_FORMER.hit()
            return
        if reply.outcome is not None:
            forwarded.ask.answer(reply.outcome)
        elif reply.no_room:
            forwarded.ask.answer(ProposalFailure.NO_ROOM)
        else:
            forwarded.ask.answer(ProposalFailure.THROTTLED if reply.throttled else ProposalFailure.MOVED)

    def peer_lost(self, peer: NodeId) -> None:
        """Retries the commands that were forwarded to `peer`, since they or their replies may be lost."""
        for forwarded in self._forwarded.values():
            if forwarded.leader == peer:
                forwarded.ask.answer(ProposalFailure.MOVED)

    async def keep_pace(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Releases rate-limited commands when they are due (`write_queues.py`)."""
        task_status.started()
        await self._lines.run()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Proposes queued commands in batches, so that concurrent ones share an append and a sync."""
        batches = CommitDelay(self._queue, in_flight=lambda: len(self._in_log.by_index))
        task_status.started()
        while True:
            batch = await batches.next_batch()
            commands = [command for command, _ in batch]
            try:
                first = self._replica.propose(commands, self._clock.now(), self._clock.wall())
            except ProposalsFull:
                self._fail(batch, ProposalFailure.THROTTLED)
                continue
            except NotLeader, HandingOver, NoClusterTime:
                self._fail(batch, ProposalFailure.MOVED)
                continue
            term = self._replica.core.term
            for offset, (_, deliver) in enumerate(batch):
                self._in_log.proposed(LogIndex(first + offset), term, deliver)
            self._pump()

    @staticmethod
    def _fail(batch: Sequence[tuple[bytes, Deliver]], failure: ProposalFailure) -> None:
        for _, deliver in batch:
            deliver(failure)

    def state_moved(self, entries: Sequence[Entry], outcomes: Sequence[Outcome | None], touched: Touched) -> None:
        """Notifies the watchers of entries, and records the outcomes of this node's proposals.

        Retries a command whose entry was overwritten in another term.
        """
        for callback in self._entry_watchers:
            callback(entries)
        if not self._in_log.by_index:
            return
        for entry, outcome in zip(entries, outcomes, strict=True):
            deliver = self._in_log.applied(entry.index, entry.term, outcome)
            if deliver is not None:
                deliver(ProposalFailure.MOVED)

    def state_replaced(self) -> None:
        """Called after a snapshot is installed. This node is then no longer the leader, so its commands are retried."""
        self._fail_all()

    def stepped(self) -> None:
        """Called after the replica has handled an input: the leader, the term or `settled_index` may have changed."""
        leadership = (self._replica.core.leader, self._replica.core.term)
        if leadership != self._leadership:
            self._leadership = leadership
            self._fail_all()
            for forwarded in self._forwarded.values():
                forwarded.ask.answer(ProposalFailure.MOVED)
            self._lines.hurry()
            for callback in self._leader_watchers:
                callback()
            self.wake_held_commands()
        if self._in_log.by_index:
            for _, deliver, outcome in self._in_log.release(self._replica, self._clock.now()):
                deliver(outcome)
        if self._reads.by_index:
            for settled in self._reads.release(self._replica.settled_index):
                settled.set()
        if self._replica.serve_until != self._serves_until:
            if self._serves_until is not None and self._clock.now() >= self._serves_until:
                self._lapses += 1
            self._serves_until = self._replica.serve_until
        expiry = self._serves_until
        if expiry is not None and expiry != self.last_lease_expiry and self._replica.may_serve(self._clock.now()):
            self.last_lease_expiry = expiry

    def _fail_all(self) -> None:
        """Retries all commands that this node proposed as leader: they may or may not be committed."""
        for deliver in self._in_log.leadership_lost():
            deliver(ProposalFailure.MOVED)
