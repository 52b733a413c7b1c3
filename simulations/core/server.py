"""A node's request handling on top of its replica, modelled on `node/kms/upkeep/consensus/proposals.py` and
`node/kms/serving/api/dispatch.py`.

The product's own code (`cluster/consensus/pending.py`) decides which requests wait, and for how long.

- A write is proposed if the node is the leader, and acknowledged once it is applied and L5 allows it. Proposals from an
  earlier leadership of this node fail, and the client retries them with the same number.
- A data-plane call (`Use`) is served immediately under the lease (L3).
- A control-plane read, under the lease or by ReadIndex, returns once the state that it saw is settled (L10).

This module also has the checks that need the log, which verify that each call sees a recent enough state.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Protocol

import msgspec

from keycluster.cluster.cluster_time import NoClusterTime
from keycluster.cluster.consensus.pending import PendingProposals, PendingReads
from keycluster.cluster.marks import Mark
from keycluster.cluster.raft.errors import NotLeader, ProposalsFull, RaftError
from keycluster.cluster.raft.messages import ENTRY_BYTES_OVERHEAD, Entry
from keycluster.cluster.raft.ready import ReadAnswer, ReadState
from keycluster.cluster.types import SECOND, Instant, LogIndex, NodeId, WallTime
from keycluster.simulations.core.checks.findings import demand
from keycluster.simulations.core.checks.safety import RaftSafety
from keycluster.simulations.core.replica_process import Disk, ReplicaProcess
from keycluster.simulations.core.state import STAMP_BYTES

_FULL = Mark("a change is refused: too much is uncommitted", within=("core",))
_UNCONFIRMED = Mark("a read by ReadIndex fails", within=("core",))
_TAKEN = Mark("a leader's proposal is overtaken, in its place or by its own repeat", within=("core",))

NOTHING: Final = LogIndex(0)
LATE_NS_MAX: Final = 1 * SECOND  # Allows for a tick, and for a leader that continues during a transfer.
READ_INDEX: Final = "read-index"
ACKNOWLEDGED: Final = "acknowledged"
STALE_USE: Final = "contract-2"
HAND_OVER: Final = "hand-over"
CAP: Final = "uncommitted-cap"

WRITE: Final = 0
USE: Final = 1
READ: Final = 2
CONFIRM: Final = 3
"""The kinds of request: a write, a data-plane call, a control-plane read under the lease, and a control-plane read that
uses Raft's ReadIndex."""


@dataclass(slots=True, eq=False)
class Request:
    client: int
    call: int
    """The call's number in the history."""
    attempt: int
    kind: int
    register: int
    command: bytes = b""
    number: int = 0
    """A write's sequence number among its client's writes."""


class Response(msgspec.Struct, frozen=True):
    """A response to a client.

    `value` is the register's value for a read, and whether it took effect for a write. None means that the client
    should retry, at `hint` if that is set.
    """

    request: Request
    node: NodeId
    value: int | bool | None
    index: LogIndex = NOTHING
    hint: NodeId | None = None


@dataclass(slots=True)
class AcknowledgedWrites:
    """The highest index and the total number of the writes acknowledged to any client in the run."""

    index: LogIndex = NOTHING
    count: int = 0


class ServerHost(Protocol):
    """The part of `Machine` that its request server reads."""

    node: NodeId
    disk: Disk
    member: ReplicaProcess | None
    tick_due: Instant

    @property
    def still_leads(self) -> bool: ...


class SimRequestServer:
    """The request server of one incarnation of a node."""

    __slots__ = (
        "_acknowledged",
        "_asked",
        "_machine",
        "_numbers",
        "_safety",
        "_to_read",
        "answers",
        "in_log",
        "unsettled",
    )

    def __init__(self, machine: ServerHost, safety: RaftSafety, acknowledged: AcknowledgedWrites) -> None:
        self._machine = machine
        self._safety = safety
        self._acknowledged = acknowledged
        self.answers: list[Response] = []
        """Responses that the simulator sends after this node's current step."""
        self.in_log: PendingProposals[Request, bool] = PendingProposals()
        self.unsettled: PendingReads[list[Response]] = PendingReads(list)
        # Pending ReadIndex reads, each with the commit index and the time at which it began.
        self._asked: dict[int, tuple[Request, int, Instant]] = {}
        self._numbers = 0
        self._to_read: list[tuple[LogIndex, Request]] = []  # Confirmed reads, waiting for their index to be applied.

    def take(self, request: Request, now: Instant, wall: WallTime) -> None:
        """Handles a request. Both clocks were read after it arrived."""
        machine = self._machine
        member = machine.member
        if member is None:
            return
        if request.kind == WRITE:
            self._propose(request, now, wall)
        elif request.kind == CONFIRM:
            self._require_answered(now)
            self._numbers += 1
            self._asked[self._numbers] = (request, len(self._safety.committed), now)
            member.replica.read_index(self._numbers, now)
        elif not member.replica.may_serve(now):
            self._refuse(request, member.core.leader)
        elif request.kind == USE:
            state = machine.disk.state
            demand(
                state.index >= self._acknowledged.index,
                STALE_USE,
                f"{machine.node} serves #{request.call} at {state.index}, {self._acknowledged.index} has returned",
                calls=(request.call,),
            )
            self._answer(request, state.registers.get(request.register, 0), state.index)
        else:
            self._read(request)

    def _require_answered(self, now: Instant) -> None:
        """Checks that the oldest ReadIndex read gets a response in time, even if it is an error. After a pause, the
        overdue tick delivers it."""
        if self._asked and self._machine.member is not None and now < self._machine.tick_due:
            request, _, asked_at = next(iter(self._asked.values()))
            demand(
                now - asked_at <= self._machine.member.core.config.patience_ns + LATE_NS_MAX,
                READ_INDEX,
                f"{self._machine.node} has given #{request.call} no answer for {now - asked_at} ns",
                calls=(request.call,),
            )

    def _propose(self, request: Request, now: Instant, wall: WallTime) -> None:
        machine = self._machine
        if machine.member is None:
            return
        core = machine.member.core
        gives_up, uncommitted = core.is_leader and core._hand_over.target is not None, core.uncommitted_bytes
        try:
            index = machine.member.replica.propose([request.command], now, wall)
        except NotLeader as refusal:
            self._refuse(request, refusal.leader_hint)
        except ProposalsFull:
            _FULL.hit()
            self._refuse(request, None)
        except RaftError, NoClusterTime:
            self._refuse(request, None)
        else:
            demand(not gives_up, HAND_OVER, f"{machine.node} takes a change while it hands over", calls=(request.call,))
            size = uncommitted + ENTRY_BYTES_OVERHEAD + STAMP_BYTES + len(request.command)
            demand(
                not uncommitted or size <= core.config.uncommitted_bytes_max,
                CAP,
                f"{machine.node} takes a change, though {uncommitted} bytes are uncommitted",
                calls=(request.call,),
            )
            self.in_log.proposed(index, core.term, request)

    def _refuse(self, request: Request, hint: NodeId | None) -> None:
        node = self._machine.node
        self.answers.append(Response(request, node, None, hint=None if hint == node else hint))

    def _answer(self, request: Request, value: int | bool, index: LogIndex) -> None:
        self.answers.append(Response(request, self._machine.node, value, index))

    def _read(self, request: Request) -> None:
        state = self._machine.disk.state
        value = state.registers.get(request.register, 0)
        self.unsettled.waiter_at(state.index).append(Response(request, self._machine.node, value, state.index))

    def confirmed(self, answers: Sequence[ReadAnswer]) -> None:
        """Handles the results of ReadIndex requests."""
        for answer in answers:
            request, floor, _ = self._asked.pop(answer.request)
            if isinstance(answer, ReadState):
                self._require_own_term_committed()
                demand(
                    answer.index >= floor,
                    READ_INDEX,
                    f"{self._machine.node} may read #{request.call} from {answer.index} on, "
                    f"but {floor} was committed before it asked",
                    calls=(request.call,),
                )
                self._to_read.append((answer.index, request))
            else:
                _UNCONFIRMED.hit()
                self._refuse(request, None)
        self._read_confirmed()

    def _require_own_term_committed(self) -> None:
        """Checks that the leader has committed an entry of its own term. Until then it doesn't know the commit index
        (6.4, step 1)."""
        machine = self._machine
        if machine.still_leads and machine.member is not None:
            core = machine.member.core
            demand(core.own_term_committed, READ_INDEX, f"{machine.node} reads without an entry of term {core.term}")

    def _read_confirmed(self) -> None:
        if not self._to_read:
            return
        applied = self._machine.disk.state.index
        waiting, self._to_read = self._to_read, []
        for index, request in waiting:
            if index <= applied:
                self._read(request)
            else:
                self._to_read.append((index, request))

    def applied(self, entries: Sequence[Entry]) -> None:
        """Records the outcomes of this node's proposals. A proposal fails if an entry of another term took its
        index."""
        self._read_confirmed()
        if not self.in_log.by_index:
            return
        sessions = self._machine.disk.state.sessions
        for entry in entries:
            proposal = self.in_log.by_index.get(entry.index)
            if proposal is None:
                continue
            request = proposal.waiter
            number, made = sessions.get(request.client, (0, False))
            outcome = made if number == request.number else None  # None: a late retry; the client has moved on.
            if self.in_log.applied(entry.index, entry.term, outcome) is not None:
                _TAKEN.hit()
                self._refuse(request, None)

    def set_back(self) -> None:
        """Fails all pending proposals after a loss of leadership, since this node can't know whether they will
        commit."""
        for request in self.in_log.leadership_lost():
            self._refuse(request, None)

    @property
    def asked(self) -> int:
        """The number of ReadIndex reads that are waiting for confirmation or for their index to be applied."""
        return len(self._asked) + len(self._to_read)

    def stepped(self, now: Instant) -> None:
        """Releases the responses that may be sent now."""
        member = self._machine.member
        if member is None:
            return
        if self.in_log.by_index:
            for index, request, made in self.in_log.release(member.replica, now):
                self._succeed(request, made, index)
        if self.unsettled.by_index:
            for answers in self.unsettled.release(member.replica.settled_index):
                self.answers += answers

    def _succeed(self, request: Request, made: bool, index: LogIndex) -> None:
        """Acknowledges a write (L5), checking that it is committed. `safety.py` checks that every later leader has
        it."""
        committed = self._safety.committed
        demand(
            index <= len(committed) and committed[index - 1].payload.endswith(request.command),
            ACKNOWLEDGED,
            f"{self._machine.node} acknowledges #{request.call} at {index}, "
            "and another entry or none is committed there",
            calls=(request.call,),
        )
        self._acknowledged.count += 1
        self._acknowledged.index = max(self._acknowledged.index, index)
        self._answer(request, made, index)
