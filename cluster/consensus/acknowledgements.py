"""Maintains one member's witness table (witness.py): updates it from replication, and has it sent and stored."""

from collections.abc import Iterable, Mapping, Sequence

from keycluster.cluster.consensus.witness import Acknowledged, OwnRecord, WitnessTable
from keycluster.cluster.leases.messages import Witness
from keycluster.cluster.raft.core import RaftCore
from keycluster.cluster.raft.messages import AppendEntries, AppendReply, Message, SnapshotOutcome, SnapshotReply
from keycluster.cluster.types import LogIndex, NodeId, Term

_Rows = tuple[tuple[NodeId, Term, LogIndex], ...]


class Acknowledgements:
    def __init__(self, core: RaftCore, stored: Mapping[NodeId, Acknowledged]) -> None:
        """`stored` is the table from the log store. Construct this before the core gets any input."""
        self._core = core
        self._table = WitnessTable(stored)
        self._rows: _Rows | None = None  # The table's rows, cached; None until they are needed.
        self._is_stored = True
        self._members_of = core.membership
        self._members = frozenset(core.membership.members)
        self._members_told: frozenset[NodeId] = frozenset()  # Members in the leader's table, some still unknown here.
        self._sent: dict[NodeId, _Rows] = {}  # As leader: the rows last sent to each member.
        self._own = OwnRecord(node=core.node, term=core.term, last_index=core.last_index)

    def lead(self) -> None:
        """Call when this member becomes leader. Its own log now counts towards commitment, like an acknowledgement.

        All its acknowledgements of earlier terms have already been sent, at the latest with this term's vote requests.
        """
        self._own.acknowledges_in(self._core.term)
        self._sent.clear()
        self._members_told = frozenset()

    def known_of(self, peer: NodeId) -> Acknowledged | None:
        self._learn_progress()
        return self._table.known_of(peer)

    def check_own(self, told: Acknowledged) -> None:
        """Raises `RolledBack` if a peer saw this node acknowledge more than its disk held (`OwnRecord.check`)."""
        self._own.check(told, holds=(self._core.term, self._core.last_index))

    def take(self, sender: NodeId, witness: Witness) -> None:
        """Merges the leader's witness table into this member's. Tables from any other sender or term are ignored."""
        if witness.term == self._core.term and sender == self._core.leader:
            self._members_told = frozenset(member for member, _, _ in witness.table)
            self._learn(witness.table)

    def go_out(self, messages: Sequence[tuple[NodeId, Message]]) -> list[tuple[NodeId, Witness]]:
        """Call with the messages that are about to be sent. Records whether they acknowledge anything.

        Returns a `Witness` message for each member that is being sent entries and lacks the table's newest rows.
        """
        if not self._own.has_acknowledged:
            terms = [message.term for _, message in messages if _acknowledges(message)]
            if terms:  # Not the core's term, which may be later if the messages had to wait for the disk.
                self._own.acknowledges_in(min(terms))
        if not self._core.is_leader:
            return []
        receivers = dict.fromkeys(peer for peer, m in messages if isinstance(m, AppendEntries) and m.entries)
        if not receivers:
            return []
        self._learn_progress()
        if self._rows is None:
            self._rows = self._table.rows()
        rows = self._rows
        behind = [peer for peer in receivers if self._sent.get(peer) != rows]
        self._sent.update((peer, rows) for peer in behind)
        witness = Witness(self._core.term, rows)
        return [(peer, witness) for peer in behind]

    def to_store(self) -> dict[NodeId, Acknowledged] | None:
        """Returns the witness table to store with the next log write, or None if the stored table is up to date."""
        self._learn_progress()
        if self._is_stored:
            return None
        self._is_stored = True
        return self._table.as_dict()

    def _learn_progress(self) -> None:
        """On the leader, copies the members' match indexes from replication into the table."""
        core = self._core
        if core.is_leader:
            term, matches = core.term, [*core.matches(), (core.node, core.stable_index)]
            self._learn([(member, term, match) for member, match in matches if match > 0])

    def _learn(self, rows: Iterable[tuple[NodeId, Term, LogIndex]]) -> None:
        if self._members_of is not self._core.membership:
            self._members_of = self._core.membership
            self._members = frozenset(self._members_of.members)
            self._table.keep_only(self._members | self._members_told)
            self._rows, self._is_stored = None, False
        if self._table.learn(rows):
            self._table.keep_only(self._members | self._members_told)
            self._rows, self._is_stored = None, False


def _acknowledges(message: Message) -> bool:
    """Whether the leader will count a part of this member's log as durable because of the message."""
    if isinstance(message, AppendReply):
        return message.rejected is None and message.match > 0
    return isinstance(message, SnapshotReply) and message.outcome is SnapshotOutcome.INSTALLED
