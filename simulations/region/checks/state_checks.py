"""Invariants that are checked inside a region at each step of a node, regardless of the responses that clients see.

- Each term has at most one leader (Raft, figure 3: election safety).
- Nodes apply the same entry at each index, across restarts, and have the same digest there (state machine safety;
  security.md, 5).
- Contract 2 from the inside: every node that may serve has applied all settled entries (rules L3 to L6). This can break
  only when the settled index rises or a node starts to serve too early, so it is checked at those steps. The same
  applies to each request server in a separate process, which also may serve only while its member may.
- A node on an old copy of its disk stops once a peer reports that (`old_disks.py`).
- A leader changes the voters only if the new ones can make progress (`voter_steps.py`).
- Every response and every write has an audit record (`audit_trail.py`).
- No response that used a disconnected key store's HSMs is sent (`key_stores.py`).
- Revoked access keys hold no resources at a node (`revoked_connections.py`).
- No request server is killed unless a fault paused it (`server_kills.py`).
- No node exits unless a fault explains it, no actor is restarted, and no error is logged.
"""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol, cast

from keycluster.cluster.environment import StoredObject
from keycluster.cluster.leases.messages import DIGEST_MAC_BYTES
from keycluster.cluster.raft.messages import Entry
from keycluster.cluster.schema.commands import Outcome
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.members import MemberRole, load_members
from keycluster.cluster.types import LogIndex, NodeId, Term
from keycluster.node.common.seals.sealing import NodeSecrets
from keycluster.node.kms.processes.consensus_proxy import ConsensusProxy
from keycluster.node.kms.processes.shared_memory import SERVE_UNTIL
from keycluster.node.kms.request_server import RequestServer
from keycluster.node.kms.upkeep.consensus.state_applier import Touched
from keycluster.simulations import moments
from keycluster.simulations.region.checks.accounts import look_at_accounts
from keycluster.simulations.region.checks.audit_trail import AuditWatch
from keycluster.simulations.region.checks.failed_disks import FailedDisks
from keycluster.simulations.region.checks.key_stores import KeyStoreWatch
from keycluster.simulations.region.checks.logs import is_fault_of_ours, line_of
from keycluster.simulations.region.checks.old_disks import OldDisks
from keycluster.simulations.region.checks.revoked_connections import look_at_connections
from keycluster.simulations.region.checks.schedule import check_schedule
from keycluster.simulations.region.checks.secrecy import SecrecyWatch
from keycluster.simulations.region.checks.server_kills import KILLED, check_kill
from keycluster.simulations.region.checks.voter_steps import VoterSteps
from keycluster.simulations.region.node import NodeExit, NodeState, SimNode
from keycluster.simulations.runs import Failure
from keycluster.simulations.trace import EventKind, Trace

FAILURES_MAX = 20  # A failing run would otherwise report the same failures again and again.
HASH_BYTES = 8
LOG_BYTES_MAX = 1 << 30  # Large enough for the whole log.

_LEADERS, _ENTRIES, _DIGESTS = "leaders", "entries", "digests"
_SETTLED, _ENDINGS, _LOG = "settled", "endings", "log"
_PROTOCOL = "protocol"
_MALFORMED = "SerializationException"


class Machine(Protocol):
    """A named machine whose events appear in the trace."""

    @property
    def name(self) -> NodeId: ...


class StateChecks:
    """Observes all nodes of a region (`NodeWatch`), checks the invariants at each step, and writes trace records."""

    def __init__(self, *, now_ns: Callable[[], int], trace: Trace) -> None:
        self.nodes: Mapping[NodeId, SimNode] = {}
        """All nodes, including those added later."""
        self.failures: list[Failure] = []
        self.settled = LogIndex(0)
        self.leaders: dict[Term, NodeId] = {}
        self.on_move: Callable[[], None] = _nothing
        """Called after each step of any node."""
        self.on_end: Callable[[SimNode], None] = _no_matter
        """Called when a node has exited, by itself or on request."""
        self.on_applied: Callable[[Sequence[Entry], Sequence[Outcome | None]], None] = _not_looked_at
        """Called when a node has applied entries."""
        self.on_rows: Callable[[SimNode, Touched], None] = lambda _node, _touched: None
        """Called with the rows that a node has written by applying entries."""
        self.on_settled: Callable[[LogIndex], None] = _not_noted
        """Called when the settled index rises: the index up to which every node that may serve has applied the log."""
        self.secrecy = SecrecyWatch(found=self.found)
        self.old_disks = OldDisks(self.found)
        self.failed_disks = FailedDisks(self.found)
        self.audit = AuditWatch(self.found)
        self.voter_steps = VoterSteps(self.found)
        self.key_stores = KeyStoreWatch(self.found)
        self._now_ns = now_ns
        self._trace = trace
        self._entries: dict[LogIndex, tuple[Term, int, bytes]] = {}
        self._digests: dict[tuple[LogIndex, bytes], bytes] = {}  # By index and generation.
        self._leads: dict[NodeId, Term] = {}
        self._serves: set[NodeId] = set()

    @property
    def applied(self) -> LogIndex:
        """The highest index that any node has applied."""
        return max(self._entries, default=LogIndex(0))

    def found(self, checker: str, message: str) -> None:
        """Records a finding."""
        self._trace.note(self._now_ns(), "checks", EventKind.OFFENCE, checker, message)
        if len(self.failures) < FAILURES_MAX:
            self.failures.append(Failure(checker, message, self._now_ns()))

    def look_on_disks(self) -> None:
        """Searches all disks for secrets. Called at the end."""
        for node in self.nodes.values():
            self.secrecy.look_on_disk(node)

    def look_at_logs(self) -> None:
        """Checks at the end that the committed entries in each log are the ones that were applied (log matching, leader
        completeness)."""
        for node in self.nodes.values():
            running = node.running
            if running is None:
                continue
            log, commit = running.member.stores.log, running.member.replica.core.commit_index
            for entry in log.entries(log.first_index, LogIndex(commit + 1), LOG_BYTES_MAX):
                known = self._entries.get(entry.index)
                if known is not None and known != _fact_of(entry):
                    self.found(
                        _ENTRIES, f"{node.name} has {entry.term} committed at {entry.index}, applied is {known[0]}"
                    )

    def look_at_servers(self) -> None:
        """Checks at the end that no server rejected a request as malformed. The clients send only valid ones, and the
        network doesn't corrupt bytes."""
        for node in self.nodes.values():
            malformed = sum(server.gate.refusals[_MALFORMED] for server in node.servers)
            if malformed:
                self.found(_PROTOCOL, f"{node.name} refused {malformed} times what its clients sent as malformed")

    def look_at_rows(self, objects: Mapping[str, StoredObject]) -> None:
        """Checks the final state, once all nodes have converged. `objects` holds the files that they delivered."""
        views = [node.running.member.stores.state.view for node in self.nodes.values() if node.running is not None]
        if not views:
            return
        state = max(views, key=lambda view: view.applied_index)
        look_at_accounts(state, self.found)
        check_schedule(state, self.found)
        self.audit.look(self.nodes.values(), objects, state)

    # The `NodeWatch` interface

    def started(self, node: SimNode) -> None:
        self.note(node, EventKind.STARTS, node.lives)
        self.old_disks.started(node, self.nodes)
        for server in node.servers:
            self.wired(node, server)
        self._look_at_state(node)

    def wired(self, node: SimNode, server: RequestServer) -> None:
        self.audit.started(node, server)
        self.key_stores.started(node, server)

    def server_failed(self, node: SimNode, ending: NodeExit) -> None:
        self.note(node, "server ends", ending.text)
        if not ending.excused and node.life is not None and not node.life.killed:
            self.found(_ENDINGS, f"a request server of {node.name} ended by itself: {ending.text}")

    def disk_failed(self, node: SimNode, path: Path | None) -> None:
        self.note(node, "disk fails", path.name if path is not None else None)
        self.failed_disks.failed(node, path)

    def opened(self, node: SimNode, secrets: NodeSecrets) -> None:
        self.secrecy.learn_node(node, secrets)

    def moved(
        self, node: SimNode, entries: Sequence[Entry], outcomes: Sequence[Outcome | None], touched: Touched
    ) -> None:
        if node.is_damaged:
            return
        self.on_applied(entries, outcomes)
        self.on_rows(node, touched)
        self.key_stores.applied(entries, outcomes)
        if node.running is not None:
            self.audit.applied(entries, outcomes)
        self.secrecy.learn_rows(node, touched)
        for entry in entries:
            fact = _fact_of(entry)
            known = self._entries.setdefault(entry.index, fact)
            if known != fact:
                self.found(_ENTRIES, f"{node.name} applied {fact[:2]} at {entry.index}, another node {known[:2]}")
            self._look_at_digest(node, entry.index)
        if any(table in (Table.ACCESS_KEYS, Table.REVOCATIONS, Table.TIME_CORRECTION) for table, _ in touched):
            for server in node.servers:
                look_at_connections(server, server.context.view, self.found)
        if entries:
            last = entries[-1]
            self.note(node, EventKind.APPLIES, last.index, last.term, self._entries[last.index][2])

    def replaced(self, node: SimNode) -> None:
        node.has_new_state()
        self._look_at_state(node)
        running = node.running
        self.note(node, "snapshot", running.member.stores.state.view.applied_index if running is not None else None)

    def stepped(self, node: SimNode) -> None:
        running = node.running
        if running is None:
            return
        replica = running.member.replica
        core = replica.core
        self.voter_steps.stepped(core, node.clock.now())
        if core.is_leader:
            if self._leads.get(node.name) != core.term:
                self._look_at_leader(node, core.term)
        elif node.name in self._leads:
            del self._leads[node.name]
            self.note(node, EventKind.FOLLOWS, core.term)
        if replica.settled_index > self.settled:
            self.settled = self.key_stores.settled = replica.settled_index
            self._trace.note(self._now_ns(), node.name, EventKind.SETTLED, self.settled)
            for other in self.nodes.values():
                self._look_at_serving(other)
            self.on_settled(self.settled)
        else:
            self._look_at_serving(node)
        if not replica.may_serve(node.clock.now()) and _borrowers(node):
            self.found(_SETTLED, f"a request server of {node.name} may serve, and its member may not")
        self.old_disks.stepped(node)
        self.failed_disks.stepped(node)
        self.on_move()

    def paused(self, node: SimNode) -> None:
        self._look_at_failure(node)
        self.note(node, EventKind.PAUSES)

    def resumed(self, node: SimNode) -> None:
        self.note(node, EventKind.RESUMES)

    def stopped(self, node: SimNode, why: str) -> None:
        self._look_at_failure(node)
        was_told = why == "stop"
        self.note(node, EventKind.STOPS if was_told else EventKind.CRASHES, why)
        self._forget(node)
        if was_told:
            self.on_end(node)
        self.on_move()

    def ended(self, node: SimNode, ending: NodeExit) -> None:
        self._look_at_failure(node)
        self.note(node, EventKind.STOPS, ending.text)
        self._forget(node)
        if not ending.excused:
            self.found(_ENDINGS, f"{node.name} ended by itself: {ending.text}")
        self.on_end(node)
        self.on_move()

    def take_line(self, lane: str, level: str, event: str, rest: Mapping[str, Any]) -> None:
        """Traces and checks a node's log line."""
        line = line_of(event, rest)
        self._trace.note(self._now_ns(), lane, level, line)
        node = self.nodes.get(NodeId(lane))
        if is_fault_of_ours(level, event, rest) and not (node is not None and node.is_damaged):
            self.found(_LOG, f"{lane}: {line}")
        if event == KILLED:
            check_kill(self.nodes[NodeId(lane)], rest["server"], self.found)

    def _look_at_failure(self, failed: SimNode) -> None:
        """Hits a coverage mark if the failed node is the second voter to fail during a membership change."""
        running = [
            node.running for node in self.nodes.values() if node.running and not node.is_paused and not node.is_damaged
        ]
        newest = max((one.member for one in running), key=lambda m: m.replica.core.last_index, default=None)
        if newest is None:
            return
        membership = newest.replica.core.membership
        rows = {row.node: row for row in load_members(newest.stores.state.view)}
        grows = any(node in rows and rows[node].wanted is MemberRole.VOTER for node in membership.learners)
        if failed.name in membership.all_voters and (membership.is_joint or grows):
            others = [self.nodes[name] for name in membership.all_voters if name != failed.name and name in self.nodes]
            if any(node.running is None or node.is_paused for node in others):
                moments.SECOND_VOTER_FAILS.hit()

    # Individual checks

    def _look_at_leader(self, node: SimNode, term: Term) -> None:
        self._leads[node.name] = term
        self.note(node, EventKind.LEADS, term)
        known = self.leaders.setdefault(term, node.name)
        if known != node.name:
            self.found(_LEADERS, f"term {term} has two leaders: {known} and {node.name}")

    def _look_at_serving(self, node: SimNode) -> None:
        running = node.running
        if running is None or node.state is not NodeState.UP:
            return
        serves = running.member.replica.may_serve(node.clock.now())
        if serves != (node.name in self._serves):
            if serves:
                self._serves.add(node.name)
                node.has_served(may_be_told=self.old_disks.may_be_told(node))
                self.note(node, EventKind.SERVES)
            else:
                self._serves.discard(node.name)
                self.note(node, EventKind.SERVES_NOT)
                waiting = running.member.consensus.statistics()
                if waiting.under_way:
                    moments.CHANGE_OUTLIVES_LEASE.hit()
                if waiting.reads:
                    moments.READ_OUTLIVES_LEASE.hit()
        applied = running.member.stores.state.view.applied_index
        if serves and applied < self.settled:
            self.found(_SETTLED, f"{node.name} serves at {applied}, and {self.settled} is settled")
        for borrower in _borrowers(node):
            if (applied := borrower.view.applied_index) < self.settled:
                self.found(_SETTLED, f"a request server of {node.name} serves at {applied}; {self.settled} is settled")

    def _look_at_state(self, node: SimNode) -> None:
        running = node.running
        if running is not None and not node.is_damaged:
            self._look_at_digest(node, running.member.stores.state.view.applied_index)

    def _look_at_digest(self, node: SimNode, index: LogIndex) -> None:
        running = node.running
        digest = running.member.stores.state.digest_at(index) if running is not None else None
        if not digest:
            return
        if self._digests.setdefault((index, digest[:-DIGEST_MAC_BYTES]), digest) != digest:
            self.found(_DIGESTS, f"{node.name} has another state at {index} than another node")

    def _forget(self, node: SimNode) -> None:
        self._leads.pop(node.name, None)
        self._serves.discard(node.name)

    def note(self, node: Machine, what: str, *detail: int | str | bytes | None) -> None:
        """Adds a record about the node to the trace."""
        self._trace.note(self._now_ns(), node.name, what, *detail)


def _borrowers(node: SimNode) -> list[ConsensusProxy]:
    """Returns the consensus proxies of the node's child request servers that may serve now. Reads their shared memory
    directly, because calling the proxies would keep the node from going idle."""
    lent = [cast(ConsensusProxy, server.context.consensus) for server in node.servers[1:]]
    return [consensus for consensus in lent if node.clock.now() < consensus._words[SERVE_UNTIL]]


def _fact_of(entry: Entry) -> tuple[Term, int, bytes]:
    return entry.term, int(entry.kind), hashlib.sha256(entry.payload).digest()[:HASH_BYTES]


def _nothing() -> None:
    pass


def _not_looked_at(_entries: Sequence[Entry], _outcomes: Sequence[Outcome | None]) -> None:
    pass


def _not_noted(_index: LogIndex) -> None:
    pass


def _no_matter(_node: SimNode) -> None:
    pass
