"""The witness table, which detects a node whose disk was rolled back (security.md, 5).

In Raft literature a *witness* is a voter without data. Here it is a table in which members record how far the others
have acknowledged the log. It holds the newest pair (term, index) that each member acknowledged to the leader of that
term.

A member acknowledges only entries that are on its disk. The leader sends the table along with entries, and each member
stores it with its next write. If a node restarts with less on disk than its peers' tables say, its disk was restored
from a copy, or lied about a sync. Entries may have been committed only because this node acknowledged them, and now it
has lost them. Such a node must neither vote nor serve.

Pairs compare by term, then by index. An intact disk is never below the node's own pair:

- Within a term, the part of a member's log that matches the leader's never shrinks.
- A member stores a term before it acknowledges anything in it. So a disk with a later term than the pair's was written
  after that acknowledgement, and has the entries.

The second point fails once a rolled-back node has run: an election raises its term. So the node's process records a
detected rollback in the data directory, and doesn't rely on detecting it again (node/kms/daemon.py). If it
runs before any peer can tell it, only its history shows the rollback (history.py).

Only peers can detect a rollback. A region of one node can't, nor can a region in which every member was rolled back.
"""

from collections.abc import Iterable, Mapping, Set
from typing import Final

from keycluster.cluster.types import LogIndex, NodeId, Term

Acknowledged = tuple[Term, LogIndex]
NOTHING_KNOWN: Final[Acknowledged] = (Term(0), LogIndex(0))


class RolledBack(Exception):
    """This node's disk holds less than the node had acknowledged. It stops, and must not start again."""


class WitnessTable:
    """Maps each member to the newest (term, index) that it is known to have acknowledged."""

    def __init__(self, stored: Mapping[NodeId, Acknowledged]) -> None:
        self._known = dict(stored)

    def known_of(self, member: NodeId) -> Acknowledged | None:
        return self._known.get(member)

    def learn(self, rows: Iterable[tuple[NodeId, Term, LogIndex]]) -> bool:
        """Merges the rows that are newer than the known ones. Returns whether any was."""
        known = self._known
        has_learnt = False
        for member, term, index in rows:
            pair = (term, index)
            if pair > known.get(member, NOTHING_KNOWN):
                known[member] = pair
                has_learnt = True
        return has_learnt

    def keep_only(self, members: Set[NodeId]) -> None:
        """Forgets all members but these. The others have left the configuration, and node ids are never reused."""
        if not self._known.keys() <= members:
            self._known = {member: pair for member, pair in self._known.items() if member in members}

    def rows(self) -> tuple[tuple[NodeId, Term, LogIndex], ...]:
        """The table as rows, sorted by node."""
        return tuple((member, term, index) for member, (term, index) in sorted(self._known.items()))

    def as_dict(self) -> dict[NodeId, Acknowledged]:
        return dict(self._known)


class OwnRecord:
    """Compares this node's log at start-up with its peers' records of its acknowledgements."""

    def __init__(self, *, node: NodeId, term: Term, last_index: LogIndex) -> None:
        self._node = node
        self._at_start: Acknowledged = (term, last_index)
        self._first_acknowledged: Term | None = None  # The first term in which this process acknowledged anything.

    @property
    def has_acknowledged(self) -> bool:
        """Whether this node has acknowledged any log entry to a leader since its process started."""
        return self._first_acknowledged is not None

    def acknowledges_in(self, term: Term) -> None:
        """Records that this process is about to acknowledge entries in `term`."""
        if self._first_acknowledged is None:
            self._first_acknowledged = term

    def check(self, told: Acknowledged, *, holds: Acknowledged) -> None:
        """Checks a peer's record of this node, `told`. `holds` is this node's current term and last index.

        Raises `RolledBack`. A pair from before this process's first acknowledgement was acknowledged before the
        restart. Then the disk must have had it at start-up: entries that a leader has sent since don't count.
        """
        earlier_life = self._first_acknowledged is None or told[0] < self._first_acknowledged
        had = self._at_start if earlier_life else holds
        if told > had:
            raise RolledBack(
                f"node {self._node} had acknowledged term {told[0]} index {told[1]}, "
                f"but its disk holds only term {had[0]} index {had[1]}: "
                "it was rolled back and may neither vote nor serve"
            )
