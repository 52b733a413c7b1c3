"""The gRPC server against a raw HTTP/2 client: malformed calls, limits, deadlines and flow control."""

from contextlib import asynccontextmanager, suppress
from urllib.parse import unquote

import pytest
import trio
import trio.testing
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.settings import SettingCodes
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.kubernetes import grpc_server
from keycluster.kubernetes.grpc_server import MESSAGE_BYTES_MAX, Code, GrpcError, GrpcServer

CALL_S_MAX = 30
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"


def framed(message, *, flag=0, length=None):
    return bytes([flag]) + (len(message) if length is None else length).to_bytes(4, "big") + message


class Client:
    def __init__(self, stream):
        self.stream = stream
        self.h2 = H2Connection(H2Configuration(header_encoding="ascii"))
        self.h2.initiate_connection()

    def begin(self, path="/echo", headers=None):
        stream_id = self.h2.get_next_available_stream_id()
        usual = {":method": "POST", ":scheme": "http", ":path": path, ":authority": "localhost"}
        self.h2.send_headers(stream_id, list((usual | {"content-type": "application/grpc"} | (headers or {})).items()))
        return stream_id

    async def flush(self):
        await self.stream.send_all(self.h2.data_to_send())

    async def receive(self):
        await self.flush()
        data = await self.stream.receive_some()
        if not data:
            raise EOFError
        return self.h2.receive_data(data)

    async def call(self, body, path="/echo", headers=None, *, end=True):
        """Returns the status code, and the response's body or the error message."""
        stream_id = self.begin(path, headers)
        while body:
            if size := min(self.h2.local_flow_control_window(stream_id), 16_384):
                self.h2.send_data(stream_id, body[:size])
                body = body[size:]
            else:
                await self.receive()
        if end:
            self.h2.end_stream(stream_id)
        received, fields = b"", {}
        while "grpc-status" not in fields:
            for event in await self.receive():
                if isinstance(event, events.DataReceived):
                    received += event.data
                    self.h2.acknowledge_received_data(event.flow_controlled_length, stream_id)
                fields |= dict(getattr(event, "headers", ()))
        return int(fields["grpc-status"]), received or unquote(fields["grpc-message"])

    async def closed(self):
        with suppress(trio.BrokenResourceError):
            while await self.stream.receive_some():
                pass


class Harness:
    def __init__(self, nursery):
        self._nursery = nursery
        self.hanging = 0
        methods = {"/echo": self._echo, "/hang": self._hang, "/fail": self._fail}
        self._server = GrpcServer(methods, call_s_max=CALL_S_MAX)

    def connect(self, pair=trio.testing.memory_stream_pair):
        ours, theirs = pair()
        self._nursery.start_soon(self._server.serve_connection, theirs)
        return Client(ours)

    async def _echo(self, message):
        return message

    async def _fail(self, message):
        raise GrpcError(Code.NOT_FOUND, message.decode())

    async def _hang(self, message):
        self.hanging += 1
        try:
            await trio.sleep_forever()
        finally:
            self.hanging -= 1


@asynccontextmanager
async def harness():
    with trio.fail_after(1_000):
        async with trio.open_nursery() as nursery:
            yield Harness(nursery)
            nursery.cancel_scope.cancel()


@pytest.fixture
async def server():
    async with harness() as running:
        yield running


@pytest.mark.parametrize("size", [0, 1, MESSAGE_BYTES_MAX])
async def test_messages_up_to_the_limit_pass_through_flow_control(autojump_clock, server, size):
    client = server.connect()
    for _ in range(2):
        assert await client.call(framed(b"x" * size)) == (0, framed(b"x" * size))


@pytest.mark.parametrize(
    ("call", "code", "text"),
    [
        ({"body": b""}, Code.INTERNAL, "exactly one"),
        ({"body": b"\0\0"}, Code.INTERNAL, "exactly one"),
        ({"body": framed(b"ab", length=3)}, Code.INTERNAL, "exactly one"),
        ({"body": framed(b"a") * 2}, Code.INTERNAL, "exactly one"),
        ({"body": framed(b"a", flag=1)}, Code.UNIMPLEMENTED, "compressed"),
        ({"body": framed(b"", length=MESSAGE_BYTES_MAX + 1), "end": False}, Code.RESOURCE_EXHAUSTED, "65536"),
        ({"body": framed(b"x" * (MESSAGE_BYTES_MAX + 1), length=1), "end": False}, Code.RESOURCE_EXHAUSTED, "65536"),
        ({"body": framed(b""), "path": "/v1beta1"}, Code.UNIMPLEMENTED, "no method /v1beta1; this server has /echo"),
        ({"body": framed(b""), "headers": {":method": "GET"}}, Code.INTERNAL, "not a gRPC"),
        ({"body": framed(b""), "headers": {"content-type": "text/plain"}}, Code.INTERNAL, "not a gRPC"),
        ({"body": framed(b""), "headers": {"grpc-timeout": "-1S"}}, Code.INTERNAL, "grpc-timeout"),
        ({"body": framed(b""), "path": "/hang", "headers": {"grpc-timeout": "250m"}}, Code.DEADLINE_EXCEEDED, "0.25 s"),
        ({"body": framed(b""), "path": "/hang", "headers": {"grpc-timeout": "9H"}}, Code.DEADLINE_EXCEEDED, "30 s"),
        ({"body": b"\0", "end": False}, Code.DEADLINE_EXCEEDED, "30 s"),
        ({"body": framed("5% é\r\nx".encode()), "path": "/fail"}, Code.NOT_FOUND, "5% é\r\nx"),
    ],
)
async def test_a_bad_call_fails_alone(autojump_clock, server, call, code, text):
    client = server.connect()
    status, message = await client.call(**call)
    assert status == code
    assert text in message
    assert await client.call(framed(b"next")) == (0, framed(b"next"))
    assert client.h2.open_outbound_streams == 0


async def hang(client, count):
    for _ in range(count):
        stream_id = client.begin("/hang")
        client.h2.send_data(stream_id, framed(b""), end_stream=True)
    await client.flush()
    await trio.testing.wait_all_tasks_blocked()
    return stream_id


async def test_a_reset_or_a_disconnect_cancels_calls(autojump_clock, server):
    client = server.connect()
    client.h2.reset_stream(await hang(client, 2))
    assert await client.call(framed(b"x")) == (0, framed(b"x"))
    assert server.hanging == 1
    await client.stream.aclose()
    await trio.testing.wait_all_tasks_blocked()
    assert server.hanging == 0


async def test_a_client_that_exceeds_the_stream_limit_is_disconnected(autojump_clock, server):
    client = server.connect()
    await hang(client, grpc_server.STREAMS_MAX)
    assert server.hanging == grpc_server.STREAMS_MAX
    await hang(client, 1)
    assert server.hanging == 0
    await client.closed()


async def test_oversized_headers_close_the_connection(autojump_clock, server):
    with pytest.raises((EOFError, trio.BrokenResourceError)):
        await server.connect().call(framed(b""), headers={"padding": "x" * grpc_server.HEADER_BYTES_MAX})


async def test_silent_connections_are_limited_and_expire_but_idle_ones_stay(autojump_clock, server):
    idle = server.connect()
    await idle.call(framed(b"x"))
    silent = [server.connect() for _ in range(grpc_server.CONNECTIONS_MAX - 1)]
    await trio.testing.wait_all_tasks_blocked()
    assert await server.connect().stream.receive_some() == b""
    for client in silent:
        await client.closed()
    await trio.sleep(500)
    for client in (idle, server.connect()):
        assert await client.call(framed(b"x")) == (0, framed(b"x"))


async def test_a_client_that_never_reads_is_disconnected(autojump_clock, server):
    client = server.connect(trio.testing.lockstep_stream_pair)
    with pytest.raises(trio.BrokenResourceError):
        await client.flush()


async def test_a_response_without_flow_control_credit_is_abandoned(autojump_clock, server):
    client = server.connect()
    client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 0})
    client.h2.send_data(client.begin(), framed(b"x"), end_stream=True)
    while not any(isinstance(event, events.StreamReset) for event in await client.receive()):
        pass


def conversation():
    client = Client(None)
    for path in ("/echo", "/hang", "/none"):
        client.h2.send_data(client.begin(path, {"grpc-timeout": "3S"}), framed(b"hello"), end_stream=True)
    return client.h2.data_to_send()


VALID = conversation()
FRAMES = st.builds(
    lambda kind, flags, stream, body: len(body).to_bytes(3, "big") + bytes([kind, flags, 0, 0, 0, stream]) + body,
    st.integers(0, 11),
    st.sampled_from([0, 1, 4, 5, 8, 0x20, 0xFF]),
    st.integers(0, 7),
    st.binary(max_size=12) | st.sampled_from([bytes(4), bytes(5), bytes(8), b"\0\0\0\1", b"\0\4\0\0\0\0"]),
)
MUTATED = st.builds(
    lambda at, skip, new: VALID[:at] + new + VALID[at + skip :],
    st.integers(len(PREFACE) - 1, len(VALID)),
    st.integers(0, 2),
    st.binary(max_size=2),
)


@pytest.mark.slow
@settings(max_examples=400)
@given(st.just(VALID) | MUTATED, st.lists(FRAMES, max_size=4), st.booleans())
def test_no_bytes_crash_the_server_or_leave_a_call_running(start, frames, in_one_read):
    async def run():
        async with harness() as server:
            client = server.connect()
            with suppress(trio.BrokenResourceError):
                for part in [start + b"".join(frames)] if in_one_read else [start, *frames]:
                    await client.stream.send_all(part)
                    await trio.testing.wait_all_tasks_blocked()
            await trio.sleep(CALL_S_MAX + 1)
            assert server.hanging == 0
            assert await server.connect().call(framed(b"x")) == (0, framed(b"x"))

    trio.run(run, clock=trio.testing.MockClock(autojump_threshold=0))
