"""Checks Raft's five safety properties (dissertation, figure 3.2), each when the state that it constrains changes.

- Election Safety, when a member becomes leader: the checker remembers one leader per term.
- Leader Append-Only, when a leader writes: any truncation would be part of a write.
- Log Matching, when an entry is written: an index and a term identify one entry *and the preceding entry's term*, so by
  induction all earlier entries are equal too.
- Leader Completeness, when a member becomes leader: its log has the newest entry committed before its term, and so by
  Log Matching all of them. Current leaders' logs are also checked when an entry turns out to be committed.
- State Machine Safety, when entries are released for applying: the checker remembers one entry per index.

It also checks that a leader's first entry names the leader. Without that entry it would commit nothing, and so serve
nothing, until a client writes. The next leader also wouldn't know whose lease it may ignore (L6).
"""

from bisect import bisect_left
from collections.abc import Sequence
from typing import Final

from keycluster.cluster.raft.messages import Entry, EntryKind, SnapshotMeta
from keycluster.cluster.types import LogIndex, NodeId, Term
from keycluster.simulations.core.checks.findings import Violation, demand
from keycluster.simulations.core.replica_process import DurableLog

ELECTION_SAFETY: Final = "election-safety"
APPEND_ONLY: Final = "leader-append-only"
LOG_MATCHING: Final = "log-matching"
LEADER_ENTRY: Final = "leader-entry"
LEADER_COMPLETENESS: Final = "leader-completeness"
STATE_MACHINE_SAFETY: Final = "state-machine-safety"


class RaftSafety:
    def __init__(self) -> None:
        self.leaders: dict[Term, NodeId] = {}
        self.committed: list[Entry] = []  # Starting at index 1, as first released for applying by any member.
        # An upper bound on the term in which each entry was committed. Never decreases.
        self._committed_by: list[Term] = []
        self._written: dict[tuple[LogIndex, Term], tuple[Entry, Term]] = {}  # Each entry, with its predecessor's term.

    def led(self, node: NodeId, term: Term, log: DurableLog) -> None:
        """Checks a new leader. `log` is its durable log before its own first entry."""
        other = self.leaders.setdefault(term, node)
        demand(other == node, ELECTION_SAFETY, f"{node} and {other} lead in term {term}")
        count = bisect_left(self._committed_by, term)  # Votes may arrive late, so ignore commits of later terms.
        if count:
            self._require_has(node, term, log, self.committed[count - 1])

    def _require_has(self, node: NodeId, term: Term, log: DurableLog, entry: Entry) -> None:
        demand(
            log.base > entry.index or log.has(entry.index, entry.term),
            LEADER_COMPLETENESS,
            f"{node} leads in term {term} without the committed {entry}",
        )

    def leader_takes_back(self, node: NodeId, truncate_from: LogIndex) -> None:
        """Reports that a member wants to truncate its log although it was leader both before and after its latest
        input."""
        raise Violation(APPEND_ONLY, f"{node} leads, and takes back its own entries from {truncate_from} on")

    def written(self, node: NodeId, before: Term, entries: Sequence[Entry]) -> None:
        """Checks `entries`, which `node` has written to disk after an entry of term `before`."""
        for entry in entries:
            known, known_before = self._written.setdefault((entry.index, entry.term), (entry, before))
            if known_before != before or (known is not entry and known != entry):
                raise Violation(
                    LOG_MATCHING,
                    f"{node} wrote {entry} behind term {before}, another member {known} behind {known_before}",
                )
            if before != entry.term and entry.kind is not EntryKind.LEADER:
                raise Violation(LEADER_ENTRY, f"{node} wrote {entry} behind term {before}: its leader didn't begin")
            before = entry.term

    def handed_out(
        self,
        node: NodeId,
        term: Term,
        entries: Sequence[Entry],
        leading: Sequence[tuple[NodeId, Term, DurableLog]],
    ) -> None:
        """Checks `entries`, which `node` considers committed in `term`. `leading` lists the current leaders with their
        terms and durable logs."""
        for entry in entries:
            if entry.index <= len(self.committed):
                known = self.committed[entry.index - 1]
                if known is not entry and known != entry:
                    raise Violation(STATE_MACHINE_SAFETY, f"{node} applies {entry}, another member {known}")
                continue
            demand(
                entry.index == len(self.committed) + 1,
                STATE_MACHINE_SAFETY,
                f"{node} applies {entry}, and nobody has what comes before",
            )
            self.committed.append(entry)
            committed_by = max(term, self._committed_by[-1] if self._committed_by else term)
            self._committed_by.append(committed_by)
            for other, leads_in, log in leading:
                if committed_by < leads_in:
                    self._require_has(other, leads_in, log, entry)

    def installed(self, node: NodeId, meta: SnapshotMeta) -> None:
        known = self.committed[meta.index - 1] if 0 < meta.index <= len(self.committed) else None
        demand(
            known is not None and known.term == meta.term,
            STATE_MACHINE_SAFETY,
            f"{node} installed a snapshot at {meta.index}, term {meta.term}; committed there is {known}",
        )
