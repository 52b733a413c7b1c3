"""The native API: pipelined frames on TLS. cluster/wire/frames.py defines the formats; formats.md specifies them.

The data plane requests from one socket read are executed as one batch, and their responses are sent together
(`connection_handler.py`). A batch that takes too long leaves the rest for a later turn. Only requests that have to wait
get their own tasks. There is no lock around the stream: responses that become ready while others are being sent wait in
an outbox. This structure is the reason for the API's speed (docs/internals/decisions/no-task-for-a-request.md).

`limits.py` bounds the resources that one connection can use. A malformed frame closes the connection: silently before
login, and with an error after it. After this process has been suspended (`node/common/system/suspension.py`), the
connection is closed silently.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import islice
from typing import Protocol, override

import trio
from msgspec import Raw

from keycluster.cluster.environment import ByteStream
from keycluster.cluster.schema.commands import Caller, region_caller
from keycluster.cluster.state_machine.voiding import VOID
from keycluster.cluster.types import RunningTime
from keycluster.cluster.wire.errors import (
    KmsError,
    SerializationException,
    ThrottlingException,
    UnknownOperationException,
    UnrecognizedClientException,
    without_trace,
)
from keycluster.cluster.wire.frames import (
    Failure,
    FrameMalformed,
    FrameSplitter,
    Hello,
    Join,
    JoinAnswer,
    LinkHello,
    NamedHello,
    Refused,
    Reply,
    Request,
    ServerGreeting,
    SignedMessage,
    decode_client_greeting,
    decode_requests,
    encode_greeting,
    encode_replies,
)
from keycluster.node.common.concurrency.quota import THROTTLED_TEXT, AccountQuota
from keycluster.node.common.concurrency.shared_counters import ALONE, SharedCounters
from keycluster.node.common.server_limits import (
    BATCH_REQUESTS_MAX,
    BATCH_SECONDS,
    DEFAULT_LIMITS,
    READ_BYTES,
    WITHDRAWN_SECONDS,
    ServerLimits,
)
from keycluster.node.common.system.suspension import WatchedClock
from keycluster.node.kms.audit.call_result import CallResult
from keycluster.node.kms.audit.gate import STATUS, Gate, Released
from keycluster.node.kms.audit.record import JOIN, LOG_IN, PREVIEW_JOIN, RequestOrigin
from keycluster.node.kms.audit.spool import RecordNotDurable
from keycluster.node.kms.serving.api.buffers import BufferBudget, ConnectionBuffer
from keycluster.node.kms.serving.api.connection_handler import ConnectionHandler
from keycluster.node.kms.serving.api.connections import Connections, InFlightCounter, host_of, serve_connection
from keycluster.node.kms.serving.api.cpu_debts import EXPENSIVE_SECONDS
from keycluster.node.kms.serving.api.dispatch import NOT_ACTIVE_TEXT, Dispatch, SessionInvalid
from keycluster.node.kms.serving.api.login import LoginHandshake
from keycluster.node.kms.serving.api.overload import (
    BATCH_REQUESTS_MIN,
    REFUSALS_IN_A_ROW,
    MissedDeadlines,
    Overloads,
    can_retry,
)
from keycluster.node.kms.serving.api.pings import DENIED_PING, is_denied_ping
from keycluster.node.kms.serving.api.response_counts import ResponseCounts
from keycluster.node.kms.serving.api.route import PendingRequest, RequestOptions
from keycluster.node.kms.serving.api.store_calls import StoreCall, answer_of, together
from keycluster.node.kms.serving.api.unsigned import anonymous_caller, on_record
from keycluster.node.kms.serving.caches.credential import Credential
from keycluster.node.kms.serving.framework.node_context import NodeContext
from keycluster.node.kms.upkeep.links.server import LinkServer
from keycluster.node.kms.upkeep.membership.join_messages import read_preview_request

CONNECTION = 0
"""The request number in a reply that concerns the connection rather than one request."""

OVERLOADED_TEXT = "The node is overloaded."

SENT_AT_ONCE = 16
"""Maximum number of outbox items that are encoded and sent together. An item is all immediate responses to one socket
read, or one task's responses. Encoding blocks the event loop, and 256 lists of 1,000 keys would take 40 ms."""

_Ready = tuple[list[CallResult], float, bool]
"""An outbox item: responses, the arrival time of their requests, and whether they come from a task. A task's requests
count as in flight until their responses are encoded."""


class JoinHandler(Protocol):
    """Handles a join request: `Admitter.admit` in node/kms/upkeep/membership/admission.py. Raises KmsError."""

    def __call__(self, payload: bytes, /, *, source: str) -> Awaitable[bytes]: ...


class NativeServer:
    """The server for the native API. The network layer calls `serve` for each connection.

    `certificate_sha256` is called for each connection. It returns the SHA-256 of the TLS certificate (DER).
    """

    def __init__(
        self,
        *,
        context: NodeContext,
        dispatch: Dispatch,
        gate: Gate,
        clock: WatchedClock,
        certificate_sha256: Callable[[], bytes],
        join: JoinHandler | None = None,
        limits: ServerLimits = DEFAULT_LIMITS,
        tally: SharedCounters = ALONE,
        links: LinkServer | None = None,
    ) -> None:
        self.context = context
        self.dispatch = dispatch
        self.gate = gate
        self.clock = clock
        self.certificate_sha256 = certificate_sha256
        self.join = join
        self.links = links
        self.limits = limits
        self.connections = Connections(limits, tally.of("connections"))
        self.counts = ResponseCounts()
        self.in_flight = AccountQuota(limits.requests_in_flight_max, tally.of("requests"))
        self.overloads = Overloads()
        self.joins = InFlightCounter(limits.joins_max)
        self.buffer_budget = BufferBudget(limits, tally.of("buffers"))

    async def serve(self, stream: ByteStream) -> None:
        """Serves one connection until the client closes it, breaks the protocol or exceeds a limit."""
        await serve_connection(self.connections, partial(_Connection, self, stream))


class _Connection(ConnectionHandler):
    """A client's connection to the native API."""

    def __init__(self, server: NativeServer, stream: ByteStream, nursery: trio.Nursery) -> None:
        super().__init__(stream, nursery, scheduler=server.dispatch.scheduler, limits=server.limits)
        self._server = server
        self._session = server.clock.suspensions  # The TLS handshake has just shown that the client is live.
        self._routes = server.dispatch.native_routes
        self._source = host_of(stream.peer_address)
        self._origin = RequestOrigin(self._source, "", *stream.tls)
        self._splitter = FrameSplitter(self._limits.greeting_bytes_max)
        self._credential: Credential | None = None
        self._caller: Caller | None = None
        self._anonymous: Caller | None = None
        """Set instead of `_caller` if the client has no access key."""
        self._queued_login: RecordNotDurable | None = None
        """Set if the login's audit record couldn't be written in time. Until it is, only NodeStatus executes."""
        self._in_flight = InFlightCounter(self._limits.connection_requests_max)
        self._buffer = ConnectionBuffer(server.buffer_budget, nursery.cancel_scope.cancel)
        self._missed = MissedDeadlines()
        self._refused_in_a_row = 0
        self._outbox: list[_Ready] = []
        self._is_sending = False
        self._after_sending: Callable[[], None] | None = None
        """Callback that executes the remaining requests of the current socket read, once all queued responses are sent.
        """

    async def run(self) -> None:
        self.deadlines.read_within(self._limits.log_in_seconds)
        try:
            logged_in = await self._log_in()
        except FrameMalformed:
            return
        if not logged_in:
            return
        self._splitter.frame_bytes_max = self._limits.frame_bytes_max
        self.deadlines.read_within(self._limits.idle_seconds)
        try:
            await self.listen()
        except SessionInvalid:
            return
        finally:
            self._buffer.hold(0)
            self._in_flight.end()

    # Before login.

    async def _log_in(self) -> bool:
        log_in = LoginHandshake(
            region=self._server.context.region,
            node=self._server.context.node,
            certificate_sha256=self._server.certificate_sha256(),
            random_bytes=self._server.context.entropy.random_bytes,
        )
        while (body := await self._one_frame()) is not None:
            message = decode_client_greeting(body)
            try:
                if isinstance(message, Join):
                    await self._join(message)
                    return False
                if isinstance(message, LinkHello):
                    await self._serve_link(message)
                    return False
                if isinstance(message, SignedMessage):
                    raise FrameMalformed("a signed message before LinkHello")
                if isinstance(message, NamedHello):
                    self._origin = RequestOrigin(self._source, message.user_agent, *self._stream.tls)
                if isinstance(message, Hello):
                    await self._say(log_in.greet(message))
                    continue
                if log_in.is_anonymous:
                    self._admit_anonymous()
                    await self._say(log_in.welcome_anonymous(frame_bytes_max=self._limits.frame_bytes_max))
                    return True
                is_current = self._server.context.consensus.may_serve()
                self._credential, welcome = log_in.conclude(
                    message,
                    is_current=is_current,
                    find=self._server.dispatch.credential,
                    frame_bytes_max=self._limits.frame_bytes_max,
                    requests_in_flight_max=self._limits.connection_requests_max,
                )
                self._recognise(self._credential)
                await self._record_login(self._credential)
            except KmsError as refusal:
                self._server.gate.count_refusal(self._origin, refusal)
                self._server.counts.refuse(JOIN if isinstance(message, Join) else LOG_IN, refusal.code)
                await self._say(Refused(refusal.code, refusal.message, refusal.retryable))
                return False
            await self._say(welcome)
            return True
        return False

    async def _record_login(self, credential: Credential) -> None:
        """Audits the login. An operator may log in while records can't be stored, or couldn't ask NodeStatus why."""
        if credential.record.has_reserve and self._caller is not None:
            self._queued_login = await self._server.gate.try_record(LOG_IN, self._caller, self._origin)
        else:
            await self._record(LOG_IN, self._caller)

    async def _record(self, event: str, caller: Caller | None) -> None:
        """Audits a login or join. Raises KmsError if the record can't be stored; the request must then not succeed."""
        await self._server.gate.record(event, caller or region_caller(self._source), self._origin)

    def _recognise(self, credential: Credential) -> None:
        """Charges the connection to its account. Raises ThrottlingException if the account has too many connections."""
        record, operator = credential.record, credential.operator
        self._caller = credential.caller(self._source, secure=bool(self._origin.tls_version))
        self._server.connections.recognise(
            self._nursery.cancel_scope,
            record.account,
            access_key_id=record.access_key_id,
            is_operator=record.has_reserve,
            withdrawn=self._withdrawn,
            sources=credential.sources,
        )
        self._line = operator or record.account
        self._in_flight = InFlightCounter(
            self._limits.connection_requests_max, self._server.in_flight, record.account, operator
        )
        self._buffer.recognise(record.account)

    def _admit_anonymous(self) -> None:
        """Allows unsigned requests (`unsigned.py`). The connection still counts as unauthenticated."""
        caller = self._anonymous = anonymous_caller(self._source, secure=bool(self._origin.tls_version))
        self._routes = self._server.dispatch.unsigned_routes
        self._limits = self._limits.for_unsigned()
        self._in_flight = InFlightCounter(1, self._server.in_flight, caller.account)

    def _withdrawn(self) -> None:
        """Called when the access key is revoked. Releases the connection's share of the account's quotas."""
        self._in_flight.end()
        self.deadlines.end_within(WITHDRAWN_SECONDS)
        if self._buffer.count:
            self._nursery.cancel_scope.cancel()

    async def _one_frame(self) -> bytes | None:
        """Returns the next frame, or None at the end of the stream.

        Until it has logged in, a client must wait for each response. Raises `FrameMalformed` if it has sent more.
        """
        while content := await self._stream.receive_some(READ_BYTES):
            bodies = self._splitter.feed(content)
            if not bodies:
                continue
            if len(bodies) > 1 or self._splitter.pending:
                raise FrameMalformed("more than one message before the response")
            return bodies[0]
        return None

    async def _say(self, message: ServerGreeting) -> None:
        self.deadlines.write_within(self._limits.write_seconds)
        await self._stream.send_all(encode_greeting(message))
        self.deadlines.written()

    async def _join(self, message: Join) -> None:
        if self._server.join is None:
            raise UnknownOperationException("This node doesn't accept joins at the moment.")
        self._server.joins.enter()
        try:
            self.deadlines.read_within(self._limits.join_seconds)
            answer = JoinAnswer(await self._server.join(message.payload, source=self._source))
            await self._record(JOIN if read_preview_request(message.payload) is None else PREVIEW_JOIN, None)
        finally:
            self._server.joins.leave()
        await self._say(answer)

    async def _serve_link(self, hello: LinkHello) -> None:
        server = self._server
        if server.links is None:
            raise UnknownOperationException("This node doesn't serve linked regions.")

        async def authenticated() -> None:
            server.connections.recognise(self._nursery.cancel_scope, f"link {hello.region}")
            origin = RequestOrigin(self._source, f"keycluster-link/{hello.region}", *self._stream.tls)
            await server.gate.record(LOG_IN, region_caller(self._source), origin)
            self.deadlines.read_within(float("inf"))  # The link's server sets its own timeouts.

        certificate = server.certificate_sha256()
        await server.links.serve(hello, self._stream, certificate_sha256=certificate, authenticated=authenticated)

    # After login.

    @override
    def take(self, content: bytes) -> None:
        splitter = self._splitter
        was_pending = splitter.pending
        try:
            bodies = splitter.feed(content)
            pending = splitter.pending
            if pending or was_pending:
                self._buffer.hold(pending)
        except (FrameMalformed, ThrottlingException) as reason:
            self._break_off(reason)
            return
        if not pending:
            self.deadlines.read_within(self._limits.idle_seconds)
        elif bodies or not was_pending:
            self.deadlines.read_within(self._limits.message_seconds)  # From the incomplete frame's first byte.
        if bodies:
            self._in_turn(self._answer, bodies, self._server.dispatch.running_time, trio.current_time())

    def _answer(self, bodies: list[bytes], asked: RunningTime, came: float) -> None:
        """Decodes and executes request frames. `asked` and `came` are the time at which they were read, in the region's
        running time and on trio's clock."""
        requests: list[Request[Raw]] = []
        try:
            for body in bodies:
                requests += decode_requests(body)
        except FrameMalformed as reason:
            self._break_off(reason)
            return
        if len(requests) >= BATCH_REQUESTS_MIN and self._caller is not None and self._is_refused(requests, came):
            self._refused_in_a_row += 1
            self._shed(requests, self._caller)
        else:
            self._refused_in_a_row = 0
            self._answer_from(0, requests, asked, came)

    def _is_refused(self, requests: list[Request[Raw]], came: float) -> bool:
        if self._is_sending or self._refused_in_a_row >= REFUSALS_IN_A_ROW:  # `_shed` can't queue its responses.
            return False
        now = trio.current_time()
        return (
            self._server.overloads.refuses(self._line, came=came, now=now)
            and can_retry(requests, waited=now - came)
            and not self._scheduler.is_delayed(self._line)  # That rate limit makes requests wait.
        )

    def _shed(self, requests: list[Request[Raw]], caller: Caller) -> None:
        """Refuses the requests without executing any, so that their retries are safe.

        They are counted together and bypass the outbox, because that halves a refusal's cost.
        """
        refusal = ThrottlingException(OVERLOADED_TEXT)
        calls = [one.operation for one in requests if one.operation != STATUS or not self._is_denied_ping(one)]
        if calls:
            self._server.gate.count_throttled(caller, self._origin, len(calls))
        for operation, count in Counter(calls).items():
            self._server.counts.refuse(operation, refusal.code, count)
        failure = Failure(refusal.code, refusal.explained, refusal.retryable)
        replies: list[Reply[object]] = [Reply(request.id, True, failure) for request in requests]
        self._is_sending, self._after_sending = True, self._free
        self._write(_encode_within(replies, self._limits.frame_bytes_max), self._send_next)

    def _answer_from(self, first: int, requests: list[Request[Raw]], asked: RunningTime, came: float) -> None:
        answers, done = self._carry_out(first, requests, asked, came)
        then: Callable[[], None] = self._free
        if done < len(requests):
            then = partial(self._nursery.start_soon, self._answer_later, done, requests, asked, came)
        if (first == 0) is (done < len(requests)):  # Requests count as buffered from the first batch to the last.
            waiting = 0 if first else sum(len(request.input) for request in requests)
            try:
                self._buffer.hold(self._splitter.pending + waiting)
            except ThrottlingException as reason:
                self._send(answers, came)
                self._break_off(reason)
                return
        if not answers and not self._is_sending:
            then()
            return
        # This also waits while a task's response is being sent, so a client that doesn't read can't send more requests.
        self._after_sending = then
        if answers:
            self._send(answers, came)

    async def _answer_later(self, first: int, requests: list[Request[Raw]], asked: RunningTime, came: float) -> None:
        await self._scheduler.run(self._line, partial(self._step, self._answer_from, first, requests, asked, came))

    def _break_off(self, reason: FrameMalformed | ThrottlingException) -> None:
        """Sends the client an error and closes the connection."""
        error = SerializationException(str(reason)) if isinstance(reason, FrameMalformed) else without_trace(reason)
        self.is_busy, self._after_sending = True, self._end
        self._send([CallResult(CONNECTION, "", self._caller, None, error)], trio.current_time())

    def _carry_out(
        self, first: int, requests: list[Request[Raw]], asked: RunningTime, came: float
    ) -> tuple[list[CallResult], int]:
        """Executes one batch of the requests from one socket read, starting at index `first`.

        Returns the immediate responses and the index at which the next batch starts. Requests that have to wait get
        tasks, which send their own responses. Raises `SessionInvalid`.
        """
        dispatch = self._server.dispatch
        serving = dispatch.enter(self._session)
        identified = self._identify()
        caller, refusal = (None, identified) if isinstance(identified, KmsError) else (identified, None)
        answers: list[CallResult] = []
        calls: list[StoreCall] = []
        done, is_alone = first, len(requests) == 1
        self._scheduler.may_claim &= is_alone
        current_time = trio.lowlevel.current_clock().current_time  # `trio.current_time` would look it up each time.
        began = before = 0.0 if is_alone else current_time()
        needed_ms = 0 if is_alone else self._missed.deadline_ms_needed(came=came, now=began)
        for request in requests[first : first + BATCH_REQUESTS_MAX]:
            done += 1
            if request.operation == STATUS and self._is_denied_ping(request):
                answers.append(CallResult(request.id, STATUS, None, DENIED_PING, None))
                continue
            if caller is None or done > self._limits.connection_requests_max:
                error = refusal or ThrottlingException(THROTTLED_TEXT)
                answers.append(CallResult(request.id, request.operation, caller, None, error))
                continue
            if request.deadline_ms < needed_ms:
                self._missed.note_refusal(request.deadline_ms, came=came, now=began)
                error = ThrottlingException(OVERLOADED_TEXT)
                answers.append(CallResult(request.id, request.operation, caller, None, error))
                continue
            if (queued := self._queued_login) and not queued.written.is_set() and request.operation != STATUS:
                error = ThrottlingException(f"{queued}")  # Unlike an internal error, it says that nothing was changed.
                answers.append(CallResult(request.id, request.operation, caller, None, error))
                continue
            begun = dispatch.begin(
                self._routes, request.operation, request.input, number=request.id, caller=caller, serving=serving
            )
            answer = self._start(begun, request, asked, came, calls) if isinstance(begun, PendingRequest) else begun
            if answer is not None:
                answers.append(answer)
            if not is_alone:
                now = current_time()
                is_ordinary = self._scheduler.is_batch = now - before <= EXPENSIVE_SECONDS
                if not is_ordinary or now - began > BATCH_SECONDS:
                    break
                before = now
        if calls:
            self._ask_stores(calls, came)
        return answers, done

    def _is_denied_ping(self, request: Request[Raw]) -> bool:
        return self._credential is not None and is_denied_ping(request, self._credential.record)

    def _identify(self) -> Caller | KmsError:
        """Returns the caller if its access key hasn't changed since login, and otherwise an error.

        Raises `SessionInvalid` if the access key was deactivated and reactivated: the client has to log in again, and
        an error would wrongly say that the key doesn't work.
        """
        known, caller = self._credential, self._caller
        if known is None or caller is None:
            return self._anonymous or UnrecognizedClientException(NOT_ACTIVE_TEXT)
        try:
            current = self._server.dispatch.credential(known.record.access_key_id)
        except KmsError as error:
            return error
        if current is known:
            return caller
        if current is None:
            return UnrecognizedClientException(NOT_ACTIVE_TEXT)
        if current.record.version != known.record.version:
            raise SessionInvalid
        self._credential = current  # The row was read again, or its user was renamed.
        self._caller = current.caller(caller.source, secure=caller.secure)
        return self._caller

    def _start(
        self, waiting: PendingRequest, request: Request[Raw], asked: RunningTime, came: float, calls: list[StoreCall]
    ) -> CallResult | None:
        """Starts a task for a request that has to wait, or returns an error if too many are in flight.

        A request that needs a custom key store is added to `calls` instead, to be batched with the others from the same
        socket read.
        """
        try:
            self._in_flight.enter()
        except ThrottlingException as refusal:
            return CallResult(request.id, request.operation, waiting.sender, None, without_trace(refusal))
        seconds = request.deadline_ms / 1_000
        if self._anonymous is not None:
            seconds = min(seconds, self._limits.http_deadline_seconds)
        terms = RequestOptions(trio.current_time() + seconds, asked, request.request_id)
        if waiting.ask is None:
            self._nursery.start_soon(self._perform, waiting, terms, came)
        else:
            calls.append(self._server.dispatch.stores.new(waiting, terms, waiting.ask))
        return None

    async def _perform(self, waiting: PendingRequest, terms: RequestOptions, came: float) -> None:
        self._send([await self._server.dispatch.perform(waiting, terms)], came, in_flight=True)

    def _ask_stores(self, calls: Sequence[StoreCall], came: float) -> None:
        for asked_together in together(calls):
            self._nursery.start_soon(self._ask_store, asked_together, came)

    async def _ask_store(self, calls: Sequence[StoreCall], came: float) -> None:
        """Sends `calls` to one HSM and responds to those that complete. The others are retried separately, so they
        delay no response."""
        await self._server.dispatch.stores.ask(calls)
        self._ask_stores([call for call in calls if call.result is None], came)
        answers = [answer_of(call) for call in calls if call.result is not None]
        if answers:
            self._send(answers, came, in_flight=True)

    def _send(self, answers: list[CallResult], came: float, *, in_flight: bool = False) -> None:
        """Queues responses to requests that arrived at `came`.

        A task's requests (`in_flight`) count as in flight until their responses are encoded, so a client that doesn't
        read can't accumulate unlimited responses.
        """
        if self._anonymous is not None:
            answers = [_pong(answer) if answer.operation == STATUS else on_record(answer) for answer in answers]
        self._outbox.append((answers, came, in_flight))
        if not self._is_sending:
            self._is_sending = True
            self._send_next()

    def _send_next(self) -> None:
        outbox = self._outbox
        if not outbox:
            self._is_sending = False
            after, self._after_sending = self._after_sending, None
            if after is not None:
                after()
            return
        leaving, self._outbox = outbox[:SENT_AT_ONCE], outbox[SENT_AT_ONCE:]
        answers = leaving[0][0] if len(leaving) == 1 else [answer for some, _, _ in leaving for answer in some]
        self._server.gate.pass_out(answers, self._origin, self._later(self._leave, leaving))

    def _leave(self, leaving: list[_Ready], released: Released) -> None:
        self._count(released, leaving)
        content = _encode(released, self._limits.frame_bytes_max)
        for answers, _, in_flight in leaving:
            if in_flight:
                self._in_flight.leave(len(answers))
        self._write(content, self._send_next)

    def _count(self, released: Released, leaving: list[_Ready]) -> None:
        """Updates the response metrics. Auditing keeps the responses in order, but may turn some into errors."""
        now, counts = trio.current_time(), self._server.counts
        if len(leaving) == 1:  # The usual case.
            counts.count(released, now - leaving[0][1])
            return
        left = iter(released)
        for answers, came, _ in leaving:
            counts.count(islice(left, len(answers)), now - came)


def _pong(refusal: CallResult) -> CallResult:
    """Replaces the refusal of an anonymous client's liveness check, so that it isn't counted as a rejected request."""
    return CallResult(refusal.number, STATUS, None, None, None)


def _encode(released: Released, frame_bytes_max: int) -> bytes:
    """Encodes responses as frames. Usually one frame is enough."""
    return _encode_within([_reply(answer) for answer in released], frame_bytes_max)


def _reply(answer: CallResult) -> Reply[object]:
    error = answer.error
    if error is None:
        return Reply(answer.number, answer.response is DENIED_PING, answer.response)
    retryable = error.retryable and error.message != VOID.error_message  # Every other node would meet the same bug.
    return Reply(answer.number, True, Failure(error.code, error.explained, retryable))


def _encode_within(replies: list[Reply[object]], frame_bytes_max: int) -> bytes:
    content = encode_replies(replies)
    if len(content) <= frame_bytes_max or len(replies) == 1:
        return content
    middle = len(replies) // 2
    return _encode_within(replies[:middle], frame_bytes_max) + _encode_within(replies[middle:], frame_bytes_max)
