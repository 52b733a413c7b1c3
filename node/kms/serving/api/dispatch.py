"""Takes a request from a decoded frame or HTTP request to its response, in the same way for both APIs.

Rule L3 fixes the order of steps for the requests from one socket read. `enter` reads the clock, checks the lease and
checks for a suspension; then the server looks up the caller's access key; then `begin` decodes and handles the request.
There is no `await` between them, so all steps see the same state: the view advances only between event loop steps.

- `begin` handles data plane requests synchronously, without a task or a lock. The exceptions are keys in a custom key
  store, which need its HSMs (`store_calls.py`), and key pairs that need a thread (`slow_work.py`).
- Any other request is returned as `PendingRequest` and executed by `perform`, in a task of the connection and under the
  caller's deadline. A read waits until the state that it saw is applied everywhere (rule L10). A write is proposed and
  waits until it may be acknowledged (rule L5).
- An error that must not reveal whether a key exists is delayed to a constant time after the request. Meanwhile the
  key's owner is looked up for the audit trail.
- All handlers share the event loop with heartbeats and leases, so they are scheduled fairly under load
  (`fair_scheduler.py`).

The caller's access key is looked up in the applied state for every request (security.md, 7): a connection caches a
credential's id and version, not a decision.
"""

from collections.abc import Awaitable, Callable, Mapping
from copy import copy
from functools import partial
from typing import Any, Final, NewType, cast

import msgspec
import trio
from msgspec.structs import replace

from keycluster.cluster.authorisation.authorise import authorise_operator
from keycluster.cluster.authorisation.denials import HiddenKeyDenied
from keycluster.cluster.authorisation.resolve import ACCOUNT_PATTERN
from keycluster.cluster.authorisation.scopes import (
    as_auditor,
    check_auditable,
    check_auditor,
    check_may_request,
    check_scope,
)
from keycluster.cluster.authorisation.stored_policies import NotCompiledYet
from keycluster.cluster.environment import Helpers
from keycluster.cluster.failures import MACHINE_FAILURES, describe_bug
from keycluster.cluster.rerun import RerunHandler
from keycluster.cluster.schema.commands import (
    COMMAND_BYTES_MAX,
    NO_REQUEST_ID,
    REQUEST_ID_BYTES,
    Caller,
    CommandBody,
    check_version,
    encode_command,
    hash_parameters,
)
from keycluster.cluster.schema.operation import Plane, Scope, Service
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.schema.region.records import is_confirmed
from keycluster.cluster.schema.roles_anywhere.logins import CREATE_SESSION, CreateSession
from keycluster.cluster.state_machine.audit.journal import receipt_of
from keycluster.cluster.state_machine.transition import DOMAIN_KEY_CHANGED
from keycluster.cluster.types import SECOND, AccountId, Instant, LogIndex, RunningTime
from keycluster.cluster.wire.dry_runs import SIMULATE_REQUESTS
from keycluster.cluster.wire.errors import (
    NOT_READY,
    KeyUnavailableException,
    KmsError,
    KMSInternalException,
    ThrottlingException,
    UnknownOperationException,
    UnrecognizedClientException,
    ValidationException,
    without_trace,
)
from keycluster.cluster.wire.frames import ANONYMOUS
from keycluster.cluster.wire.shape import without_grant_tokens
from keycluster.cluster.wire.strict import StrictDecoder
from keycluster.node.common.concurrency.shared_counters import ALONE, SharedCounters
from keycluster.node.common.system.suspension import WatchedClock
from keycluster.node.kms.audit.call_result import CallDetails, CallResult
from keycluster.node.kms.audit.control_allowance import ControlAllowance
from keycluster.node.kms.audit.gate import STATUS
from keycluster.node.kms.audit.record import GET_RESOURCES
from keycluster.node.kms.audit.resources import find_resources, names_other_account
from keycluster.node.kms.audit.spool_capacity import SpoolCapacity
from keycluster.node.kms.serving.api.dry_runs import DraftConsensus, ProbesOnly, execute_all
from keycluster.node.kms.serving.api.fair_scheduler import FairScheduler
from keycluster.node.kms.serving.api.query_protocol import FormDecoder
from keycluster.node.kms.serving.api.refusal_log import RefusalLog
from keycluster.node.kms.serving.api.rest_protocol import decode_session_request
from keycluster.node.kms.serving.api.route import DelayedRefusal, OperatorHandler, PendingRequest, RequestOptions, Route
from keycluster.node.kms.serving.api.slow_work import SlowWorkPool
from keycluster.node.kms.serving.api.store_calls import StoreCalls, answer_of, logged_as
from keycluster.node.kms.serving.api.unsigned import CERTIFICATES, VERIFIED_LOGIN_SECONDS
from keycluster.node.kms.serving.caches.credential import Credential
from keycluster.node.kms.serving.framework.invocation import Invocation, NotArchivedYet, carry_out, check_write
from keycluster.node.kms.serving.framework.key_store_request import KeyStoreRequest
from keycluster.node.kms.serving.framework.node_context import NodeContext
from keycluster.node.kms.serving.framework.operator_context import OperatorCall
from keycluster.node.kms.serving.framework.refusal_reasons import EXPLAINABLE, reason_for
from keycluster.node.kms.serving.framework.slow import NotComputedYet, SliceDone, compilation
from keycluster.node.kms.serving.handlers.audit.trails import TRAIL_HANDLERS
from keycluster.node.kms.serving.handlers.iam.credentials import with_secret
from keycluster.node.kms.serving.handlers.iam.sessions import caller_of
from keycluster.node.kms.serving.handlers.multi_region.replicas import CROSS_REGION_WRITES, wait_for_other_region
from keycluster.node.kms.serving.issuers.refresh import IssuerKeyRefresh
from keycluster.node.kms.serving.issuers.web_identity import UnknownSigningKey
from keycluster.node.kms.serving.key_stores.sessions import KeyStoreSessions
from keycluster.node.kms.serving.registry import HANDLERS, request_type
from keycluster.node.kms.upkeep.consensus.interface import NoLeader, NotSettledYet
from keycluster.node.kms.upkeep.identity.session_token import TEMPORARY_PREFIX

SETTLES_SECONDS: Final = 3.0
ARCHIVE_WAIT_SECONDS: Final = 3.0
"""The time for which the first use of a new key waits for the archive, before it fails with a retryable error."""
ARCHIVE_POLL_SECONDS: Final = 0.01
NOT_SERVING_TEXT: Final = "This node can't serve at the moment. Try another node of the region."
DEADLINE_TEXT: Final = "The request could not be completed in time. It can be retried with the same request id."
EMPTY_RESPONSE: Final = b"\x80"  # msgpack's empty map.
TOO_LARGE_TEXT: Final = f"The request is too large: it results in a write of more than {COMMAND_BYTES_MAX:,} bytes."
SLICES_PER_PAUSE: Final = 2
SLICE_PAUSE_SECONDS: Final = 0.001
"""A long read pauses about half of the time. A busy event loop would delay the thread that syncs audit records."""
NOT_ACTIVE_TEXT: Final = "The access key is not known, or no longer active."
NOT_OFFERED_TEXT: Final = "This operation is not known, or not offered here."
FAULT_TEXT: Final = "An internal failure occurred."

_WITH_ID: Final = frozenset({Plane.WRITE, Plane.OPERATOR})
"""Kinds of operation for which the node generates a request id if the client sent none. NO_REQUEST_ID is reserved for
the region's internal commands."""

HELD_BACK_NS: Final = 20_000_000
"""Fixed latency of an error that must not reveal whether a key exists (security.md, 10). It exceeds the time to read a
key's row and evaluate the longest policy."""

Serving = NewType("Serving", bool)
"""Whether this node may serve the requests from one socket read. Only `Dispatch.enter` creates this type and `begin`
requires it, so the type checker enforces rule L3's order in both servers."""


class SessionInvalid(Exception):
    """A connection's requests must not be executed: since the connection was established, this process was suspended or
    the client's access key was temporarily deactivated."""


class Dispatch:
    """Routes requests to their handlers and executes them. Both APIs of a request server share one instance."""

    def __init__(
        self,
        context: NodeContext,
        *,
        clock: WatchedClock,
        sessions: KeyStoreSessions,
        helpers: Helpers,
        operators: Mapping[str, OperatorHandler] | None = None,
        room: SpoolCapacity | None = None,
        settles_seconds: float = SETTLES_SECONDS,
        tally: SharedCounters = ALONE,
    ) -> None:
        """`operators` maps the names of operator-only operations to their handlers.

        `room` tracks the space for audit records, without which no request is served. `settles_seconds` must exceed the
        time for which an election and a dead member's lease can delay a write from being applied on every serving node.
        """
        self._context = context
        self._clock = clock
        self._refusals = RefusalLog()
        self._issuer_keys = IssuerKeyRefresh(context.node, context.consensus)
        self._helpers = helpers
        self._is_dry_run = False
        self._slow = SlowWorkPool(helpers, tally.of("slow work"))
        self._room = room or SpoolCapacity()
        self._allowance = ControlAllowance()
        self.bugs = 0
        """Number of requests that an unexpected exception has failed."""
        self._settles_seconds = settles_seconds
        self.scheduler = FairScheduler(cpu_time=clock.cpu_seconds)
        """Schedules all work for callers: `begin`, and the handlers that `perform` runs, except those for operators."""
        context.claim_idle_loop = self.scheduler.claim_idle_loop
        self.stores = StoreCalls(
            context, scheduler=self.scheduler, sessions=sessions, again=self._retry_handler, refused=self.refusal
        )
        self.aws_routes: dict[str, Route] = {}
        """The AWS API's routes for KMS."""
        self.query_routes: dict[Service, dict[str, Route]] = {Service.IAM: {}, Service.STS: {}}
        """The AWS API's routes for the services that use the query protocol."""
        self.rest_routes: dict[str, Route] = {}
        """The AWS API's routes for IAM Roles Anywhere."""
        self.native_routes: dict[str, Route] = {}
        for name, handler in HANDLERS.items():
            operation = OPERATIONS[name]
            decoder = StrictDecoder(request_type(operation))
            if operation.service is Service.KMS:
                self.aws_routes[name] = Route(operation, handler, decoder.from_json)
            elif operation.service is Service.ROLES_ANYWHERE:
                self.rest_routes[name] = Route(
                    operation, handler, decoder.from_json if operation.is_signed else decode_session_request
                )
            elif operation.service in self.query_routes:
                form = FormDecoder(request_type(operation))
                self.query_routes[operation.service][name] = Route(operation, handler, form.decode)
            self.native_routes[name] = Route(operation, handler, decoder.from_msgpack)
        self.unsigned_routes = {name: each for name, each in self.native_routes.items() if not each.operation.is_signed}
        """The native API's routes for clients without an access key."""
        self.trail_routes = {
            operation.name: Route(operation, handler, StrictDecoder(request).from_json)
            for operation, request, handler in TRAIL_HANDLERS
        }
        """The routes for CloudTrail, which only the AWS API offers."""
        finding = OPERATIONS[GET_RESOURCES]
        self.tagging_routes = {
            finding.name: Route(finding, HANDLERS[finding.name], StrictDecoder(request_type(finding)).from_json)
        }
        for name, operators_handler in (operators or {}).items():
            operation = OPERATIONS[name]
            decode = StrictDecoder(request_type(operation)).from_msgpack
            self.native_routes[name] = Route(operation, operators_handler, decode)

    @property
    def running_time(self) -> RunningTime:
        """The timestamp for a request that is read now: the total time that the region has had a leader, as of the
        newest applied command."""
        return self._context.consensus.running_time

    def enter(self, session: int) -> Serving:
        """Checks the lease for the requests from one socket read. Call it after the read and before reading any state.

        `session` is the value of `WatchedClock.suspensions` when the connection's session began. Raises
        `SessionInvalid`.
        """
        serving = self._context.consensus.may_serve()  # Reads the clock, which detects a suspension.
        if self._clock.suspensions != session:
            raise SessionInvalid
        return Serving(serving)

    def credential(self, access_key_id: str) -> Credential | None:
        """Returns the current credential for an access key, or None if it is unknown or inactive. Raises KmsError."""
        try:
            credential = self._context.credential(access_key_id)
        except KmsError as error:
            self._refusals.note("log-in", error)
            raise
        region = self._context.region_record
        # An unknown access key may be among the lost writes, so its application must fail over too.
        if region.held_before and (credential is None or not is_confirmed(region, credential.record)):
            raise KeyUnavailableException(NOT_READY)
        if credential is None or not credential.record.active:
            return None
        if credential.record.valid_until:
            self._context.authoriser.check_credential(credential.record)
        return credential

    def begin(  # noqa: PLR0912  # Further calls would slow every request down.
        self,
        routes: Mapping[str, Route],
        operation: str,
        content: Any,
        *,
        number: int,
        caller: Caller,
        serving: Serving,
    ) -> CallResult | PendingRequest:
        """Decodes a request and returns its response, or a pending request for `perform` to execute.

        `content` is the request in the form that `routes` decode.
        """
        route = routes.get(operation)
        if route is None:
            return self._begin_audit(routes, operation, content, number=number, caller=caller)
        if caller.identity or caller.access_key_id.startswith(TEMPORARY_PREFIX):
            try:
                self._check_identity(caller)
            except KmsError as error:  # Treated like an invalid access key: an authentication failure.
                refusal = error if serving else route.unavailable(NOT_SERVING_TEXT)
                return CallResult(
                    number, "", caller, None, without_trace(refusal), details=CallDetails(operation=operation)
                )
        request, ask, unseen, details = None, None, None, CallDetails()
        try:
            if caller.scope:
                check_scope(caller.scope, route.operation.name)
            if self._room.is_tight:
                self._check_room(route, caller)
            request = route.decode(content)
            if serving and caller.access_key_id not in self._context.authoriser.active:
                self._check_account(caller, route)
            if route.is_inline:
                if not serving:
                    return CallResult(number, operation, caller, None, route.unavailable(NOT_SERVING_TEXT), request)
                response = carry_out(route.operation, route.handler, caller, self._context, request, details=details)
                if not isinstance(response, KeyStoreRequest):
                    return CallResult(number, operation, caller, response, None, request, details=details)
                ask = response
        except RerunHandler:
            pass
        except HiddenKeyDenied as error:
            unseen = DelayedRefusal(self.refusal(operation, error), self._clock.read_at)
        except Exception as error:  # noqa: BLE001  # Either becomes a response or stops the node.
            refusal = self.refusal(operation, error)
            if request is not None and not refusal.retryable:
                find_resources(self._context.view, route.operation, caller, request, details, error=refusal)
            return CallResult(number, operation, caller, None, refusal, request, details=details)
        if operation == CREATE_SESSION and caller.access_key_id == ANONYMOUS:
            caller = replace(caller, account=CERTIFICATES)
        return PendingRequest(route, caller, request, number, ask, unseen, details=details)

    def _begin_audit(
        self, routes: Mapping[str, Route], operation: str, content: Any, *, number: int, caller: Caller
    ) -> CallResult | PendingRequest:
        """Begins an operator's read in any account, whose operation the native API names `ACCOUNT/OPERATION`."""
        account, _, name = operation.partition("/")
        route = routes.get(name) if routes is self.native_routes and ACCOUNT_PATTERN.fullmatch(account) else None
        if route is None:
            return CallResult(number, operation, caller, None, UnknownOperationException(NOT_OFFERED_TEXT))
        try:
            credential = self.credential(caller.access_key_id)
            check_auditor(credential.record if credential is not None else None, name)
            if self._room.is_tight:
                self._check_room(route, caller)
            request, partition = route.decode(content), self._context.region_record.partition
        except Exception as error:  # noqa: BLE001  # Either becomes a response or stops the node.
            return CallResult(number, name, caller, None, self.refusal(name, error))
        reader = as_auditor(caller, AccountId(account), partition)
        return PendingRequest(
            route, reader, request, number, details=CallDetails(audited_account=account), auditor=caller
        )

    async def perform(self, waiting: PendingRequest, terms: RequestOptions) -> CallResult:
        """Executes a pending request. Returns a response by the deadline, unless cancelled or the node has to stop."""
        route = waiting.route
        if waiting.held_back is not None:
            return await self._hold_back(waiting, waiting.held_back)
        if waiting.ask is not None:
            call = self.stores.new(waiting, terms, waiting.ask)
            await self.stores.finish(call)
            return answer_of(call)
        if route.operation.plane in _WITH_ID and terms.request_id in (None, NO_REQUEST_ID):
            terms = replace(terms, request_id=self._context.entropy.random_bytes(REQUEST_ID_BYTES))
        since = self._clock.now()
        response: msgspec.Struct | None = None
        error: KmsError | None = route.unavailable(DEADLINE_TEXT)
        with trio.move_on_at(terms.deadline):
            try:
                response, error = await self._work(waiting, terms), None
            except HiddenKeyDenied as refusal:
                return await self._hold_back(waiting, DelayedRefusal(self.refusal(route.name, refusal), since))
            except Exception as refusal:  # noqa: BLE001  # As above.
                error = self.refusal(route.name, refusal)
            if route.operation.hides_its_time:
                await self._pad_latency(since)
        if isinstance(response, KeyStoreRequest):  # The handler had to wait for something else first.
            return await self.perform(replace(waiting, ask=response), terms)
        is_decided = error is not None and not error.retryable  # A node without a lease reads no state.
        if error is not None and is_decided and self._is_write_to_other_account(waiting):
            return await self._hold_back(waiting, DelayedRefusal(error, self._clock.now()), terms.request_id or b"")
        receipt = waiting.details.receipt
        if is_decided or (receipt is not None and not receipt.time):  # Version 2's receipts list no resources.
            find_resources(
                self._context.view, route.operation, waiting.caller, waiting.request, waiting.details, error=error
            )
        request_id = (terms.request_id if route.operation.plane in _WITH_ID else None) or b""
        is_logged_elsewhere = route.name in CROSS_REGION_WRITES or getattr(waiting.request, "custom_key_store_id", None)
        return CallResult(
            waiting.number,
            route.name,
            waiting.sender if response is None else caller_of(waiting.details.command, waiting.sender),
            response,
            error,
            waiting.request,
            request_id,
            logged_as=logged_as(request_id) if request_id and is_logged_elsewhere else "",
            details=waiting.details,
        )

    async def _hold_back(
        self, waiting: PendingRequest, held_back: DelayedRefusal, request_id: bytes = b""
    ) -> CallResult:
        """Returns an error exactly `HELD_BACK_NS` after the request arrived. The fixed latency hides the time taken to
        authorise the request and to look up the key's owner."""
        route, caller, request, details = waiting.route, waiting.caller, waiting.request, waiting.details
        find_resources(self._context.view, route.operation, caller, request, details, error=held_back.refusal)
        await self._pad_latency(held_back.since)
        return CallResult(
            waiting.number, route.name, waiting.sender, None, held_back.refusal, request, request_id, details=details
        )

    def _is_write_to_other_account(self, waiting: PendingRequest) -> bool:
        is_write = waiting.route.operation.plane is Plane.WRITE
        return is_write and names_other_account(
            waiting.route.operation, waiting.request, waiting.caller, waiting.details
        )

    async def _pad_latency(self, since: Instant) -> None:
        """Sleeps until `HELD_BACK_NS` after `since`, so that a response's latency doesn't reveal its
        processing time."""
        left = HELD_BACK_NS - (self._clock.now() - since)
        await trio.sleep(max(left, 0) / SECOND)

    async def _work(self, waiting: PendingRequest, terms: RequestOptions) -> msgspec.Struct:
        match waiting.route.operation.plane:
            case Plane.DATA:
                return await self._use(waiting)
            case Plane.READ if waiting.route.name == SIMULATE_REQUESTS:
                return await self._dry_run(waiting, terms)
            case Plane.READ:
                return await self._read(waiting)
            case Plane.WRITE:
                return await self._under_active_key(partial(self._write, waiting, terms))
            case Plane.OPERATOR:
                return await self._under_active_key(partial(self._administer, waiting, terms))

    async def _dry_run(self, waiting: PendingRequest, terms: RequestOptions) -> msgspec.Struct:
        """Executes the requests with a copy of this dispatch, whose writes go to a draft of the state."""
        await self._read(waiting)
        scheduled = partial(self.scheduler.run, waiting.caller.account)
        draft, trial = DraftConsensus(self._context, self._helpers, scheduled), copy(self)
        trial._context, trial._is_dry_run = draft.context, True
        trial.stores = cast(StoreCalls, ProbesOnly(self.stores))

        async def execute(route: Route, content: bytes) -> CallResult:
            begin = partial(trial.begin, {route.name: route}, route.name, content, number=0, caller=waiting.caller)
            begun = await self.scheduler.run(waiting.caller.account, partial(begin, serving=Serving(True)))
            return await trial.perform(begun, terms) if isinstance(begun, PendingRequest) else begun

        response = await execute_all(waiting, draft, self.native_routes, execute)
        await self._settled(waiting, self._context.view.applied_index)
        return response

    async def _under_active_key(self, change: Callable[[], Awaitable[msgspec.Struct]]) -> msgspec.Struct:
        """Runs a write, and retries it if the domain key was rotated after the write's secret was sealed."""
        while True:
            generation = self._context.keyring.newest
            try:
                return await change()
            except KMSInternalException as refusal:
                if refusal.message != DOMAIN_KEY_CHANGED or self._context.keyring.newest == generation:
                    raise

    async def _use(self, waiting: PendingRequest) -> msgspec.Struct:
        """Executes a data plane request that has to wait, either for a worker thread or until every serving node has
        applied the state that it depends on."""
        while True:
            try:
                return await self._handle(waiting, partial(self._use_now, waiting))
            except NotSettledYet as early:
                await self._settled(waiting, early.index)

    async def _handle[T](self, waiting: PendingRequest, handler: Callable[[], T]) -> T:
        """Runs a handler through the scheduler. Whenever the handler requests a slow computation, runs that in a worker
        thread and then reruns the handler."""
        account, slices, archive_wait_s = waiting.caller.account, 0, 0.0
        while True:
            try:
                return await self.scheduler.run(account, handler)
            except NotComputedYet as needed:
                waiting.computed[needed.name] = await self._slow.run(account, needed)
            except NotCompiledYet as uncompiled:
                job = compilation(uncompiled, is_first=not waiting.computed)
                waiting.computed[job.name] = await self._slow.run(account, job)
            except NotArchivedYet as early:
                pause_s = max(ARCHIVE_POLL_SECONDS, archive_wait_s / 4)
                # At the deadline, the error of the caller's last attempt would no longer name the cause.
                is_last = trio.current_time() + 2 * pause_s >= trio.current_effective_deadline()
                if is_last or archive_wait_s >= ARCHIVE_WAIT_SECONDS:
                    raise waiting.route.unavailable(str(early)) from None
                archive_wait_s += pause_s
                await trio.sleep(pause_s)
            except SliceDone:
                slices += 1
                await trio.sleep(0 if slices % SLICES_PER_PAUSE else SLICE_PAUSE_SECONDS)
            await trio.lowlevel.checkpoint_if_cancelled()  # A thread can outlast the deadline; the request must not.

    def _use_now(self, waiting: PendingRequest) -> msgspec.Struct:
        self._check_serving(waiting)
        self._current(waiting)
        return self._carry_out(waiting)

    def _retry_handler(self, waiting: PendingRequest, terms: RequestOptions) -> Any:
        """Reruns a request's handler after an HSM has failed the request."""
        try:
            if waiting.route.operation.plane is Plane.WRITE:
                self._check_serving(waiting)
                return self._body(waiting, terms)
            return self._use_now(waiting)
        except RerunHandler:  # A key, alias or policy has changed.
            raise waiting.route.unavailable(NOT_SERVING_TEXT) from None

    async def _read(self, waiting: PendingRequest) -> msgspec.Struct:
        seen, response, refusal = await self._handle(waiting, partial(self._run_read, waiting))
        await self._settled(waiting, seen)
        if refusal is not None:
            raise refusal
        return cast(msgspec.Struct, response)

    def _run_read(self, waiting: PendingRequest) -> tuple[LogIndex, msgspec.Struct | None, KmsError | None]:
        """Runs a read handler. Returns the index of the state that it saw, and its response or error."""
        self._check_serving(waiting)
        seen = self._context.view.applied_index
        try:
            self._current(waiting)
            if waiting.auditor is not None:
                check_auditable(self._context.view, waiting.caller.account)
            return seen, self._carry_out(waiting), None
        except KmsError as refusal:  # "No such key" also reveals something about the state.
            return seen, None, refusal

    async def _write(self, waiting: PendingRequest, terms: RequestOptions) -> msgspec.Struct:
        route = waiting.route
        if not route.operation.is_signed and self._context.region_record.held_before:
            raise KeyUnavailableException(NOT_READY)
        build = partial(self._command, waiting, terms)
        try:
            command = await self._handle(waiting, build)
        except UnknownSigningKey as unknown:
            if not await self._issuer_keys.refresh(unknown.issuer):
                raise
            command = await self._handle(waiting, build)
        if isinstance(command, KeyStoreRequest):
            call = self.stores.new(waiting, terms, command)
            await self.stores.finish(call)
            if isinstance(call.result, KmsError):
                raise call.result
            command = self._encode(call.result, waiting, terms)
        try:
            outcome = await self._context.consensus.propose(command)
        except NoLeader as unled:
            raise route.unavailable(unled.message) from None
        refusal = outcome.error()
        if refusal is not None:
            if isinstance(refusal, EXPLAINABLE) and route is self.native_routes.get(route.name):
                explain = partial(reason_for, refusal, waiting.request, self._context)
                refusal.reason = await self.scheduler.run(waiting.caller.account, explain)
            raise refusal
        response = cast(msgspec.Struct, route.response_decoder.decode(outcome.ok or EMPTY_RESPONSE))
        caller = caller_of(waiting.details.command, waiting.caller)
        waiting.details.receipt = receipt_of(outcome, caller, terms.request_id or NO_REQUEST_ID)
        if not self._is_dry_run:
            await wait_for_other_region(self._context.consensus, waiting.details.command, terms.deadline)
        return with_secret(response, self._context)

    def _command(self, waiting: PendingRequest, terms: RequestOptions) -> bytes | KeyStoreRequest:
        """Builds the command that a write proposes. `apply` authorises it, in log order."""
        body = self._body(waiting, terms)
        if isinstance(body, CreateSession):
            self.scheduler.free_seconds = VERIFIED_LOGIN_SECONDS
        return body if isinstance(body, KeyStoreRequest) else self._encode(body, waiting, terms)

    def _body(self, waiting: PendingRequest, terms: RequestOptions) -> CommandBody | KeyStoreRequest:
        operation = waiting.route.operation
        check_write(operation, waiting.request)
        call = Invocation(
            operation,
            waiting.caller,
            self._context,
            request_id=terms.request_id or b"",
            computed=waiting.computed,
            details=waiting.details,
        )
        return cast(CommandBody | KeyStoreRequest, waiting.route.handler(call, waiting.request))

    def _encode(self, body: CommandBody, waiting: PendingRequest, terms: RequestOptions) -> bytes:
        route, caller, request = waiting.route, waiting.caller, waiting.request
        version = self._context.region_record.version
        check_version(body, version)
        waiting.details.command = body
        sender = caller_of(body, caller)
        if self._room.is_tight and sender.is_web_identity:  # Only now is it known whose record this will be.
            self._check_room(route, sender)
        command = encode_command(
            body,
            sender.known_in(version),
            request_id=terms.request_id or NO_REQUEST_ID,
            params_hash=hash_parameters(route.name, request),
            asked=terms.asked,
        )
        if len(command) > COMMAND_BYTES_MAX:  # No node would decode it.
            raise ValidationException(TOO_LARGE_TEXT)
        return command

    async def _administer(self, waiting: PendingRequest, terms: RequestOptions) -> msgspec.Struct:
        """Runs an operator's request.

        These bypass the scheduler, so that they get through when the node is overloaded.
        """
        route, caller, request = waiting.route, waiting.caller, waiting.request
        authorise_operator(self._current(waiting).record, route.operation.action)
        if caller.scope == Scope.CUSTODY and Scope.DAILY not in route.operation.scopes:
            # `apply` checks this too, but some handlers first fetch a URL or read the accounts' policies.
            check_may_request(self._context.view, caller.scope)
        params_hash = hash_parameters(route.name, request)
        call = OperatorCall(request, caller, terms.request_id or NO_REQUEST_ID, params_hash, terms.asked)
        response = cast(msgspec.Struct, await route.handler(call))
        waiting.details.receipt = call.receipts[-1] if call.receipts else None
        return response

    def _check_room(self, route: Route, caller: Caller) -> None:
        """Rejects a request if there is no space for its audit record.

        Operators may exceed the spool's limits and use the disk's reserve, so that they can repair it and take a
        backup. If no record can be written at all, they can only ask for the status.
        """
        room, operation = self._room, route.operation
        if operation.plane is Plane.OPERATOR:
            if room.is_failing and route.name != STATUS:
                raise ThrottlingException(room.trouble)  # Unlike an internal error, it says that nothing was changed.
        elif refusal := room.refusal(caller.account):
            # Safety rule 1. A login with an identity token takes no allowance before the token is verified, or anybody
            # could use up that of all such logins.
            is_unverified = not operation.is_signed and not caller.is_web_identity
            may_pass = not room.trouble and operation.plane is not Plane.DATA
            if not (may_pass and (is_unverified or self._allowance.take(caller, self._clock.read_at))):
                raise route.unavailable(refusal)

    def _check_serving(self, waiting: PendingRequest) -> None:
        if not self._context.consensus.may_serve():
            raise waiting.route.unavailable(NOT_SERVING_TEXT)

    def _current(self, waiting: PendingRequest) -> Credential:
        """Looks up the caller's access key again, since it may have been revoked after the request arrived."""
        caller = waiting.caller
        credential = self.credential(caller.access_key_id)
        if credential is None or credential.record.version != caller.credential_version:
            raise UnrecognizedClientException(NOT_ACTIVE_TEXT)
        self._check_identity(caller)
        if caller.access_key_id not in self._context.authoriser.active:
            self._check_account(caller, waiting.route)
        return credential

    def _check_account(self, caller: Caller, route: Route) -> None:
        """Raises AccessDeniedException if a suspension stops the caller. An identity token's role is checked later."""
        is_tenant = caller.access_key_id and not caller.scope
        credential = self._context.credential(caller.access_key_id) if is_tenant else None
        if credential is not None:
            self._context.authoriser.check_account(credential.record, route.operation)

    def _check_identity(self, caller: Caller) -> None:
        """Raises KmsError if the caller's user or role was deleted, or its session is no longer valid."""
        is_root_key = not caller.identity and not caller.access_key_id.startswith(TEMPORARY_PREFIX)
        if not is_root_key and not self._context.authoriser.is_still_valid(caller.access_key_id):
            credential = self._context.credential(caller.access_key_id)
            if credential is None:
                raise UnrecognizedClientException(NOT_ACTIVE_TEXT)
            self._context.authoriser.check_credential(credential.record)

    def _carry_out(self, waiting: PendingRequest) -> msgspec.Struct:
        route = waiting.route
        response = carry_out(
            route.operation,
            route.handler,
            waiting.caller,
            self._context,
            waiting.request,
            computed=waiting.computed,
            details=waiting.details,
        )
        return cast(msgspec.Struct, response)

    async def _settled(self, waiting: PendingRequest, index: LogIndex) -> None:
        """Waits until every serving node has applied `index`. Raises a retryable error after `settles_seconds`.

        This node may be partitioned while its lease lasts, in which case the client should try another node.
        """
        with trio.move_on_after(self._settles_seconds):
            await self._context.consensus.settled(index)
            return
        raise waiting.route.unavailable(NOT_SERVING_TEXT)

    def refusal(self, operation: str, error: Exception) -> KmsError:
        """Converts an exception to the error for the caller.

        A bug becomes an internal error and doesn't stop the node.
        """
        if isinstance(error, MACHINE_FAILURES):
            raise error
        self.bugs += not isinstance(error, KmsError)
        refusal = error if isinstance(error, KmsError) else KMSInternalException(FAULT_TEXT, detail=describe_bug(error))
        refusal.message = without_grant_tokens(refusal.message)
        self._refusals.note(operation, refusal)
        return without_trace(refusal)
