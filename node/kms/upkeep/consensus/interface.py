"""The interface between consensus and the rest of a node (design.md, "Consensus").

Callers use it to propose a command, read the applied state, check whether this node may serve, and wait until the state
they read is applied on every node that may serve. `node/kms/upkeep/consensus/proposals.py` implements it on top of
`node/kms/upkeep/consensus/raft_driver.py`. `node/kms/processes/consensus_proxy.py` implements it for request servers in
other processes.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from keycluster.cluster.raft.messages import Entry, SnapshotMeta
from keycluster.cluster.rerun import RerunHandler
from keycluster.cluster.schema.commands import Outcome
from keycluster.cluster.store.state import StateView
from keycluster.cluster.types import ClusterTime, Instant, LogIndex, NodeId, RunningTime, Term, WallTime
from keycluster.cluster.versions import Versions
from keycluster.cluster.wire.errors import DependencyTimeoutException


class NotSettledYet(RerunHandler):
    """The response would depend on entries that another serving node may not have applied yet.

    Read the state again once every serving node has applied `index`.
    """

    def __init__(self, index: LogIndex) -> None:
        super().__init__(f"log entry {index} is not settled yet")
        self.index = index


class NoLeader(DependencyTimeoutException):
    """This node hasn't known or reached a leader for longer than an election takes. Another node may succeed."""

    def __init__(self) -> None:
        super().__init__("This node can't reach a leader. Try another node of the region.")


class NoSpaceForCopy(Exception):
    """Raised if a copy of the state would fill this node's disk."""


class StateCache(Protocol):
    """A cache of values derived from rows. It is invalidated atomically with each change becoming visible (rule L5)."""

    def invalidate(self, touched: Iterable[tuple[int, bytes]]) -> None:
        """Drops the values derived from these rows, given as (table, key), which were written or deleted."""
        ...

    def clear(self) -> None:
        """Drops all values, because the whole state was replaced."""
        ...


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """This node's view of the region's consensus, for status reports."""

    leader: NodeId | None
    term: Term
    settled_index: LogIndex
    serving: bool
    cluster_time: ClusterTime | None
    lease_holders: tuple[NodeId, ...]
    """On the leader, the other members that hold a lease, for which writes must wait."""
    warnings: tuple[str, ...]
    versions: Mapping[NodeId, Versions]
    """The versions supported by this node and by each connected member."""
    lapses: int = 0
    """Number of times since startup that this node's lease expired before it was renewed."""
    median_clock: WallTime | None = None
    majority_bound: WallTime | None = None
    """On the leader, the earliest time that a majority's clocks haven't passed."""


class ServerConsensus(Protocol):
    """The consensus interface available to a request server, in any of the node's processes.

    Methods that wait have no timeout: the caller sets one (`trio.move_on_after`).
    """

    @property
    def view(self) -> StateView:
        """The applied state at one index. It advances together with the caches, and only between event loop steps."""
        ...

    def may_serve(self) -> bool:
        """Whether this node may serve a request now (rules L3 and L4).

        This reads the clock, so call it after the request has arrived and before reading the state.
        """
        ...

    @property
    def last_lease_expiry(self) -> Instant:
        """The expiry of the last lease under which this process could serve, or 0. It identifies that lease, which may
        have been dropped early, so only `may_serve` permits a request."""
        ...

    def cluster_time(self) -> ClusterTime | None:
        """Returns cluster time, or None if this node hasn't received it recently.

        A node whose own clock is too far off still knows cluster time, but stops serving because of the difference.
        """
        ...

    @property
    def running_time(self) -> RunningTime:
        """The total time that the region has had a leader, as of the newest applied command. Callers' commands carry it
        as their timestamp."""
        ...

    async def propose(self, command: bytes) -> Outcome:
        """Proposes a command and returns its outcome once every node that may serve has applied it (rule L5).

        While there is no leader, the command is held for a few seconds. After a leader change it is sent again. This is
        safe: a caller's command has a request id and is executed once, and the region's own commands are idempotent.

        Raises ThrottlingException if too many commands are in flight, in which case nothing was written. Raises
        `NoLeader` if no leader can be reached, in which case a lost leader may still have executed the command.
        """
        ...

    @property
    def settled_index(self) -> LogIndex:
        """The highest index known to be applied on every node that may serve (rule L10). Never decreases."""
        ...

    async def settled(self, index: LogIndex) -> None:
        """Returns when every node that may serve has applied up to `index` (rule L10)."""
        ...

    def subscribe(self, cache: StateCache) -> None:
        """Registers `cache` to be notified of every later state change."""
        ...


@dataclass(frozen=True, slots=True)
class StateCopy:
    """Describes a verified snapshot file.

    The size and the checksums are taken before the verification, so that they describe what was verified. If the size
    were taken later, a file that had lost whole parts in between would still match its checksums.
    """

    snapshot: SnapshotMeta
    size: int
    checksums: tuple[bytes, ...]
    """The SHA-256 of each part of the file (`node/kms/upkeep/backup/format.py`)."""


class Consensus(ServerConsensus, Protocol):
    """The full consensus interface, available in the member process."""

    @property
    def leader(self) -> NodeId | None:
        """The current leader, or None if this node doesn't know of one."""
        ...

    def has_lease(self) -> bool:
        """Like `may_serve`, but for periodic work: it doesn't count as a request, so an idle node stays idle."""
        ...

    def watch_leader(self, callback: Callable[[], None]) -> None:
        """Registers `callback` to be called after every later change of the leader or the term."""
        ...

    def watch_entries(self, callback: Callable[[Sequence[Entry]], None]) -> None:
        """Registers `callback` to be called with every later batch of entries, once the view shows their effects."""
        ...

    async def copy_state(self, path: Path) -> StateCopy:
        """Writes a snapshot of the latest applied state to `path` and verifies it. Raises `NoSpaceForCopy`."""
        ...

    def status(self) -> MemberStatus: ...

    def transfer_leadership(self, to: NodeId | None) -> None:
        """Starts transferring leadership to the voter `to`, or to one of this node's choosing if `to` is None.

        Raises ConflictException if this node isn't the leader or can't transfer now. Raises ValidationException if `to`
        isn't a voter, or no other voter has been heard from recently.
        """
        ...
