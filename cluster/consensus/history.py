"""Detects that a leader lacks commands that another member has applied, and so that the voters were rolled back.

The witness table (witness.py) compares terms, and a rolled-back voter that runs alone raises its term and extends its
log. If its standby returns only then, the table shows nothing, and Raft takes the standby's entries for matching, or
replaces them with a snapshot. So each member also reports its newest applied command at the start of each connection,
before any entry is sent. A leader has every committed entry (Leader Completeness), unless its history is another one.

Only a leader stops. Both sides of a fork could see it, and the member that was away is the one to keep.
Any member may be the one that an operator recovers, so all store the reports
(node/kms/upkeep/consensus/peer_histories.py).
"""

from collections.abc import Callable

from msgspec import Struct

from keycluster.cluster.leases.messages import Rollback
from keycluster.cluster.raft.core import RaftCore
from keycluster.cluster.schema.region.terms import TermRecord
from keycluster.cluster.types import LogIndex, NodeId, Term


class HistoryReport(Struct, frozen=True, array_like=True):
    """Describes the end of a member's applied history."""

    current_term: Term
    newest: TermRecord
    rollback: Rollback | None
    """The latest rollback that the member's state has recorded."""

    def is_missed(self, own: TermRecord | None, rollback: Rollback | None) -> bool:
        """Whether a state with this record of the report's term, and this latest rollback, lacks a reported command.

        A region that has found a rollback since the member left misses nothing: it serves only once an operator has
        accepted the loss, and the member stops instead (divergence.py, D4).
        """
        theirs = self.newest
        has_it = own is not None and own.first_hash == theirs.first_hash and own.last_index >= theirs.last_index
        return not has_it and rollback in (None, self.rollback)


class HistoryCheck:
    """Keeps the members' reports until this member leads, and can compare them with its own history."""

    def __init__(
        self, core: RaftCore, term_record: Callable[[Term], TermRecord | None], rollback: Callable[[], Rollback | None]
    ) -> None:
        self._core = core
        self._term_record = term_record
        self._rollback = rollback
        self.reports: dict[NodeId, HistoryReport] = {}

    def find_loss(self, applied: LogIndex) -> str | None:
        """On the leader, compares the reports that it can. Returns a description of the commands that it lacks."""
        core = self._core
        for member, report in list(self.reports.items()):
            # A deposed leader may lack what a later one has committed, even entries of its own or an earlier term.
            if report.current_term > core.term:
                continue
            newest = report.newest
            if applied < newest.last_index <= core.last_index:
                continue
            del self.reports[member]
            if core.membership.is_member(member) and report.is_missed(self._term_record(newest.term), self._rollback()):
                return f"{member} has applied entry {newest.last_index} of term {newest.term}, which this leader lacks"
        return None
