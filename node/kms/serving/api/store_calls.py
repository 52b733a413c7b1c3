"""Executes requests that need the HSMs of a custom key store.

Their handlers return a `KeyStoreRequest`. All requests for one store from one socket read are sent as a batch, by one
task: a task per request would cost twice the CPU time.

Each attempt calls one HSM. A request that is left without a result restarts from its handler, which rereads the state,
and goes to another HSM. So a key that was disabled in the meantime isn't used.

Rule L3 holds for each HSM call: in the event loop step in which it is sent, this node may serve and the store is
connected. The audit gate checks both again before the response is sent (`node/kms/audit/gate.py`).

Only an HSM's result tells which material it has used. That is compared with the key's disabled materials when the
result arrives, and again at the gate. An HSM that is too old to name it serves no key with disabled material.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final, cast

import trio
from msgspec import Struct

from keycluster.cluster.schema.commands import REQUEST_ID_BYTES
from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.errors import KmsError, ThrottlingException
from keycluster.cluster.wire.hsm import Content, Decrypt, Encrypt, HsmMessage, HsmRefusal
from keycluster.node.kms.audit.call_result import CallResult, StoreMaterial
from keycluster.node.kms.serving.api.fair_scheduler import FairScheduler
from keycluster.node.kms.serving.api.route import PendingRequest, RequestOptions
from keycluster.node.kms.serving.framework.key_store_request import KeyStoreRequest
from keycluster.node.kms.serving.framework.node_context import NodeContext
from keycluster.node.kms.serving.key_stores.refusals import (
    as_modelled,
    error_of_refusal,
    may_succeed_elsewhere,
    too_slow,
    unreachable,
)
from keycluster.node.kms.serving.key_stores.sessions import KeyStoreSessions, NoHsmReady, NoHsmResponse

USE_S_MAX: Final = 1.0
"""Timeout for an HSM to use a key, after which the next HSM is tried. An operation takes under a millisecond, but a
thousand may be queued ahead of it."""
MAKE_S_MAX: Final = 10.0
"""Timeout for an HSM to generate a key, which other HSMs must also write to disk."""
CALLS_MAX: Final = 64
"""Maximum batch size. The largest call has 4 KiB of content and 8 KiB of encryption context, and a frame holds 1 MiB.
"""


class StoreCall(Struct, eq=False):
    """The state of one request that is being executed by HSMs."""

    waiting: PendingRequest
    terms: RequestOptions
    ask: KeyStoreRequest
    request_id: bytes
    """The id under which the HSMs log the request. The audit trail uses the same id."""
    stores: tuple[str, ...]
    """All key stores whose HSMs were called."""
    patience_s: float
    """The current timeout for one HSM call."""
    avoided: frozenset[tuple[str, NodeId]] = frozenset()
    """The HSMs that have failed this request, as (store, HSM node)."""
    has_timed_out: bool = False
    """Whether one of the HSMs in `avoided` didn't respond."""
    refusal: KmsError | None = None
    """The error if no other HSM is left: that of one which throttled the request, or else the last one's."""
    result: Any = None
    """A response, a command body, or a KmsError. None while HSMs still have to be called."""
    materials: tuple[StoreMaterial, ...] = ()


class StoreCalls:
    """The part of dispatch that sends requests to HSMs and fails over between them."""

    def __init__(
        self,
        context: NodeContext,
        *,
        scheduler: FairScheduler,
        sessions: KeyStoreSessions,
        again: Callable[[PendingRequest, RequestOptions], Any],
        refused: Callable[[str, Exception], KmsError],
    ) -> None:
        """`again` reruns a request's handler under the lease.

        `refused` converts its exception to the caller's error.
        """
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
        """Tries one HSM after another until the call has a result, which happens by its deadline at the latest."""
        while call.result is None:
            await self.ask([call])
        if isinstance(call.result, KmsError) and call.ask.fallback is not None:
            call.result, call.stores = call.ask.fallback, ()

    async def ask(self, calls: Sequence[StoreCall]) -> None:
        """Makes one attempt to have an HSM execute a batch of calls (see `together`). Calls that have no result
        afterwards need another attempt."""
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
                call.has_timed_out = True
            await self._start_again(calls)
        except NoHsmReady as reason:
            await self._nobody_ready(calls, f"{reason}")
        except KmsError as refusal:
            for call in calls:
                call.result = self._failed(call, refusal)

    async def _nobody_ready(self, calls: Sequence[StoreCall], reason: str) -> None:
        """Handles calls for which no HSM is left to try.

        An HSM that timed out may only have been slow, above all if it has taken over the load of a failing one. It is
        retried with a longer timeout, or an overloaded HSM would do all its work in vain.
        """
        slow = [call for call in calls if call.has_timed_out]
        for call in calls:
            if call in slow:
                call.avoided, call.has_timed_out = frozenset(), False
                call.patience_s *= 2
            else:
                call.result = call.refusal or self._failed(call, unreachable(call.waiting.route.name, reason))
        if slow:
            await self._start_again(slow)

    async def _scheduled(self, calls: Sequence[StoreCall], work: Callable[[], None]) -> None:
        """Runs work on the calls' behalf through the fair scheduler, so that it is limited like their handlers."""
        await self._scheduler.run(calls[0].waiting.caller.account, work)

    async def _start_again(self, calls: Sequence[StoreCall]) -> None:
        await trio.lowlevel.checkpoint()  # Lets a link that has just closed report it before it is used again.
        await self._scheduled(calls, partial(self._read_again, calls))

    def _read_again(self, calls: Sequence[StoreCall]) -> None:
        now = trio.current_time()
        for call in calls:
            if call.terms.deadline <= now:
                call.result = self._failed(call, too_slow())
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
            if refusal is not None:
                error = error_of_refusal(call.waiting.route.name, refusal)
                is_worth_retrying = may_succeed_elsewhere(refusal)
            elif (disabled := self._material_refusal(call, own)) is not None:
                error, is_worth_retrying = disabled, False
            else:
                self._advance(call, partial(call.ask.then, own))
                continue
            error = self._failed(call, error)
            if is_worth_retrying:
                call.avoided |= {(call.ask.store, member)}
                # A busy HSM can serve a retry, whatever is wrong with the others. Clients don't retry their errors.
                if not isinstance(call.refusal, ThrottlingException):
                    call.refusal = error
                self._advance(call, partial(self._again, call.waiting, call.terms))
            else:
                call.result = error

    def _material_refusal(self, call: StoreCall, answers: Sequence[HsmMessage]) -> KmsError | None:
        """Returns the error for a result that must not be used. Otherwise notes its material for the audit gate."""
        ask = call.ask
        if ask.key_id is None:
            return None
        request, result = cast(Encrypt | Decrypt, ask.requests[0]), cast(Content, answers[0])
        used = StoreMaterial(ask.key_id, result.material or request.key, isinstance(request, Encrypt))
        refusal = self._context.material_refusal(used)
        if refusal is None:
            call.materials += (used,)
        return refusal

    def _advance(self, call: StoreCall, step: Callable[[], Any]) -> None:
        try:
            made = step()
        except Exception as error:  # noqa: BLE001  # Either becomes a response or stops the node.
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
    """Builds the response to a data plane request whose call has a result."""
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
        materials=call.materials,
    )


def logged_as(request_id: bytes) -> str:
    """Formats a request id as a UUID string, as AWS does."""
    digits = request_id.hex()
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"


def together(calls: Iterable[StoreCall]) -> list[list[StoreCall]]:
    """Groups calls into batches that can each be sent to an HSM as one frame.

    All calls in a batch are for the same store and avoid the same HSMs. A call with little time left is sent alone,
    because its deadline would cut the others short.
    """
    now = trio.current_time()
    found: dict[object, list[StoreCall]] = {}
    for call in calls:
        is_alone = call.terms.deadline < now + call.patience_s
        found.setdefault(id(call) if is_alone else (call.ask.store, call.avoided, call.patience_s), []).append(call)
    return [group[start : start + CALLS_MAX] for group in found.values() for start in range(0, len(group), CALLS_MAX)]
