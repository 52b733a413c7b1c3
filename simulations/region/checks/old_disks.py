"""Checks that a node on an old copy of its disk neither votes nor serves once a peer has reported its lost
acknowledgements.

Only peers know of those, and they report them first on each connection (`cluster/consensus/witness.py`). When such a
node starts, this checker notes which running nodes know of more than its disk has. The protection has failed if the
node then serves under a lease from one of them, votes for one of them, or becomes leader. It may serve under other
nodes' leases, since they can't have warned it. For that reason a disk is rolled back only if no committed entry is lost
with it (`loss_faults.py`).
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from keycluster.cluster.consensus.witness import Acknowledged
from keycluster.cluster.types import NodeId
from keycluster.simulations.region.node import ExpectedExit, SimNode


@dataclass(frozen=True, slots=True)
class _Old:
    """The node's and its peers' knowledge of its acknowledgements when it started on an old copy of its disk."""

    life: int
    has: Acknowledged
    knowers: Mapping[NodeId, Acknowledged]
    unheard: bool
    """Whether a peer is down that may know of acknowledgements that the old disk lacks. The peer will report them when
    it is back."""


class OldDisks:
    """Tracks the nodes that run on an old copy of their disk."""

    def __init__(self, found: Callable[[str, str], None]) -> None:
        self._found = found
        self._old: dict[NodeId, _Old] = {}

    def started(self, node: SimNode, nodes: Mapping[NodeId, SimNode]) -> None:
        """Records a node's start, after it has opened its disk and before it has heard from any peer."""
        self._old.pop(node.name, None)
        running = node.running
        if running is None or ExpectedExit.OLD_DISK not in node.excuses:
            return
        core = running.member.replica.core
        has = (core.term, core.last_index)
        knowers = {}
        others = [other for other in nodes.values() if other is not node]
        for other in others:
            known = other.running.member.replica.known_of(node.name) if other.running is not None else None
            if known is not None and known > has:
                knowers[other.name] = known
        unheard = any(other.running is None for other in others)
        self._old[node.name] = _Old(node.lives, has, knowers, unheard)

    def may_be_told(self, node: SimNode) -> bool:
        """Whether a peer knows, or may know, of acknowledgements that the node's old disk lacks."""
        old = self._old.get(node.name)
        return old is not None and (old.unheard or bool(old.knowers))

    def stepped(self, node: SimNode) -> None:
        old, running = self._old.get(node.name), node.running
        if old is None or running is None or old.life != node.lives:
            return
        core, hard_state = running.member.replica.core, running.member.stores.log.hard_state
        for peer, known in old.knowers.items():
            if node.serves and core.leader == peer:
                self._complain(node, old, f"serves by leases of {peer}, which knows of {known}")
            elif hard_state.term > old.has[0] and hard_state.vote == peer:
                self._complain(node, old, f"voted for {peer}, which knows of {known}")
            elif core.is_leader:
                self._complain(node, old, f"leads, and {peer} knows of {known}")

    def _complain(self, node: SimNode, old: _Old, what: str) -> None:
        self._old.pop(node.name, None)
        self._found("witness", f"{node.name} started on a disk that ends at {old.has}: it {what}")
