"""The context in which a client's step runs. It sends calls and records each outcome in the history before anything
else can happen."""

import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any

from keycluster.client.environment import ClientEnvironment
from keycluster.client.errors import KeyclusterError
from keycluster.cluster.wire.operations import Shape
from keycluster.simulations.checkers.history import (
    Call,
    History,
    Members,
    Outcome,
    ok,
    outcome_of,
    plain,
)
from keycluster.simulations.runs import Failure
from keycluster.simulations.trace import EventKind, Trace
from keycluster.simulations.workload.api_client import CHANGES, ApiClient, OpenApiClient, operation_of
from keycluster.simulations.workload.plan import Plan
from keycluster.simulations.workload.pool import AccountPool, Change, Pool

REQUEST_ID_BYTES = 16


class StepAborted(Exception):
    """Ends a step because a write failed or its outcome is unknown."""


@dataclass(slots=True)
class Record:
    """Records calls in the history and the trace. `now_ns` is the run's clock."""

    history: History
    now_ns: Callable[[], int]
    trace: Trace | None = None

    def begin(self, client: str, request: Shape, **about: Any) -> Call:
        call = self.history.begin(
            self.now_ns(), client, operation_of(request), about.pop("key"), plain(request), **about
        )
        if self.trace is not None:
            self.trace.note(call.invoked_ns, client, EventKind.CALL, call.number, call.operation, call.key)
        return call

    def end(self, call: Call, outcome: Outcome, node: str | None, *, key: str | None = None) -> None:
        self.history.end(call, self.now_ns(), outcome, node, key=key)
        if self.trace is not None:
            said = " ".join(filter(None, (outcome.kind.value, outcome.code)))
            self.trace.note(call.returned_ns or 0, call.client, EventKind.RETURNS, call.number, said, node)


@dataclass(slots=True)
class Caller:
    """A client of the workload: its access key and its connection to one of the two APIs."""

    name: str
    client: ApiClient
    client_environment: ClientEnvironment
    """The environment for this client's envelope encryption."""
    open_client: OpenApiClient
    operator: Caller | None = None
    """A client for operator-only operations. Set if this client uses the AWS API, which has no such operations."""
    access_key_id: str | None = None
    """The caller's access key id, or None if that access key is never deactivated."""
    account: str = ""
    """The caller's account. Empty if all clients of the run share one."""
    calls: int = 0
    """Calls begun so far."""


@dataclass(slots=True)
class WorkloadState:
    """The state that all clients of a run share."""

    plan: Plan
    pool: Pool
    record: Record
    failures: list[Failure] = field(default_factory=list)
    """Failures that steps detected themselves."""
    has_crowd: bool = False
    """Whether a client is running a burst of concurrent calls (`crowds.py`)."""


@dataclass(slots=True)
class StepContext:
    """The context of one step. It has its own `rng`, so that its draws don't depend on other steps."""

    caller: Caller
    shared: WorkloadState
    rng: random.Random

    @property
    def plan(self) -> Plan:
        return self.shared.plan

    @property
    def pool(self) -> AccountPool:
        return self.shared.pool.of(self.caller.account)

    def by(self, caller: Caller) -> StepContext:
        """Returns this step's context for another client."""
        return StepContext(caller, self.shared, self.rng)

    def node(self) -> str | None:
        """Returns a node to pin a call to, with the plan's `pin_chance`, and otherwise None."""
        nodes = self.caller.client.nodes
        return self.rng.choice(nodes) if nodes and self.rng.random() < self.plan.pin_chance else None

    def request_id(self) -> bytes | None:
        """Returns a new request id, or None if the client sends none."""
        return self.rng.randbytes(REQUEST_ID_BYTES) if self.caller.client.sends_ids else None

    async def change(self, request: Shape) -> Any:
        """Performs a write and returns its response, or raises `StepAborted`.

        The write isn't offered to other steps for repeating, since a repeat could undo a later write.
        """
        response = await self.ask(request, at=self.node(), request_id=self.request_id())
        if response is None:
            raise StepAborted
        return response

    async def ask(
        self, request: Shape, *, at: str | None = None, request_id: bytes | None = None, seconds: float | None = None
    ) -> Shape | None:
        """Sends a request and returns the response, or None for any other outcome.

        A write gets a new request id, unless one is given or the client sends none.
        """
        caller, pool, record = self.caller, self.pool, self.shared.record
        if not caller.client.sends_ids:
            request_id = None  # A repeat through this client is a new request.
        is_change, change = operation_of(request) in CHANGES, None
        if is_change and request_id is None:
            request_id = self.request_id()
            # Request ids are scoped to a principal, so others can't repeat a write made with a separate access key.
            if request_id is not None and caller.access_key_id is None:
                change = Change(caller.client.kind, request, request_id)
                pool.changes.append(change)
        caller.calls += 1
        seconds = self.rng.choice(self.plan.seconds) if seconds is None else seconds
        call = record.begin(
            caller.name,
            request,
            key=pool.about(request),
            request_id=f"{caller.client.kind}/{request_id.hex()}" if request_id else None,
            access_key_id=caller.access_key_id,
            account=caller.account,
        )
        with pool.expecting(request):
            try:
                response, node = await caller.client.ask(request, at=at, seconds=seconds, request_id=request_id)
            except KeyclusterError as error:
                record.end(call, outcome_of(error), at)
                return None
        record.end(call, ok(_recorded(response)), node, key=pool.learn(request, response))
        if change is not None:
            change.is_made = True
        return response


def _recorded(response: Shape) -> Members:
    """Converts a response for the history. A new access key's secret is replaced by its digest, which still lets two
    responses be compared."""
    members = plain(response)
    for holder in (members, *filter(lambda member: isinstance(member, dict), members.values())):
        if "SecretAccessKey" in holder:
            holder["SecretAccessKey"] = sha256(holder["SecretAccessKey"].encode()).hexdigest()
    return members


StepFunction = Callable[[StepContext], Awaitable[None]]
"""One kind of step in a plan. It performs one or more calls."""
