"""The interface between consensus and the rest of a node (design.md, "Consensus").

Through it callers propose a command, read the applied state, ask whether this node may serve, and wait until what they
read is applied at every node that may serve. `node/consensus/proposals.py` implements it on top of
`node/consensus/raft_driver.py`, and `node/processes/consensus_proxy.py` for request servers in other processes.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from keycluster.cluster.raft.messages import SnapshotMeta
from keycluster.cluster.schema.commands import Outcome
from keycluster.cluster.store.state import StateView
from keycluster.cluster.types import ClusterTime, LogIndex, NodeId, RunningTime, Term
from keycluster.cluster.versions import Versions
from keycluster.cluster.wire.errors import DependencyTimeoutException


class NotSettledYet(Exception):
    """The answer would rest on entries that another serving node may not have applied yet.

    Read the state again once `index` is settled.
    """

    def __init__(self, index: LogIndex) -> None:
        super().__init__(f"log entry {index} is not settled yet")
        self.index = index


class NoLeader(DependencyTimeoutException):
    """This node has known no leader, or couldn't reach it, for longer than an election takes. Another node may."""

    def __init__(self) -> None:
        super().__init__("This node doesn't reach a leader. Try another node of the region.")


class NoSpaceForCopy(Exception):
    """A copy of the state would fill this node's disk."""


class StateCache(Protocol):
    """A cache of values made from rows. It is told of each change in the same step that makes it visible (rule L5)."""

    def invalidate(self, touched: Iterable[tuple[int, bytes]]) -> None:
        """Drops what was made from these rows, given by table and key: they were written or deleted."""
        ...

    def clear(self) -> None:
        """Drops everything: the whole state was replaced."""
        ...


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """The region as this node's member sees it, for operators."""

    leader: NodeId | None
    term: Term
    settled_index: LogIndex
    serving: bool
    cluster_time: ClusterTime | None
    lease_holders: tuple[NodeId, ...]
    """If this node leads: the other members that hold a lease, so that a change waits for them."""
    warnings: tuple[str, ...]
    versions: Mapping[NodeId, Versions]
    """What the releases of this node and of all connected members know."""
    lapses: int = 0
    """How often this node's lease has ended before it got the next one, since it started."""


class ServerConsensus(Protocol):
    """Consensus as a request server sees it, in whichever process of the node.

    Methods that wait have no deadline of their own: the caller sets one (`trio.move_on_after`).
    """

    @property
    def view(self) -> StateView:
        """The applied state at one index. It and the caches move together, only between two steps of the event loop."""
        ...

    def may_serve(self) -> bool:
        """Whether this node may answer a request now (rules L3 and L4).

        It reads the clock. So call it after the request came and before the state is read.
        """
        ...

    def cluster_time(self) -> ClusterTime | None:
        """The region's time; None if this node hasn't heard it lately.

        A node whose own clock is too far off knows it too. It refuses to serve because the two differ.
        """
        ...

    @property
    def running_time(self) -> RunningTime:
        """Running time of the newest stamp in the applied state. It dates callers' commands."""
        ...

    async def propose(self, command: bytes) -> Outcome:
        """Has the command carried out. Returns its outcome once it may be acknowledged (rule L5).

        While there is no leader the command is held for a few seconds. After a change of leaders it is sent again. That
        is harmless: a caller's command has a request id and is carried out once, and a repeat of the region's own
        commands changes nothing.

        Raises ThrottlingException if too many commands are under way: then nothing was changed. Raises `NoLeader` if
        no leader can be reached: then a leader that was lost may have carried out the command all the same.
        """
        ...

    @property
    def settled_index(self) -> LogIndex:
        """The index that every node that may serve has applied, as far as this node knows (rule L10). Never falls."""
        ...

    async def settled(self, index: LogIndex) -> None:
        """Returns when every node that may serve has applied up to `index` (rule L10)."""
        ...

    def subscribe(self, cache: StateCache) -> None:
        """Tells `cache` of every change from now on."""
        ...


class Consensus(ServerConsensus, Protocol):
    """Consensus as the rest of the member's process sees it."""

    @property
    def leader(self) -> NodeId | None:
        """The leader as far as this node knows; None if it knows none."""
        ...

    async def copy_state(self, path: Path) -> SnapshotMeta:
        """Writes a snapshot of the newest applied state to `path`, and checks it. Raises `NoSpaceForCopy`."""
        ...

    def status(self) -> MemberStatus: ...

    def transfer_leadership(self, to: NodeId | None) -> None:
        """Begins to hand over leadership from this node to the voter `to`; None lets this node choose one.

        Raises ConflictException if this node doesn't lead or can't hand over now, ValidationException if `to` is no
        voter or no other voter was heard from lately.
        """
        ...
