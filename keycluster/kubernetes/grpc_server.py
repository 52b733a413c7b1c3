"""A gRPC server for unary methods, on trio and h2. It implements "gRPC over HTTP2" without compression or streaming.

Each call has its own task and deadline. A malformed or oversized call fails alone, with a gRPC status. An HTTP/2 error
closes its connection. A client that stops reading stalls only its own connection, which is then closed.
"""

import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final
from urllib.parse import quote

import structlog
import trio
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import ProtocolError
from h2.settings import SettingCodes, Settings

CONNECTIONS_MAX: Final = 32
"""An API server opens one connection for each provider in its encryption configuration."""
STREAMS_MAX: Final = 128
"""Concurrent calls on one connection. Clients queue further calls."""
MESSAGE_BYTES_MAX: Final = 65_536
"""Kubernetes allows 32 KiB of annotations in a request, and 1 KiB each for the ciphertext and the key id."""
HEADER_BYTES_MAX: Final = 8_192
STATUS_MESSAGE_CHARS_MAX: Final = 1_000
HANDSHAKE_S_MAX: Final = 10.0
SEND_S_MAX: Final = 5.0
RECEIVE_BYTES: Final = 16_384

_PREFIX_BYTES: Final = 5  # A compression flag and a 32-bit length.
_TIMEOUT: Final = re.compile(rb"([0-9]{1,8})([HMSmun])")
_UNIT_SECONDS: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_UNESCAPED: Final = "".join(chr(code) for code in range(0x20, 0x7F) if chr(code) != "%")
_RESPONSE_HEADERS: Final = ((":status", "200"), ("content-type", "application/grpc"))

Method = Callable[[bytes], Awaitable[bytes]]
"""Takes a request message and returns the response message, or raises `GrpcError`. It is cancelled at the deadline."""

log = structlog.get_logger(__name__)


class Code(IntEnum):
    """The gRPC status codes that are used here."""

    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    UNAUTHENTICATED = 16


class GrpcError(Exception):
    """Fails a call. The client receives the code and the message."""

    def __init__(self, code: Code, message: str) -> None:
        super().__init__(message)
        self.code = code


class GrpcServer:
    """Serves `methods`, keyed by path: `/package.Service/Method`. No call takes longer than `call_s_max`."""

    def __init__(self, methods: Mapping[str, Method], *, call_s_max: float) -> None:
        self._methods = methods
        self._call_s_max = call_s_max
        self._connections = 0

    async def serve_connection(self, stream: trio.abc.Stream) -> None:
        """Serves one connection until it closes or fails. Beyond `CONNECTIONS_MAX`, closes it immediately."""
        self._connections += 1
        try:
            if self._connections > CONNECTIONS_MAX:
                log.warning("connection refused", reason=f"{CONNECTIONS_MAX} connections are open")
                return
            await _Connection(stream, self._methods, self._call_s_max).run()
        finally:
            self._connections -= 1
            await trio.aclose_forcefully(stream)


@dataclass(slots=True)
class _Call:
    headers: Mapping[bytes, bytes]
    body: bytearray = field(default_factory=bytearray)
    received: trio.Event = field(default_factory=trio.Event)
    """Set once the body is complete, or is known to be too long."""
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)

    def add(self, data: bytes) -> None:
        if not self.received.is_set():
            self.body += data
            if max(self._declared_bytes(), len(self.body) - _PREFIX_BYTES) > MESSAGE_BYTES_MAX:
                self.received.set()

    async def message(self) -> bytes:
        """Waits for the request's only message. Raises `GrpcError`."""
        await self.received.wait()
        declared, actual = self._declared_bytes(), len(self.body) - _PREFIX_BYTES
        if max(declared, actual) > MESSAGE_BYTES_MAX:
            raise GrpcError(Code.RESOURCE_EXHAUSTED, f"the request is longer than {MESSAGE_BYTES_MAX} bytes")
        if declared != actual:
            raise GrpcError(Code.INTERNAL, "the request must have exactly one complete message")
        if self.body[0]:
            raise GrpcError(Code.UNIMPLEMENTED, "compressed messages aren't supported")
        return bytes(self.body[_PREFIX_BYTES:])

    def timeout_s(self) -> float:
        """Returns the client's timeout, or infinity if it has none. Raises `GrpcError`."""
        if b"grpc-timeout" not in self.headers:
            return float("inf")
        found = _TIMEOUT.fullmatch(self.headers[b"grpc-timeout"])
        if found is None:
            raise GrpcError(Code.INTERNAL, "the grpc-timeout header is malformed")
        return int(found[1]) * _UNIT_SECONDS[found[2]]

    def _declared_bytes(self) -> int:
        return int.from_bytes(self.body[1:_PREFIX_BYTES], "big")


class _Connection:
    def __init__(self, stream: trio.abc.Stream, methods: Mapping[str, Method], call_s_max: float) -> None:
        self._stream = stream
        self._methods = methods
        self._call_s_max = call_s_max
        self._h2 = H2Connection(H2Configuration(client_side=False))
        limits = {SettingCodes.MAX_CONCURRENT_STREAMS: STREAMS_MAX, SettingCodes.MAX_HEADER_LIST_SIZE: HEADER_BYTES_MAX}
        self._h2.local_settings = Settings(client=False, initial_values=limits)
        self._h2.decoder.max_header_list_size = HEADER_BYTES_MAX
        self._calls: dict[int, _Call] = {}
        self._sending = trio.StrictFIFOLock()
        self._window_changed = trio.Event()
        self._scope = trio.CancelScope(relative_deadline=HANDSHAKE_S_MAX)
        """Cancelling it closes the connection."""

    async def run(self) -> None:
        with self._scope:
            async with trio.open_nursery() as nursery:
                self._h2.initiate_connection()
                await self._flush()
                with suppress(trio.BrokenResourceError):
                    await self._receive(nursery)
                self._scope.cancel()

    async def _receive(self, nursery: trio.Nursery) -> None:
        while data := await self._stream.receive_some(RECEIVE_BYTES):
            try:
                received = self._h2.receive_data(data)
            except ProtocolError as error:
                # Only the type is logged, because h2's messages may quote the client's bytes.
                log.warning("connection closed", reason=f"invalid HTTP/2: {type(error).__name__}")
                await self._flush()  # h2 has queued a GOAWAY frame.
                return
            if any(isinstance(event, events.ConnectionTerminated) for event in received):
                return
            for event in received:
                self._handle(event, nursery)
            await self._flush()  # Backpressure: nothing more is read until the client reads.

    def _handle(self, event: events.Event, nursery: trio.Nursery) -> None:
        match event:
            case events.RequestReceived(stream_id=int(stream_id)):
                self._calls[stream_id] = _Call({header[0]: header[1] for header in event.headers})
                nursery.start_soon(self._serve_call, stream_id)
            case events.DataReceived(stream_id=int(stream_id)):
                self._h2.acknowledge_received_data(event.flow_controlled_length, stream_id)
                if stream_id in self._calls:
                    self._calls[stream_id].add(event.data)
            case events.StreamEnded(stream_id=int(stream_id)) if stream_id in self._calls:
                self._calls[stream_id].received.set()
            case events.StreamReset(stream_id=int(stream_id)) if stream_id in self._calls:
                self._calls[stream_id].scope.cancel()
            case events.RemoteSettingsChanged() | events.WindowUpdated():
                self._scope.deadline = float("inf")  # The handshake is complete.
                self._window_changed.set()
                self._window_changed = trio.Event()

    async def _serve_call(self, stream_id: int) -> None:
        call = self._calls[stream_id]
        # h2 raises ProtocolError if the stream or the connection was closed in the meantime.
        with call.scope, suppress(ProtocolError):
            try:
                response = await self._execute(call)
            except GrpcError as error:
                message = quote(str(error)[:STATUS_MESSAGE_CHARS_MAX].strip(), safe=_UNESCAPED, errors="replace")
                status = (("grpc-status", str(error.code.value)), ("grpc-message", message))
                self._h2.send_headers(stream_id, (*_RESPONSE_HEADERS, *status), end_stream=True)
            else:
                with trio.move_on_after(SEND_S_MAX):
                    await self._respond(stream_id, response)
        with suppress(ProtocolError):  # Frees the stream if either side hasn't finished sending.
            self._h2.reset_stream(stream_id, ErrorCodes.NO_ERROR)
        del self._calls[stream_id]
        await self._flush()

    async def _execute(self, call: _Call) -> bytes:
        is_grpc = call.headers.get(b"content-type", b"").startswith(b"application/grpc")
        if call.headers.get(b":method") != b"POST" or not is_grpc:
            raise GrpcError(Code.INTERNAL, "not a gRPC request")
        path = call.headers.get(b":path", b"").decode(errors="replace")
        if path not in self._methods:
            raise GrpcError(Code.UNIMPLEMENTED, f"no method {path[:100]}; this server has {', '.join(self._methods)}")
        timeout_s = min(call.timeout_s(), self._call_s_max)
        with trio.move_on_after(timeout_s):
            return await self._methods[path](await call.message())
        raise GrpcError(Code.DEADLINE_EXCEEDED, f"the call didn't complete within {timeout_s:g} s")

    async def _respond(self, stream_id: int, message: bytes) -> None:
        self._h2.send_headers(stream_id, _RESPONSE_HEADERS)
        rest = b"\0" + len(message).to_bytes(4, "big") + message
        while rest:
            size = min(self._h2.local_flow_control_window(stream_id), self._h2.max_outbound_frame_size)
            if size > 0:
                self._h2.send_data(stream_id, rest[:size])
                rest = rest[size:]
            else:
                changed = self._window_changed
                await self._flush()
                await changed.wait()
        self._h2.send_headers(stream_id, (("grpc-status", "0"),), end_stream=True)

    async def _flush(self) -> None:
        """Sends h2's queued frames, or closes the connection. Shielded, so that a cancelled call can't cut a frame."""
        with trio.move_on_after(SEND_S_MAX, shield=True), suppress(trio.BrokenResourceError):
            async with self._sending:
                if not self._scope.cancel_called and (data := self._h2.data_to_send()):
                    await self._stream.send_all(data)
                return
        self._scope.cancel()
