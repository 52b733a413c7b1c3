"""Requests that need the HSMs of a custom key store.

Their handlers return an `KeyStoreRequest`. All that one receive brought for one store is asked together, by one task: a
task for each request would cost twice as much processor time.

Requests go in rounds. In each round one HSM is asked. Whoever has no result then starts again from the handler, which
reads the state anew, and goes to another HSM. So a key that was disabled meanwhile isn't used.

Rule L3 holds for each question. In the step of the event loop in which it is sent, this node may serve and the store is
connected. The gate checks both once more when the answer leaves (`node/audit/gate.py`).
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final

import trio
from msgspec import Struct

from keycluster.cluster.schema.commands import REQUEST_ID_BYTES
from keycluster.cluster.schema.operations import Plane
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.errors import KmsError
from keycluster.cluster.wire.hsm import HsmMessage, HsmRefusal
from keycluster.node.api.fair_scheduler import FairScheduler
from keycluster.node.api.route import PendingRequest, RequestOptions
from keycluster.node.audit.call_result import CallResult
from keycluster.node.key_stores.refusals import as_modelled, error_of_refusal, may_succeed_elsewhere, unreachable
from keycluster.node.key_stores.sessions import KeyStoreSessions, NoHsmReady, NoHsmResponse
from keycluster.node.operations.framework.key_store_request import KeyStoreRequest
from keycluster.node.operations.framework.node_context import NodeContext

USE_S_MAX: Final = 1.0
"""How long an HSM may take to use a key. Then the next one is asked. A use takes under a millisecond, but a thousand
may wait before it."""
MAKE_S_MAX: Final = 10.0
"""To make a key, which other HSMs must have on disk too."""
CALLS_MAX: Final = 64
"""Asked together. The largest has 4 KiB of content and 8 KiB of context, and the link's frames 1 MiB."""


class StoreCall(Struct, eq=False):
    """One request on its way through the HSMs."""

    waiting: PendingRequest
    terms: RequestOptions
    ask: KeyStoreRequest
    request_id: bytes
    """By which the HSMs log it. The audit trail has the same."""
    stores: tuple[str, ...]
    """All whose HSMs were asked."""
    patience_s: float
    """How long an HSM may take."""
    avoided: frozenset[tuple[str, NodeId]] = frozenset()
    """HSMs that have failed it, each with its store."""
    refusal: KmsError | None = None
    """What the last of them said, if anything."""
    result: Any = None
    """A response, the body of a command, or a KmsError. None as long as HSMs have to be asked."""


class StoreCalls:
    """One node's, a part of dispatch."""

    def __init__(
        self,
        context: NodeContext,
        *,
        scheduler: FairScheduler,
        sessions: KeyStoreSessions,
        again: Callable[[PendingRequest, RequestOptions], Any],
        refused: Callable[[str, Exception], KmsError],
    ) -> None:
        """`again` carries out a request's handler under the lease. `refused` makes an answer of what it raises."""
        self._context = context
        self._scheduler = scheduler
        self._sessions = sessions
        self._again = again
        self._refused = refused

    def new(self, waiting: PendingRequest, terms: RequestOptions, ask: KeyStoreRequest) -> StoreCall:
        is_change = waiting.route.operation.plane is Plane.WRITE
        request_id = terms.request_id if is_change else None
        request_id = request_id or self._context.entropy.random_bytes(REQUEST_ID_BYTES)
        return StoreCall(waiting, terms, ask, request_id, (ask.store,), MAKE_S_MAX if is_change else USE_S_MAX)

    async def finish(self, call: StoreCall) -> None:
        """Goes on until there is a result, at the latest by the deadline."""
        while call.result is None:
            await self.ask([call])

    async def ask(self, calls: Sequence[StoreCall]) -> None:
        """One round, for calls that `together` has put together. Those without a result afterwards need another."""
        store, sessions = calls[0].ask.store, self._sessions
        avoided = [member for its_store, member in calls[0].avoided if its_store == store]
        deadline = min(trio.current_time() + calls[0].patience_s, *[call.terms.deadline for call in calls])
        try:
            if not sessions.is_ready(store, avoided):
                await sessions.until_ready(store, avoided, deadline=deadline)
                await self._start_again(calls)
            elif (refusal := self._context.store_refusal(store)) is not None:
                for call in calls:
                    call.result = as_modelled(call.waiting.route.operation, refusal)
            else:
                member, answers = await sessions.ask_all(
                    store,
                    [request for call in calls for request in call.ask.requests],
                    request_ids=[call.request_id for call in calls for _ in call.ask.requests],
                    deadline=deadline,
                    avoided=avoided,
                )
                await self._scheduled(calls, partial(self._take_answers, calls, member, answers))
        except NoHsmResponse as silent:
            for call in calls:
                call.avoided |= {(store, silent.member)}
            await self._start_again(calls)
        except NoHsmReady as reason:
            await self._nobody_ready(calls, f"{reason}")
        except KmsError as refusal:
            for call in calls:
                call.result = self._failed(call, refusal)

    async def _nobody_ready(self, calls: Sequence[StoreCall], reason: str) -> None:
        """HSMs that were silent, while none refused, may only have been slow. They are asked again and get more time:
        otherwise an overloaded HSM would do all its work in vain."""
        slow = [call for call in calls if call.avoided and call.refusal is None]
        for call in calls:
            if call in slow:
                call.avoided = frozenset()
                call.patience_s *= 2
            else:
                call.result = call.refusal or self._failed(call, unreachable(call.waiting.route.name, reason))
        if slow:
            await self._start_again(slow)

    async def _scheduled(self, calls: Sequence[StoreCall], work: Callable[[], None]) -> None:
        """Handlers take turns, and so does what they left to do."""
        await self._scheduler.run(calls[0].waiting.caller.account, work)

    async def _start_again(self, calls: Sequence[StoreCall]) -> None:
        await trio.lowlevel.checkpoint()  # A link that has just ended must get to say so before it is asked again.
        await self._scheduled(calls, partial(self._read_again, calls))

    def _read_again(self, calls: Sequence[StoreCall]) -> None:
        now = trio.current_time()
        for call in calls:
            if call.terms.deadline <= now:
                reason = "no HSM answered in time"
                call.result = call.refusal or self._failed(call, unreachable(call.waiting.route.name, reason))
            else:
                self._advance(call, partial(self._again, call.waiting, call.terms))

    def _take_answers(
        self, calls: Sequence[StoreCall], member: NodeId, answers: Sequence[HsmMessage | HsmRefusal]
    ) -> None:
        rest = iter(answers)
        for call in calls:
            refusal, own = None, []
            for answer in islice(rest, len(call.ask.requests)):
                if isinstance(answer, HsmRefusal):
                    refusal = answer
                else:
                    own.append(answer)
            if refusal is None:
                self._advance(call, partial(call.ask.then, own))
                continue
            error = self._failed(call, error_of_refusal(call.waiting.route.name, refusal))
            if may_succeed_elsewhere(refusal):
                call.avoided |= {(call.ask.store, member)}
                call.refusal = error
                self._advance(call, partial(self._again, call.waiting, call.terms))
            else:
                call.result = error

    def _advance(self, call: StoreCall, step: Callable[[], Any]) -> None:
        try:
            made = step()
        except Exception as error:  # noqa: BLE001  # Becomes an answer, or ends the node.
            call.result = self._failed(call, error)
            return
        if isinstance(made, KeyStoreRequest):
            call.ask = made
            if made.store not in call.stores:  # ReEncrypt may move data from one store to another.
                call.stores += (made.store,)
        else:
            call.result = made

    def _failed(self, call: StoreCall, error: Exception) -> KmsError:
        return self._refused(call.waiting.route.name, error)


def answer_of(call: StoreCall) -> CallResult:
    """The answer to a request on the data plane whose call has a result."""
    waiting, result = call.waiting, call.result
    error = result if isinstance(result, KmsError) else None
    return CallResult(
        waiting.number,
        waiting.route.name,
        waiting.caller,
        None if error is not None else result,
        error,
        waiting.request,
        stores=call.stores,
        logged_as=logged_as(call.request_id),
        details=waiting.details,
    )


def logged_as(request_id: bytes) -> str:
    """A request id as AWS writes it."""
    digits = request_id.hex()
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"


def together(calls: Iterable[StoreCall]) -> list[list[StoreCall]]:
    """Puts together what one question to an HSM may be about.

    All calls of a list are for one store and avoid the same HSMs, and they fit into one frame. A call with little time
    left is alone, because the others would get no answer after its deadline.
    """
    now = trio.current_time()
    found: dict[object, list[StoreCall]] = {}
    for call in calls:
        is_alone = call.terms.deadline < now + call.patience_s
        found.setdefault(id(call) if is_alone else (call.ask.store, call.avoided, call.patience_s), []).append(call)
    return [group[start : start + CALLS_MAX] for group in found.values() for start in range(0, len(group), CALLS_MAX)]
