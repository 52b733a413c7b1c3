"""A one-node region that applies commands immediately, with a server for each API and minimal test clients.

    region = ServingRegion()
    async with region.native() as stream: …          # a raw connection, logged in or not
    reply = await region.ask(stream, "Encrypt", …)

The streams are trio's in-memory streams, so time can be virtual. `serve_http` opens a real socket for boto3.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import count
from typing import Any

import msgspec
import trio
from trio.testing import memory_stream_pair

from keycluster.cluster.environment import Receiver, SendRest
from keycluster.cluster.raft.messages import Entry, EntryKind
from keycluster.cluster.schema.commands import Outcome, stamp
from keycluster.cluster.schema.iam.credentials import access_key_row
from keycluster.cluster.schema.records import ONLY_ROW, Table
from keycluster.cluster.state_machine.apply import apply_entry
from keycluster.cluster.types import SECOND, Instant, LogIndex, NodeId, Term, WallTime
from keycluster.cluster.wire.frames import (
    Challenge,
    Failure,
    FrameSplitter,
    Hello,
    Proof,
    Reply,
    Request,
    ServerGreeting,
    Side,
    Welcome,
    decode_failure,
    decode_replies,
    decode_server_greeting,
    encode_greeting,
    encode_requests,
    frame,
    prove,
    session_key,
)
from keycluster.cluster.wire.operations import Shape
from keycluster.node.common.server_limits import DEFAULT_LIMITS, ServerLimits
from keycluster.node.common.system.environment import real_environment
from keycluster.node.common.system.helpers import RealHelpers
from keycluster.node.common.system.suspension import WatchedClock
from keycluster.node.kms.audit.call_result import CallResult
from keycluster.node.kms.audit.gate import Gate, Released
from keycluster.node.kms.audit.record import AuditRecord, RequestOrigin
from keycluster.node.kms.audit.recorder import AuditRecorder
from keycluster.node.kms.audit.spool import Judged
from keycluster.node.kms.serving.api.aws import AwsServer
from keycluster.node.kms.serving.api.dispatch import Dispatch, Serving
from keycluster.node.kms.serving.api.native import NativeServer
from keycluster.node.kms.serving.api.route import PendingRequest, RequestOptions
from keycluster.node.kms.serving.key_stores.sessions import KeyStoreSessions
from keycluster.node.kms.serving.rates.limiter import RateLimiter
from tests.support.context_on_memory import NOW, REGION, ContextOnMemory, MemoryState, StillConsensus

ACCESS_KEY = "AKIAIOSFODNN7EXAMPLE"
SECRET = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY"
CERTIFICATE = b"\x11" * 32
PATIENCE_SECONDS = 20.0


class ClockByHand:
    """A clock that only the test advances."""

    def __init__(self) -> None:
        self.at = Instant(SECOND)

    def now(self) -> Instant:
        return self.at

    def wall(self) -> WallTime:
        return WallTime(NOW)

    def cpu_seconds(self) -> float:
        return 0.0

    def move(self, by_ns: int) -> None:
        self.at = Instant(self.at + by_ns)


class AppliedAtOnce(StillConsensus):
    """Applies proposals like a one-node log. A test can pause them with `before_apply` and `settling`."""

    def __init__(self, state: MemoryState, region: ServingRegion) -> None:
        super().__init__(state)
        self.index = 1
        self.proposed: list[bytes] = []
        self.hold: trio.Event | None = None
        self.settle: trio.Event | None = None
        self._region = region

    def may_serve(self) -> bool:
        """Reads the clock as a node does."""
        self._region.watched.now()
        return super().may_serve()

    async def propose(self, command: bytes) -> Outcome:
        self.proposed.append(command)
        await trio.lowlevel.checkpoint()
        if self.hold is not None:
            await self.hold.wait()
        self.index += 1
        payload = stamp(command, NOW, self.index * 1_000)
        self.state.touched.clear()
        outcome = apply_entry(self.state, Entry(Term(1), LogIndex(self.index), EntryKind.COMMAND, payload))
        self._region.context.invalidate(self.state.touched)
        self._region.key_stores.invalidate(self.state.touched)
        return outcome

    async def settled(self, index: LogIndex) -> None:
        await trio.lowlevel.checkpoint()
        if self.settle is not None:
            await self.settle.wait()


class KeptAtOnce:
    """A spool that needs no disk."""

    def __init__(self) -> None:
        self.records: list[AuditRecord] = []

    def put(self, account: str, record: bytes) -> None:
        self.records.append(msgspec.msgpack.decode(record, type=AuditRecord))

    async def kept(self) -> None:
        await trio.lowlevel.checkpoint()

    def when_kept(self, then: Judged, *, lingers: bool = False) -> None:
        then("")


class KeptByHand(KeptAtOnce):
    """A spool that holds responses at the gate until `sync`."""

    def __init__(self) -> None:
        super().__init__()
        self.waiting: list[Judged] = []

    def when_kept(self, then: Judged, *, lingers: bool = False) -> None:
        self.waiting.append(then)

    def sync(self) -> None:
        waiting, self.waiting = self.waiting, []
        for then in waiting:
            then("")


async def pass_out(gate: Gate, answers: Sequence[CallResult], origin: RequestOrigin) -> Released:
    """Passes responses through the gate and returns them once it releases them."""
    send, receive = trio.open_memory_channel[Released](1)
    gate.pass_out(answers, origin, send.send_nowait)
    return await receive.receive()


class ServingRegion(ContextOnMemory):
    """A node context with a server for each API."""

    def __init__(self, *, limits: ServerLimits = DEFAULT_LIMITS, spool: Any = None, **native: Any) -> None:
        super().__init__()
        self.applied = AppliedAtOnce(self.state, self)
        self.consensus = self.applied
        self.context.consensus = self.applied
        self.state.applied_index = LogIndex(1)
        self.clock = ClockByHand()
        self.watched = WatchedClock(self.clock)
        self.rates = RateLimiter(lambda: self.state, self.watched, process=1, publish=lambda _: None, reach=lambda: 1.0)
        self.context.count_use = self.rates.count
        operators = native.pop("operators", None)
        self.key_stores = KeyStoreSessions(
            az="a",
            consensus=self.applied,
            keyring=self.keyring,
            network=real_environment().network,
            entropy=self.entropy,
        )
        """Tests that need HSMs must run this themselves."""
        self.dispatch = Dispatch(
            self.context, clock=self.watched, helpers=RealHelpers(), sessions=self.key_stores, operators=operators
        )
        self.spool = spool or KeptAtOnce()
        trail = AuditRecorder(self.spool, cluster_time=self.applied.cluster_time, uses=self.context.uses)  # type: ignore[arg-type]
        self.gate = Gate(
            trail, store_refusal=self.context.store_refusal, material_refusal=self.context.material_refusal
        )
        self.native_server = NativeServer(
            context=self.context,
            dispatch=self.dispatch,
            gate=self.gate,
            clock=self.watched,
            certificate_sha256=lambda: CERTIFICATE,
            limits=limits,
            **native,
        )
        self.aws_server = AwsServer(
            context=self.context, dispatch=self.dispatch, gate=self.gate, clock=self.watched, limits=limits
        )
        self.add_access_key(ACCESS_KEY, SECRET.encode())

    def limit_all_accounts(self, calls_per_second: int) -> None:
        limited = msgspec.structs.replace(self.context.region_record, calls_per_second=calls_per_second)
        self.put(Table.REGION, ONLY_ROW, limited)
        self.rates.clear()

    def begin(self, operation: str, request: object, *, serving: bool = True) -> CallResult | PendingRequest:
        """Passes a request to dispatch as the native server does."""
        content = msgspec.msgpack.encode(request)
        caller, routes = self.caller(), self.dispatch.native_routes
        return self.dispatch.begin(routes, operation, content, number=1, caller=caller, serving=Serving(serving))

    def waiting(
        self, operation: str, request: object, *, request_id: bytes | None = None, seconds: float = 5
    ) -> tuple[PendingRequest, RequestOptions]:
        """Returns dispatch's arguments for running a pending request from an authenticated caller."""
        credential = self.context.credential(ACCESS_KEY)
        assert credential is not None
        waiting = PendingRequest(self.dispatch.native_routes[operation], credential.caller("192.0.2.1"), request, 7)
        return waiting, RequestOptions(trio.current_time() + seconds, self.dispatch.running_time, request_id)

    async def perform(self, operation: str, request: object, **terms: Any) -> CallResult:
        return await self.dispatch.perform(*self.waiting(operation, request, **terms))

    def change_access_key(self, **fields: Any) -> None:
        credential = self.context.credential(ACCESS_KEY)
        assert credential is not None
        changed = msgspec.structs.replace(credential.record, **fields)
        self.put(Table.ACCESS_KEYS, access_key_row(ACCESS_KEY), changed)

    @asynccontextmanager
    async def connect(self, server: NativeServer | AwsServer) -> AsyncIterator[Client]:
        """Yields a connection to the server. On exit the server must close its side by itself."""
        here, there = memory_stream_pair()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_serve, server, MemoryStream(there))
            client = Client(here)
            yield client
            await here.aclose()

    @asynccontextmanager
    async def native(self, *, secret: str = SECRET) -> AsyncIterator[Client]:
        """Yields a connection that is logged in."""
        async with self.connect(self.native_server) as client:
            welcome = await client.log_in(secret=secret)
            assert isinstance(welcome, Welcome), welcome
            yield client


async def _serve(server: NativeServer | AwsServer, stream: MemoryStream) -> None:
    try:
        await server.serve(stream)
        assert not server.connections.failed, "a bug closed a connection: see the log"
    except* trio.BrokenResourceError, trio.ClosedResourceError:
        pass
    finally:
        await stream.aclose()


class MemoryStream:
    """Adapts a trio stream to the environment's stream interface."""

    peer_public_key: bytes | None = None
    peer_certificate: bytes | None = None
    peer_address = "192.0.2.1:40000"
    tls = "TLSv1.3", "TLS_AES_256_GCM_SHA384"

    def __init__(self, stream: trio.abc.Stream) -> None:
        self._stream = stream

    async def send_all(self, content: bytes | bytearray | memoryview) -> None:
        await self._stream.send_all(content)

    async def receive_some(self, count_max: int) -> bytes:
        return bytes(await self._stream.receive_some(count_max))

    def send_now(self, content: bytes) -> SendRest:
        return partial(self.send_all, content)

    async def receive_each(self, receiver: Receiver, count_max: int) -> bool:
        content = await self.receive_some(count_max)
        if content:
            receiver.take(content)
        return bool(content)

    async def aclose(self) -> None:
        await self._stream.aclose()


class Client:
    """A minimal client for one raw connection."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self.stream = stream
        self._splitter = FrameSplitter(1 << 24)
        self._bodies: list[bytes] = []
        self._numbers = count(1)

    async def send(self, content: bytes) -> None:
        await self.stream.send_all(content)

    async def trickle(self, content: bytes, *, pause: float) -> None:
        """Sends the content one byte at a time."""
        for byte in content:
            await self.send(bytes([byte]))
            await trio.sleep(pause)

    async def send_frame(self, body: bytes) -> None:
        await self.send(frame(body))

    async def next_frame(self) -> bytes | None:
        """Returns the next frame's body, or None once the server has closed the connection."""
        with trio.fail_after(PATIENCE_SECONDS):
            while not self._bodies:
                content = await self.stream.receive_some(65_536)
                if not content:
                    return None
                self._bodies += self._splitter.feed(bytes(content))
            return self._bodies.pop(0)

    async def is_closed(self) -> bool:
        return await self.next_frame() is None

    async def greeting(self) -> ServerGreeting:
        body = await self.next_frame()
        assert body is not None, "closed"
        return decode_server_greeting(body)

    async def log_in(self, *, access_key_id: str = ACCESS_KEY, secret: str = SECRET) -> ServerGreeting:
        hello = Hello(1, access_key_id, b"n" * 32)
        await self.send(encode_greeting(hello))
        challenge = await self.greeting()
        assert isinstance(challenge, Challenge), challenge
        key = session_key(secret)

        def proof(side: Side) -> bytes:
            return prove(key, side, hello=hello, challenge=challenge, certificate_sha256=CERTIFICATE)

        await self.send(encode_greeting(Proof(proof(Side.CLIENT))))
        answer = await self.greeting()
        if isinstance(answer, Welcome):
            assert (challenge.region, challenge.node) == (REGION, NodeId("node-a"))
            assert answer.proof == proof(Side.SERVER)
        return answer

    def request(
        self, operation: str, request: object, *, deadline_ms: int = 5_000, request_id: bytes | None = None
    ) -> Request[object]:
        return Request(next(self._numbers), operation, deadline_ms, request_id, request)

    async def replies(self, expected: int) -> dict[int, Reply[msgspec.Raw]]:
        """Returns the next `expected` replies, keyed by id."""
        found: dict[int, Reply[msgspec.Raw]] = {}
        while len(found) < expected:
            body = await self.next_frame()
            assert body is not None, f"closed after {len(found)} of {expected} replies"
            found |= {reply.id: reply for reply in decode_replies(body)}
        return found

    async def ask(self, operation: str, request: object, **request_fields: Any) -> Reply[msgspec.Raw]:
        sent = self.request(operation, request, **request_fields)
        await self.send(encode_requests([sent]))
        return (await self.replies(1))[sent.id]

    async def ask_for(self, operation: str, request: object, kind: type[Shape], **request_fields: Any) -> Any:
        """Sends a request that must succeed, and returns the response."""
        reply = await self.ask(operation, request, **request_fields)
        assert not reply.failed, decode_failure(reply.body)
        return msgspec.msgpack.decode(reply.body, type=kind)

    async def fail(self, operation: str, request: object, **request_fields: Any) -> Failure:
        """Sends a request that must fail, and returns the failure."""
        reply = await self.ask(operation, request, **request_fields)
        assert reply.failed
        return decode_failure(reply.body)
