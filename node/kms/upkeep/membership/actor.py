"""Reconciles Raft's membership with the member rows. Only the leader acts.

Commands write only rows: a join token admits a node (its row is JOINING), and an operator's removal marks one REMOVING.
Raft's membership follows the rows, one change at a time (`steps.py`). A new node is added as a learner and, if it was
admitted as a voter, promoted once it has caught up. A node marked REMOVING is removed. If the leader dies partway, the
next leader continues from the same rows.

The leader never removes itself. It transfers leadership first (rule L8), and the next leader removes it. While it has
no successor it continues with the other changes, because a newly promoted voter can become the successor.
A switchover (`SetVoters`) takes the same steps, but the previous voters stay as learners.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping, Set
from dataclasses import dataclass, field
from typing import Protocol

import structlog
import trio

from keycluster.cluster.consensus.membership import LEAVING, wanted_voters
from keycluster.cluster.consensus.replica import Replica
from keycluster.cluster.environment import Clock
from keycluster.cluster.leases.successor import members_heard_lately
from keycluster.cluster.raft.errors import RaftError
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.members import MemberRecord, load_members
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.store.state import StateView
from keycluster.cluster.types import FIRST_GENERATION, SECOND, Instant, LogIndex, NodeId
from keycluster.node.kms.upkeep.consensus.table_watcher import TableWatcher
from keycluster.node.kms.upkeep.membership.late_removals import CAUGHT_UP_NS, LateRemovals
from keycluster.node.kms.upkeep.membership.steps import losing_votes, next_membership

LOOK_AGAIN_S = 0.1
REST_S = 5.0  # Longest interval between checks while no change is needed and nothing is applied.
HAND_OVER_AGAIN_NS = 5 * SECOND  # Delay before retrying a failed leadership transfer. Other changes continue.
ARRIVES_NS = 15 * SECOND  # A new node may be silent this long and still be awaited: its process has to start.
CATCHES_UP_NS = 600 * SECOND
"""Time to wait for a new node to catch up after its admission: enough to send a large region's snapshot over a slow
link. A node that takes longer may never be ready."""
log = structlog.get_logger(__name__)


class Pump(Protocol):
    """The signature of `RaftDriver.pump`, which carries out the I/O that the replica requests after an input."""

    def __call__(self) -> None: ...


class CommitHistory:
    """The leader's recent commit indexes, used to decide which members have caught up."""

    def __init__(self) -> None:
        self._noted: deque[tuple[Instant, LogIndex]] = deque()

    def note(self, commit_index: LogIndex, now: Instant) -> None:
        """Records the current commit index. Keeps only the newest of the samples older than `CAUGHT_UP_NS`."""
        self._noted.append((now, commit_index))
        while len(self._noted) > 1 and now - self._noted[1][0] >= CAUGHT_UP_NS:
            self._noted.popleft()

    def index_before(self, now: Instant) -> LogIndex | None:
        """Returns the commit index of at least `CAUGHT_UP_NS` ago, or None if the history is shorter than that."""
        if not self._noted or now - self._noted[0][0] < CAUGHT_UP_NS:
            return None
        return self._noted[0][1]


def is_awaited(*, known_ns: int, admitted_ns_ago: int, heard_ns_ago: int | None) -> bool:
    """Whether to keep waiting for a new node that was admitted as a voter and isn't ready yet.

    `known_ns` is the time since this leader first saw the node. The time since its admission isn't enough, because that
    is measured in cluster time, which may stand still.
    """
    silent_ns = known_ns if heard_ns_ago is None else min(known_ns, heard_ns_ago)
    return max(known_ns, admitted_ns_ago) < CATCHES_UP_NS and silent_ns < ARRIVES_NS


@dataclass(slots=True)
class LeaderState:
    """The membership actor's state for one period of leadership."""

    late: LateRemovals = field(default_factory=LateRemovals)
    commits: CommitHistory = field(default_factory=CommitHistory)
    newcomers: dict[NodeId, Instant] = field(default_factory=dict)
    """Future voters that weren't ready at the last check, with the time when this leader first saw each."""
    handed_over_at: Instant | None = None
    """Time of this leader's last attempt to transfer leadership."""
    rows: Mapping[NodeId, MemberRecord] = field(default_factory=dict)
    rows_at: LogIndex | None = None
    """The applied index at which `rows` was read."""
    changed_at: int = 0
    """The applied index at which `rows` was first read with its present content."""


class MembershipActor:
    """Proposes Raft membership changes. Runs on every node, but acts only on the leader."""

    def __init__(
        self,
        *,
        node: NodeId,
        replica: Replica,
        view: StateView,
        clock: Clock,
        pump: Pump,
        until_leading: Callable[[], Awaitable[None]],
        may_leave: Callable[[MemberRecord, int | None], bool] = lambda member, silent_ns: True,
    ) -> None:
        """`until_leading` returns once this node is the leader. `may_leave` returns whether a node can be removed yet
        (`Departures.may_leave`)."""
        self._may_leave = may_leave
        self._node = node
        self._until_leading = until_leading
        self._replica = replica
        self._view = view
        self._clock = clock
        self._pump = pump
        self._tenure: LeaderState | None = None
        self.alarm = TableWatcher(Table.MEMBERS, Table.CLOCK)
        """Wakes the actor on every command (each updates the clock table), so the commit history has no gaps."""

    def warning(self) -> str | None:
        """Returns a warning that lists delayed removals and their cause, or None. Only the leader reports it."""
        return self._tenure.late.warning if self._tenure is not None else None

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        while True:
            await trio.sleep(LOOK_AGAIN_S)
            if self._replica.core.leader != self._node:
                self._tenure = None
                await self._until_leading()
                continue
            now = self._clock.now()
            tenure = self._tenure = self._tenure or LeaderState()
            tenure.commits.note(self._replica.core.commit_index, now)
            try:
                self._next_change(tenure, now)
            except RaftError as refusal:
                log.debug("membership change deferred", reason=str(refusal))
            if self._is_as_wanted(tenure):
                await self.alarm.wait(REST_S)

    def _is_as_wanted(self, tenure: LeaderState) -> bool:
        membership = self._replica.core.membership
        staying = {node for node, row in tenure.rows.items() if row.state not in LEAVING}
        return (
            tenure.rows_at == self._view.applied_index
            and set(membership.members) == staying
            and set(membership.voters) == wanted_voters(tenure.rows.values()).keys()
        )

    def _next_change(self, tenure: LeaderState, now: Instant) -> None:
        core = self._replica.core
        membership = core.membership
        if core.term_start is None or self._view.applied_index < core.term_start:
            return  # A new leader may not have applied its whole log yet, so its rows may be stale.
        if tenure.rows_at != self._view.applied_index:
            known, tenure.rows = tenure.rows, {member.node: member for member in load_members(self._view)}
            tenure.rows_at = self._view.applied_index
            if tenure.rows != known:
                tenure.changed_at = tenure.rows_at
        rows = tenure.rows
        if not rows.keys() >= set(membership.members):
            return  # The entries that admitted them are committed, but not applied yet.

        before = tenure.commits.index_before(now)
        if before is None:
            return  # The history is too short to tell which members have caught up.
        heard = members_heard_lately(core, now)
        ready = frozenset([self._node, *(node for node in heard if core.progress[node].match >= before)])
        ready -= self._lacking_domain_keys(rows, membership.learners)
        leaving = frozenset(node for node, row in rows.items() if row.state in LEAVING)
        coming = wanted_voters(rows.values()).keys() - set(membership.voters) - ready
        tenure.newcomers = {node: tenure.newcomers.get(node, now) for node in coming}
        awaited = frozenset(node for node in coming if self._is_awaited(rows[node], tenure.newcomers[node], now))
        needed = set(membership.outgoing) | set(membership.voters) - leaving | awaited
        tenure.late.look(leaving & set(membership.members), unready=needed - ready, now=now)

        # Raft allows one membership change at a time.
        is_changing = membership != core.committed_membership or membership.is_joint
        if is_changing or self._replica.membership_change_waits or tenure.late.is_news:
            return
        if self._replica.settled_index < tenure.changed_at:
            return  # The command that changed the rows may still become void.

        # A leader that is about to lose its vote first tries to hand over, and leaves the change to its successor.
        going = losing_votes(rows, ready)
        if self._node not in going or not self._hand_over(ready - going, tenure, now):
            target = next_membership(membership, rows, leader=self._node, ready=ready, awaited=awaited)
            if target is not None and self._may_all_leave(set(membership.members) - set(target.members), rows, now):
                self._replica.propose_membership(target, now)
                self._pump()
                log.info("membership change proposed", voters=target.voters, learners=target.learners)

    def _may_all_leave(self, nodes: Set[NodeId], rows: Mapping[NodeId, MemberRecord], now: Instant) -> bool:
        """Whether all of `nodes` can be removed now. Checks every node, without short-circuiting, so that they all
        start to deliver their remaining audit records."""
        allowed = []
        for node in sorted(nodes):
            progress = self._replica.core.progress.get(node)
            heard_at = None if progress is None else progress.heard_at
            allowed.append(self._may_leave(rows[node], None if heard_at is None else now - heard_at))
        return all(allowed)

    def _lacking_domain_keys(self, rows: Mapping[NodeId, MemberRecord], learners: Iterable[NodeId]) -> set[NodeId]:
        """Returns the learners that may lack a domain key generation.

        If they replaced the current voters, that generation could be lost.
        """
        unregistered = {node for node in learners if not rows[node].hybrid_key}
        region = load_region(self._view) if unregistered else None
        return unregistered if region is not None and region.generation > FIRST_GENERATION else set()

    def _is_awaited(self, newcomer: MemberRecord, known_since: Instant, now: Instant) -> bool:
        time = self._replica.cluster_time(now)
        progress = self._replica.core.progress.get(newcomer.node)
        heard_at = progress.heard_at if progress is not None else None
        return is_awaited(
            known_ns=now - known_since,
            admitted_ns_ago=time - newcomer.admitted if time is not None else 0,
            heard_ns_ago=now - heard_at if heard_at is not None else None,
        )

    def _hand_over(self, fit: Set[NodeId], tenure: LeaderState, now: Instant) -> bool:
        """Tries to transfer leadership to the candidate in `fit` that has the longest log.

        Returns whether a transfer is in progress. Doesn't start one if there is no candidate, or if the last attempt
        was less than `HAND_OVER_AGAIN_NS` ago.
        """
        core = self._replica.core
        successors = [(core.progress[node].match, node) for node in fit if core.membership.is_voter(node)]
        tried_at = tenure.handed_over_at
        may_try = tried_at is None or now - tried_at >= HAND_OVER_AGAIN_NS
        if not core.is_handing_over and successors and may_try:
            tenure.handed_over_at = now
            self._replica.transfer_leadership(max(successors)[1], now)
            self._pump()
        return core.is_handing_over
