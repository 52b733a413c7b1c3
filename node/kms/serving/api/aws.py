"""The AWS API, for AWS's SDKs and tools: HTTP/1.1 with Signature Version 4.

`aws_services.py` lists the AWS services that are served, and their protocols.

The requests from one socket read are executed in order, because HTTP/1.1 responds in order, and their responses are
then sent together. Usually there is one request that doesn't have to wait, and no task is scheduled for it
(`connection_handler.py`).

Each request is checked in this order: HTTP syntax, method and path, signature, operation name, input. So the body of a
request without a valid signature is never parsed. The one exception has its own rules (`unsigned.py`).

After this process has been suspended, the connection is closed without a response (`node/common/system/suspension.py`),
because a signature alone stays valid for minutes.
"""

import re
from functools import partial
from hashlib import sha256
from typing import Final, override

import trio
from msgspec.structs import replace

from keycluster.cluster.environment import ByteStream
from keycluster.cluster.schema.commands import REQUEST_ID_BYTES, Caller
from keycluster.cluster.types import SECOND, RunningTime
from keycluster.cluster.wire.errors import (
    InvalidSignatureException,
    KmsError,
    ThrottlingException,
    UnrecognizedClientException,
    without_trace,
)
from keycluster.cluster.wire.nodes import NODE_HEADER, PROBE_USER_AGENT
from keycluster.cluster.wire.trail import CONSOLE_USER_AGENT
from keycluster.node.common.concurrency.quota import THROTTLED_TEXT, AccountQuota
from keycluster.node.common.concurrency.shared_counters import ALONE, SharedCounters
from keycluster.node.common.http import (
    CONTINUE,
    HttpParser,
    HttpRequest,
    NoSuchResource,
    date_line,
    encode_http,
)
from keycluster.node.common.server_limits import DEFAULT_LIMITS, READ_BYTES, WITHDRAWN_SECONDS, ServerLimits
from keycluster.node.common.system.suspension import WatchedClock
from keycluster.node.kms.audit.call_result import CallResult
from keycluster.node.kms.audit.gate import Gate, Released
from keycluster.node.kms.audit.record import RequestOrigin
from keycluster.node.kms.serving.api.aws_services import AwsService, AwsServices, missing_service
from keycluster.node.kms.serving.api.buffers import BufferBudget, ConnectionBuffer
from keycluster.node.kms.serving.api.connection_handler import ConnectionHandler
from keycluster.node.kms.serving.api.connections import Connections, host_of, serve_connection
from keycluster.node.kms.serving.api.dispatch import Dispatch, Serving, SessionInvalid
from keycluster.node.kms.serving.api.lease_wait import LEASE_WAIT_SECONDS, LeaseWait
from keycluster.node.kms.serving.api.response_counts import ResponseCounts
from keycluster.node.kms.serving.api.route import PendingRequest, RequestOptions
from keycluster.node.kms.serving.api.sigv4 import SignedRequest
from keycluster.node.kms.serving.api.unsigned import anonymous_caller, on_record
from keycluster.node.kms.serving.caches.credential import Credential
from keycluster.node.kms.serving.framework.node_context import NodeContext

INVOCATION_HEADER: Final = b"amz-sdk-invocation-id"
IDS_AT_ONCE: Final = 64
USER_AGENT_BYTES_MAX: Final = 1_024
_UUID: Final = b"xxxxxxxx-xxxx-4xxx-xxxx-xxxxxxxxxxxx "
_DIGITS_AT: Final = [place for place, sign in enumerate(_UUID) if sign == ord("x")]
_VARIANT_AT: Final = 19
_VARIANTS: Final = bytes.maketrans(b"0123456789abcdef", 4 * b"89ab")
READ_REST_SECONDS: Final = 5.0
READ_REST_PAUSE_SECONDS: Final = 0.5
_PROBE_AGENT: Final = PROBE_USER_AGENT.encode()
_INVOCATION_LABEL: Final = b"keycluster/aws/request-id/1"

_Manner = tuple[AwsService, bool, bool]
"""Options for encoding a response: the service whose protocol it uses, whether to keep the connection alive, and
whether the request was a HEAD."""


class AwsServer:
    """The server for the AWS API. The network layer calls `serve` for each connection."""

    def __init__(
        self,
        *,
        context: NodeContext,
        dispatch: Dispatch,
        gate: Gate,
        clock: WatchedClock,
        limits: ServerLimits = DEFAULT_LIMITS,
        tally: SharedCounters = ALONE,
    ) -> None:
        self.context = context
        self.dispatch = dispatch
        self.gate = gate
        self.clock = clock
        self.limits = limits
        self.connections = Connections(limits, tally.of("connections"))
        self.counts = ResponseCounts()
        self.in_flight = AccountQuota(limits.requests_in_flight_max, tally.of("requests"))
        self.buffer_budget = BufferBudget(limits, tally.of("buffers"))
        decoy = context.entropy.random_bytes(32)
        self.services = AwsServices(
            dispatch, context.region, decoy=decoy, unsigned_bytes_max=limits.unsigned_body_bytes_max
        )
        self._date: tuple[int, bytes] = (0, b"")
        self._ids: list[str] = []
        self.is_draining = False
        """While this is set, each connection is closed after its next response."""
        self.lease_wait = LeaseWait(lambda: self.is_draining or context.consensus.may_serve())
        self.open: dict[_Connection, None] = {}

    async def serve(self, stream: ByteStream) -> None:
        """Serves one connection until the client closes it, breaks the protocol or exceeds a limit."""
        await serve_connection(self.connections, partial(_Connection, self, stream))

    async def drain(self, grace_seconds: float) -> None:
        """Makes the clients reconnect, so that they move to other nodes. Requests in flight still get their responses.

        Closing an idle connection fails a request that is just being sent. So for `grace_seconds`, connections are
        closed only by responses, which announce it. That leaves those on which a request is unlikely.
        """
        self.is_draining = True
        await trio.sleep(grace_seconds)
        for connection in list(self.open):
            connection.close_if_idle()

    def waits_for_lease(self) -> bool:
        """Whether a request that has found no lease should wait for one."""
        return self.lease_wait.has_time_left(self.context.consensus.last_lease_expiry)

    def next_request_id(self) -> str:
        """Returns a request id for a response and its logs: a random version 4 UUID.

        A counter would reveal other clients' traffic volume.
        """
        if not self._ids:
            self._ids = _uuids(self.context.entropy.random_bytes(16 * IDS_AT_ONCE))
        return self._ids.pop()

    def date_line(self) -> bytes:
        """Returns the Date header in cluster time, cached for a second.

        Empty if this node doesn't know cluster time.
        """
        now = self.context.consensus.cluster_time()
        if now is None:
            return b""
        seconds = now // SECOND
        if self._date[0] != seconds:
            self._date = (seconds, date_line(seconds))
        return self._date[1]


class _Connection(ConnectionHandler):
    """A client's connection to the AWS API."""

    def __init__(self, server: AwsServer, stream: ByteStream, nursery: trio.Nursery) -> None:
        super().__init__(stream, nursery, scheduler=server.dispatch.scheduler, limits=server.limits)
        self._server = server
        self._session = server.clock.session_without_handshake()
        self._scope = nursery.cancel_scope
        self._parser = HttpParser(server.limits)
        self._source = host_of(stream.peer_address)
        self._origin = RequestOrigin(self._source, "", *stream.tls)
        self._user_agent = b""
        self._buffer = ConnectionBuffer(server.buffer_budget, self._scope.cancel)
        self._number = 0
        self._account = ""
        """The account of the first request with a valid signature, or "" until there is one."""
        self._operator = ""
        """The access key id of the first validly signed request, if it is an operator's."""
        self._waits_for = ""
        """The quota holder (an account or an operator) that the request in flight counts against, or "" if no request
        is waiting."""
        self._proved: tuple[Credential, Caller] | None = None
        """The credential and caller of the latest request with a valid signature."""
        self._idle_seconds = server.limits.log_in_seconds
        """The idle timeout. It is short until the first valid request, since SDKs connect only when they have one to
        send."""

    async def run(self) -> None:
        """Serves requests until the connection closes."""
        self.deadlines.read_within(self._idle_seconds)
        self._server.open[self] = None
        try:
            await self.listen()
            await self._read_rest()
        except SessionInvalid:
            return
        finally:
            del self._server.open[self]
            self._buffer.hold(0)
            self._parser.close()

    def close_if_idle(self) -> None:
        if not self.is_busy and not self._parser.is_within_request:
            self._end()

    @override
    def take(self, content: bytes) -> None:
        parser = self._parser
        was_within = parser.is_within_request
        requests = parser.feed(content)
        if was_within or parser.is_within_request:
            self._hold()
        if requests:
            self._in_turn(self._answer, requests, self._server.dispatch.running_time, trio.current_time())
            return
        self.is_busy = True
        if parser.refusal is not None:
            self._pass_out([], [], trio.current_time())
            return
        if parser.is_within_request and not was_within:
            # Counted from the request's first byte; later bytes don't extend it.
            self.deadlines.read_within(self._limits.message_seconds)
        self._read_on()

    def _read_on(self) -> None:
        if self._parser.wants_continue:
            self._parser.wants_continue = False
            self._write(CONTINUE, self._free)
        else:
            self._free()

    async def _read_rest(self) -> None:
        """Briefly drains the socket if a request was rejected before it was fully read.

        Closing a socket with unread bytes resets the connection, and the client might lose the response (RFC 9112,
        9.6).
        """
        if self._parser.refusal is not None:
            ends = trio.current_time() + READ_REST_SECONDS
            with trio.CancelScope() as scope:
                while (now := trio.current_time()) < ends:
                    scope.deadline = min(now + READ_REST_PAUSE_SECONDS, ends)
                    if not await self._stream.receive_some(READ_BYTES):
                        return

    def _hold(self) -> None:
        try:
            self._buffer.hold(self._parser.pending)
        except KmsError as refusal:
            self._parser.refusal = self._parser.refusal or refusal

    def _answer(self, requests: list[HttpRequest], asked: RunningTime, came: float, *, may_wait: bool = True) -> None:
        """Executes and responds to all requests from one socket read.

        Each request is timestamped with the time of the read, however long earlier requests take. They share one
        deadline, which bounds how long the connection's next requests stay unread, and therefore how late their
        timestamps can be.
        """
        serving = self._server.dispatch.enter(self._session)
        if not serving and may_wait and self._server.waits_for_lease() and self._hold_while_waiting(requests):
            self._nursery.start_soon(self._answer_after_lease_wait, requests, asked, came)
            return
        service = self._server.services.of(requests[0].headers, requests[0].target)
        begun = self._begin(requests[0], service, serving)
        if isinstance(begun, PendingRequest) or len(requests) > 1:
            self._nursery.start_soon(self._answer_in_task, requests, begun, asked, came)
        else:
            self._pass_out([on_record(begun)], [self._manner(requests[0], service)], came)

    def _hold_while_waiting(self, requests: list[HttpRequest]) -> bool:
        """Counts a request as buffered, and returns whether it may wait. Pipelined ones may not: no SDK sends them."""
        if len(requests) > 1:
            return False
        request = requests[0]
        head_bytes = len(request.target) + sum(len(name) + len(value) for name, value in request.headers.items())
        try:
            self._buffer.hold(self._parser.pending + head_bytes + len(request.body))
        except ThrottlingException:
            self._hold()
            return False
        return True

    async def _answer_after_lease_wait(self, requests: list[HttpRequest], asked: RunningTime, came: float) -> None:
        def answer() -> None:
            self._hold()
            self._answer(requests, asked, came, may_wait=False)

        self.deadlines.read_within(LEASE_WAIT_SECONDS + self._limits.message_seconds)
        await self._server.lease_wait.wait()
        await self._scheduler.run(self._line, partial(self._step, answer))

    async def _answer_in_task(
        self, requests: list[HttpRequest], begun: CallResult | PendingRequest, asked: RunningTime, came: float
    ) -> None:
        """Handles requests that are pipelined or have to wait. `begun` is the result of `_begin` for the first one."""
        deadline = came + self._limits.http_deadline_seconds
        answers: list[CallResult] = []
        manners: list[_Manner] = []
        for request in requests:
            service = self._server.services.of(request.headers, request.target)
            if answers:
                try:
                    begun = await self._scheduler.run(self._line, partial(self._begin_next, request, service))
                except SessionInvalid:
                    self._scope.cancel()
                    return
            if isinstance(begun, PendingRequest):
                begun = await self._wait(
                    begun, RequestOptions(deadline, asked, _request_id_of(request, begun.route.name))
                )
            answers.append(on_record(begun))
            manners.append(self._manner(request, service))
        self._pass_out(answers, manners, came)

    def _manner(self, request: HttpRequest, service: AwsService) -> _Manner:
        """Returns the protocol and HTTP options for responding to `request`. Also records its User-Agent, which rarely
        changes on a connection."""
        user_agent = request.headers.get(b"user-agent", b"")
        if user_agent != self._user_agent:
            self._user_agent = user_agent
            name = user_agent[:USER_AGENT_BYTES_MAX].decode("utf-8", "replace")
            # Searches can hide the console's reads, and it never uses this API.
            self._origin = replace(self._origin, user_agent=f"[{name}]" if name == CONSOLE_USER_AGENT else name)
        return service, request.keeps_alive, request.method == b"HEAD"

    def _pass_out(self, answers: list[CallResult], manners: list[_Manner], came: float) -> None:
        server, refusal = self._server, self._parser.refusal
        if refusal is not None:
            self._number += 1
            answers.append(CallResult(self._number, "", None, None, missing_service(self._parser.headers) or refusal))
            manners.append((server.services.of(self._parser.headers), False, False))
        request_ids = [answer.logged_as or server.next_request_id() for answer in answers]
        server.gate.pass_out(answers, self._origin, self._later(self._send, manners, request_ids, came), request_ids)

    def _begin_next(self, request: HttpRequest, service: AwsService) -> CallResult | PendingRequest:
        """Checks the lease again, for a pipelined request, and begins it. Raises `SessionInvalid`."""
        return self._begin(request, service, self._server.dispatch.enter(self._session))

    def _begin(self, request: HttpRequest, service: AwsService, serving: Serving) -> CallResult | PendingRequest:
        """Returns the response, or a pending request for `_wait` to execute."""
        dispatch = self._server.dispatch
        caller = None
        self._number = number = self._number + 1
        try:
            signed = _signed_request(request, service)
            asked = service.read_unsigned(signed)
            if asked is None:
                caller = self._authenticate(signed, service, serving=serving)
                asked = service.read(signed)
            else:
                caller = anonymous_caller(self._source, secure=bool(self._origin.tls_version))
        except KmsError as error:
            return CallResult(number, "", caller, None, missing_service(request.headers) or without_trace(error))
        operation, content = asked
        return dispatch.begin(service.routes, operation, content, number=number, caller=caller, serving=serving)

    def _authenticate(self, signed: SignedRequest, service: AwsService, *, serving: bool) -> Caller:
        now = self._server.context.consensus.cluster_time()
        if now is None:
            raise service.unavailable(signed)
        try:
            if signed.query and service.is_presigned(signed):
                # Others hold such a URL, so they must not get the signer's share of connections and buffers.
                credential = service.verifier.verify_presigned(signed, now=now, find=self._server.dispatch.credential)
                return credential.caller(self._source, secure=bool(self._origin.tls_version))
            clock = self._server.clock if serving else None  # Only a serving node's clock is near the median.
            credential = service.verifier.verify(signed, now=now, find=self._server.dispatch.credential, clock=clock)
        except UnrecognizedClientException, InvalidSignatureException:
            if not serving:  # This node's view of the access keys may be stale.
                raise service.unavailable(signed) from None
            raise
        if self._proved is None or self._proved[0] is not credential:
            if not self._account:
                self._recognise(credential)
            self._proved = credential, credential.caller(self._source, secure=bool(self._origin.tls_version))
        return self._proved[1]

    def _recognise(self, credential: Credential) -> None:
        """Charges the connection and its buffer to the account. Raises ThrottlingException if it is over quota."""
        record, operator = credential.record, credential.operator
        self._scheduler.bill(operator or record.account)
        if self._scheduler.is_delayed(operator or record.account):  # New connections would jump the queue.
            raise ThrottlingException(THROTTLED_TEXT)
        self._server.connections.recognise(
            self._scope,
            record.account,
            access_key_id=record.access_key_id,
            is_operator=operator != "",
            withdrawn=self._withdrawn,
            sources=credential.sources,
        )
        self._account = record.account
        self._idle_seconds = self._limits.idle_seconds
        self._operator = operator
        self._line = operator or record.account
        self._buffer.recognise(record.account)

    def _withdrawn(self) -> None:
        """Called when the access key is revoked. Releases the connection's share of the account's quotas."""
        self._leave()
        self.deadlines.end_within(WITHDRAWN_SECONDS)
        if self._buffer.count:
            self._scope.cancel()

    async def _wait(self, waiting: PendingRequest, terms: RequestOptions) -> CallResult:
        try:
            self._waits_for = self._server.in_flight.enter(waiting.caller.account, operator=self._operator)
        except KmsError as error:
            return CallResult(waiting.number, waiting.route.name, waiting.caller, None, without_trace(error))
        try:
            self.deadlines.read_within(self._limits.http_deadline_seconds + self._limits.message_seconds)
            return await self._server.dispatch.perform(waiting, terms)
        finally:
            self._leave()

    def _leave(self) -> None:
        if self._waits_for:
            self._server.in_flight.leave(self._waits_for)
            self._waits_for = ""

    def _send(self, manners: list[_Manner], request_ids: list[str], came: float, released: Released) -> None:
        server = self._server
        server.counts.count(released, trio.current_time() - came)
        date, keeps_alive = server.date_line(), True
        if self._user_agent == _PROBE_AGENT and self._account:
            date += b"%b: %b\r\n" % (NODE_HEADER.encode(), server.context.node.encode())
        content: list[bytes] = []
        for answer, (service, wants_alive, is_head), request_id in zip(released, manners, request_ids, strict=True):
            status, body = service.encode(answer, request_id)
            # After a server error, the SDK's retry needs a new connection to reach another node.
            sends_away = (status >= 500 or server.is_draining) and len(content) == len(manners) - 1
            keeps = wants_alive and not sends_away
            content.append(
                encode_http(
                    status,
                    body,
                    request_id=request_id,
                    date=date + service.header_lines,
                    keeps_alive=keeps,
                    to_head=is_head,
                    content_type=service.content_type,
                )
            )
            keeps_alive &= keeps
        self._write(b"".join(content), self._sent if keeps_alive else self._end)

    def _sent(self) -> None:
        is_within = self._parser.is_within_request
        self.deadlines.read_within(self._limits.message_seconds if is_within else self._idle_seconds)
        self._read_on()


def _uuids(random: bytes) -> list[str]:
    """Formats a version 4 UUID from every 16 bytes.

    For speed, it fills each digit position in all UUIDs in one step.
    """
    digits, step = random.hex().encode(), len(_UUID)
    texts = bytearray(_UUID * (len(random) // 16))
    for number, place in enumerate(_DIGITS_AT):
        texts[place::step] = digits[number::32]
    texts[_VARIANT_AT::step] = texts[_VARIANT_AT::step].translate(_VARIANTS)
    return texts.decode().split()


_ABSOLUTE: Final = re.compile(rb"^https?://[^/?]*", re.IGNORECASE)
"""The scheme and host that precede the path in a request target meant for a proxy (RFC 9112, 3.2.2)."""


def _signed_request(request: HttpRequest, service: AwsService) -> SignedRequest:
    target = request.target
    path, _, query = (target if target == b"/" else _ABSOLUTE.sub(b"", target)).partition(b"?")
    path = path or b"/"
    if request.method not in service.methods or not (path == b"/" or (service.paths and service.paths.fullmatch(path))):
        raise NoSuchResource("Requests must be POSTed to /.")
    return SignedRequest(request.method, path, query, request.headers, request.body)


def _request_id_of(request: HttpRequest, operation: str) -> bytes | None:
    """Returns a request id that is the same for all attempts of one call, so that a retried CreateKey creates one key.

    AWS's SDKs send an invocation id in a header and repeat it in retries. botocore adds the header after signing, so
    the signature doesn't cover it. An attacker who could modify it (the connection is TLS or loopback) could merge two
    calls with the same body, or have one call executed twice, and nothing else. Without the header this returns None,
    and each attempt is a separate request.
    """
    invocation = request.headers.get(INVOCATION_HEADER)
    if invocation is None:
        return None
    query = request.target.partition(b"?")[2]
    return request_id_of(operation, query + b"\n" + request.body if query else request.body, invocation)


def request_id_of(operation: str, body: bytes, invocation: bytes) -> bytes:
    """Derives a call's request id. The region uses it to execute the call once, however often it is sent."""
    parts = (_INVOCATION_LABEL, operation.encode(), sha256(body).digest(), invocation)
    return sha256(b"\0".join(parts)).digest()[:REQUEST_ID_BYTES]
