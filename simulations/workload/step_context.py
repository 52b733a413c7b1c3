"""What a step of a client works with: it sends calls, and writes each outcome into the history before anything else
happens."""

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
from keycluster.simulations.trace import Trace, What
from keycluster.simulations.workload.api_client import CHANGES, ApiClient, OpenApiClient, operation_of
from keycluster.simulations.workload.plan import Plan
from keycluster.simulations.workload.pool import AccountPool, Change, Pool

REQUEST_ID_BYTES = 16


class Stopped(Exception):
    """A change has failed, or may have been made or not."""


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
            self.trace.note(call.invoked_ns, client, What.CALL, call.number, call.operation, call.key)
        return call

    def end(self, call: Call, outcome: Outcome, node: str | None, *, key: str | None = None) -> None:
        self.history.end(call, self.now_ns(), outcome, node, key=key)
        if self.trace is not None:
            said = " ".join(filter(None, (outcome.kind.value, outcome.code)))
            self.trace.note(call.returned_ns or 0, call.client, What.RETURNS, call.number, said, node)


@dataclass(slots=True)
class Caller:
    """A client of the workload: its access key and its connection to one of the two APIs."""

    name: str
    client: ApiClient
    client_environment: ClientEnvironment
    """For its envelope encryption."""
    open_client: OpenApiClient
    operator: "Caller | None" = None
    """A client that may do what only operators may. Set if this one can't: the AWS API has no such operations."""
    access_key_id: str | None = None
    """None for an access key that is never deactivated."""
    account: str = ""
    """Empty if all clients of the run have the same one."""
    calls: int = 0
    """Calls begun so far."""


@dataclass(slots=True)
class Shared:
    """What all clients of a run share."""

    plan: Plan
    pool: Pool
    record: Record
    failures: list[Failure] = field(default_factory=list)
    """What steps themselves found wrong."""
    has_crowd: bool = False
    """Whether a client is making as many calls as it can (`crowds.py`)."""


@dataclass(slots=True)
class StepContext:
    """The context of one step. It has an `rng` of its own, so that its draws don't depend on other steps."""

    caller: Caller
    shared: Shared
    rng: random.Random

    @property
    def plan(self) -> Plan:
        return self.shared.plan

    @property
    def pool(self) -> AccountPool:
        return self.shared.pool.of(self.caller.account)

    def by(self, caller: Caller) -> "StepContext":
        """The same step's context for another client."""
        return StepContext(caller, self.shared, self.rng)

    def node(self) -> str | None:
        """Sometimes a node, to ask it and no other."""
        nodes = self.caller.client.nodes
        return self.rng.choice(nodes) if nodes and self.rng.random() < self.plan.pin_chance else None

    def request_id(self) -> bytes | None:
        """A new request id. None for a client that sends none."""
        return self.rng.randbytes(REQUEST_ID_BYTES) if self.caller.client.sends_ids else None

    async def change(self, request: Shape) -> Any:
        """The response. Raises `Stopped` without one. Others don't repeat the request: it could undo a later one."""
        response = await self.ask(request, at=self.node(), request_id=self.request_id())
        if response is None:
            raise Stopped
        return response

    async def ask(
        self, request: Shape, *, at: str | None = None, request_id: bytes | None = None, seconds: float | None = None
    ) -> Shape | None:
        """Sends a request. Returns the response, or None for any other outcome. A change gets a new id unless one is
        given, or the client sends none."""
        caller, pool, record = self.caller, self.pool, self.shared.record
        if not caller.client.sends_ids:
            request_id = None  # A repeat through this client is a request of its own.
        is_change, change = operation_of(request) in CHANGES, None
        if is_change and request_id is None:
            request_id = self.request_id()
            # Others can't repeat what was requested by an access key of its own: ids belong to a principal.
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
    """The response as it stands in the history. Only a digest of a new access key's secret is kept, by which two
    answers can be compared."""
    members = plain(response)
    for holder in (members, *filter(lambda member: isinstance(member, dict), members.values())):
        if "SecretAccessKey" in holder:
            holder["SecretAccessKey"] = sha256(holder["SecretAccessKey"].encode()).hexdigest()
    return members


StepFunction = Callable[[StepContext], Awaitable[None]]
"""One kind of step in a plan, which makes a call or a few."""
