"""HTTP at the AWS API: requests may come in any legal form, and no client can harm others."""

import tracemalloc

import pytest
import trio
from trio.testing import MockClock

from keycluster.cluster.wire.frames import encode_requests
from keycluster.node.common.http import HttpParser
from keycluster.node.common.server_limits import DEFAULT_LIMITS, ServerLimits
from tests.support.node.kms.serving.api.aws_clients import connected, http, served, sign
from tests.support.node.kms.serving.api.region import ServingRegion


@pytest.fixture
def region() -> ServingRegion:
    return ServingRegion()


async def test_pipelined_requests_are_answered_in_order(region: ServingRegion) -> None:
    """Writes among them included."""
    async with connected(region) as client:
        bodies = [{"NumberOfBytes": count} for count in (1, 2, 3)]
        content = [http(sign("GenerateRandom", body), body) for body in bodies]
        content.insert(1, http(sign("CreateKey")))
        await client.raw.send(b"".join(content))
        responses = [await client.response() for _ in content]
    assert "KeyMetadata" in responses.pop(1).json
    assert [len(response.json["Plaintext"]) for response in responses] == [4, 4, 4]
    assert [response.json["Plaintext"].count("=") for response in responses] == [2, 1, 0]


async def test_request_in_pieces_is_put_together(region: ServingRegion) -> None:
    """The request arrives one byte at a time."""
    async with connected(region) as client:
        for byte in http(sign("GenerateRandom", {"NumberOfBytes": 1}), {"NumberOfBytes": 1}):
            await client.raw.send(bytes([byte]))
        assert (await client.response()).status == 200


async def test_chunked_body_is_put_together(region: ServingRegion) -> None:
    """Some SDKs send chunks; trailers are dropped."""
    body = b'{"NumberOfBytes":1}'
    headers = sign("GenerateRandom", body) | {"Transfer-Encoding": "chunked"}
    head = http(headers, body).split(b"Content-Length")[0]
    async with connected(region) as client:
        await client.raw.send(
            head + b"\r\n5\r\n" + body[:5] + b"\r\ne\r\n" + body[5:] + b"\r\n0\r\nX-Amz-Target: x\r\n\r\n"
        )
        assert (await client.response()).status == 200
        assert (await client.post("ListKeys")).status == 200


async def test_expect_100_continue_is_answered(region: ServingRegion) -> None:
    """The client then sends the body."""
    body = b'{"NumberOfBytes":1}'
    whole = http(sign("GenerateRandom", body) | {"Expect": "100-continue"}, body)
    async with connected(region) as client:
        await client.raw.send(whole[: -len(body)])
        assert (await client.response()).status == 100
        await client.raw.send(body)
        assert (await client.response()).status == 200


async def test_connection_close_is_honoured(region: ServingRegion) -> None:
    """The server closes the connection after one response."""
    async with connected(region) as client:
        await client.raw.send(http(sign("ListKeys") | {"Connection": "close"}))
        response = await client.response()
        assert (response.status, response.headers["connection"]) == (200, "close")
        assert await client.is_closed()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("content", "status"),
    [
        (b"nonsense\r\n\r\n", 400),
        (b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\nContent-Length: 1\r\n\r\nx", 400),
        (b"POST / HTTP/1.1\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", 400),
        (b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\nContent-Length: 1\r\n\r\n0\r\n\r\n", 400),
        (b"POST / HTTP/1.1\r\nTransfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n", 501),
        (b"POST / HTTP/1.1\r\nContent-Length : 1\r\n\r\nx", 400),
        (b"POST / HTTP/1.1\r\nContent-Length: -1\r\n\r\n", 400),
        (b"POST / HTTP/1.1\r\nHost: a\r\n b\r\n\r\n", 400),
        (b"POST / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n", 400),
        (b"POST / HTTP/1.1\r\nX-Amz-Target: a\r\nX-Amz-Target: a\r\n\r\n", 400),
        (b"CONNECT kms.test:443 HTTP/1.1\r\nHost: kms.test\r\n\r\n", 400),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 400),
        (b"POST / HTTP/1.1\r\nContent-Length: 262145\r\n\r\n", 413),
        (b"POST / HTTP/1.1\r\nContent-Length: 99999999999999999999999\r\n\r\n", 400),
        (b"POST / HTTP/1.1\r\nExpect: a miracle\r\n\r\n", 417),
        (b"POST / HTTP/1.1\r\nA: " + b"a" * 17_000 + b"\r\n\r\n", 431),
        (b"POST / HTTP/1.1\r\nA: " + b"a" * 100_000, 431),
        (b"POST / HTTP/1.1\r\n" + b"A: a\r\n" * 65 + b"\r\n", 431),
        (b"POST /" + b"a" * 17_000 + b" HTTP/1.1\r\n\r\n", 431),
        (b"POST / HTTP/1.1\r\nHost: a\r\n\r\n" * 33, 400),
    ],
)
async def test_http_that_is_none_or_too_much_is_refused_and_the_connection_closed(
    region: ServingRegion, content: bytes, status: int
) -> None:
    """Ambiguous requests are rejected, while other clients continue to be served."""
    async with connected(region) as client, connected(region) as honest:
        await client.raw.send(content)
        response = await client.response()
        while response.code == "MissingAuthenticationTokenException":
            response = await client.response()
        assert (response.status, response.headers["connection"]) == (status, "close")
        assert await client.is_closed()
        assert (await honest.post("ListKeys")).status == 200


async def test_chunked_body_over_the_limit_is_refused(region: ServingRegion) -> None:
    """The chunk sizes make no difference."""
    async with connected(region) as client:
        await client.raw.send(b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n")
        await client.raw.send(b"40001\r\n" + b"x" * 0x40001)
        assert (await client.response()).status == 413
        assert await client.is_closed()


@pytest.mark.parametrize("line", ["GET / HTTP/1.1", "POST /keys HTTP/1.1", "OPTIONS * HTTP/1.1", "PUT / HTTP/1.1"])
async def test_other_methods_and_paths_are_not_there(region: ServingRegion, line: str) -> None:
    """404, whatever the signature."""
    async with connected(region) as client:
        await client.raw.send(http(sign("ListKeys"), line=line))
        response = await client.response()
    assert (response.status, response.code) == (404, "UnknownOperationException")


@pytest.mark.parametrize(
    "content", [http(sign("ListKeys")), b"POST / HTTP/1.1\r\nContent-Length: 500\r\n\r\n" + b"x" * 500]
)
async def test_request_that_trickles_in_is_cut_off(autojump_clock: MockClock, content: bytes) -> None:
    """Slowloris: from its first byte on, a request has a time limit that no further byte moves."""
    region = ServingRegion()
    async with connected(region) as client:
        with pytest.raises(trio.BrokenResourceError):
            await client.raw.trickle(content, pause=0.2)
        assert 19 < trio.current_time() < 25


async def test_blank_lines_for_ever_are_cut_off(autojump_clock: MockClock) -> None:
    """They begin no request, so the connection counts as idle, and an unauthenticated client may idle only for a short
    time."""
    region = ServingRegion()
    async with connected(region) as client:
        with pytest.raises(trio.BrokenResourceError):
            await client.raw.trickle(b"\r\n" * 500, pause=1)
        assert trio.current_time() < 20


async def test_authenticated_client_may_idle_longer_than_others(autojump_clock: MockClock) -> None:
    """SDKs keep connections for their next calls."""
    region = ServingRegion()
    async with connected(region) as client:
        assert (await client.post("ListKeys")).status == 200
        await trio.sleep(500)
        assert (await client.post("ListKeys")).status == 200


async def test_unfinished_requests_of_unauthenticated_clients_are_bounded(region: ServingRegion) -> None:
    """The connection with the largest unfinished request is closed first, even if another one has just come. The others
    go on."""
    region = ServingRegion(limits=ServerLimits(unauthenticated_buffer_bytes_max=99_000))
    half = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 90000\r\n\r\n" + bytes(60_000)
    async with connected(region) as first, connected(region) as second, connected(region) as third:
        await first.raw.send(half)
        await trio.testing.wait_all_tasks_blocked()
        await second.raw.send(half[:-20_000])
        await trio.testing.wait_all_tasks_blocked()
        assert await first.is_closed()
        await third.raw.send(half)
        assert (await third.response()).code == "ThrottlingException"
        assert await third.is_closed()
        async with connected(region) as honest:
            assert (await honest.post("ListKeys")).status == 200
        await second.raw.send(bytes(50_000))
        assert (await second.response()).code == "MissingAuthenticationTokenException"
    assert region.aws_server.buffer_budget.count == 0


async def test_unauthenticated_clients_take_no_memory_from_authenticated_ones(region: ServingRegion) -> None:
    """Their unfinished requests have a budget of their own. Those of an authenticated account are bounded by its
    quota."""
    region = ServingRegion(limits=ServerLimits(buffer_bytes_max=200_000, unauthenticated_buffer_bytes_max=70_000))
    half = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 90000\r\n\r\n" + bytes(40_000)
    async with connected(region) as unauthenticated, connected(region) as known, connected(region) as too_much:
        await unauthenticated.raw.send(half)
        for client in (known, too_much):
            assert (await client.post("ListKeys")).status == 200
        await known.raw.send(half)
        await trio.testing.wait_all_tasks_blocked()
        await too_much.raw.send(half)
        assert (await too_much.response()).code == "ThrottlingException"
        assert await too_much.is_closed()
        for client in (unauthenticated, known):
            await client.raw.send(bytes(50_000))
            assert (await client.response()).code == "MissingAuthenticationTokenException"
    assert region.aws_server.buffer_budget.count == 0


async def test_write_past_the_deadline_is_answered_500(autojump_clock: MockClock) -> None:
    """The response arrives before the SDK's own timeout."""
    region = ServingRegion()
    region.applied.hold = trio.Event()
    async with connected(region) as client:
        response = await client.post("CreateKey")
    assert (response.status, response.code) == (500, "DependencyTimeoutException")
    assert trio.current_time() == pytest.approx(20, abs=0.1)


async def test_writes_over_the_limit_are_throttled(region: ServingRegion) -> None:
    """400, as AWS's ThrottlingException."""
    region = ServingRegion(limits=ServerLimits(requests_in_flight_max=1))
    region.applied.hold = trio.Event()
    async with connected(region) as first, connected(region) as second:
        await first.raw.send(http(sign("CreateKey")))
        await trio.testing.wait_all_tasks_blocked()
        response = await second.post("CreateKey")
        assert (response.status, response.code) == (400, "ThrottlingException")
        region.applied.hold.set()
        assert (await first.response()).status == 200


async def test_frames_of_the_native_api_are_refused(region: ServingRegion) -> None:
    """A client at the wrong port gets an error that says so."""
    async with connected(region) as client:
        await client.raw.send(encode_requests([client.raw.request("ListKeys", {})]))
        assert (await client.response()).status == 400


@pytest.mark.slow
def test_body_in_tiny_chunks_weighs_what_is_counted() -> None:
    """Memory is bounded only if a byte that is counted is about a byte that is held."""
    parser = HttpParser(DEFAULT_LIMITS)
    parser.feed(b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n")
    tracemalloc.start()
    try:
        for _ in range(120):
            parser.feed(b"2\r\nab\r\n" * 1_000)
        held, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert parser.refusal is None
    assert held < 2 * parser.pending


async def test_answer_to_head_has_no_body() -> None:
    """Health checks send HEAD. A body would be mistaken for the next response (RFC 9110, 9.3.2)."""
    async with connected(ServingRegion()) as client:
        await client.raw.send(b"HEAD / HTTP/1.1\r\nHost: a\r\n\r\n" + http(sign("ListKeys")))
        received = b""
        while b"Keys" not in received:
            received += bytes(await client.raw.stream.receive_some(65_536))
    first, _, rest = received.partition(b"\r\n\r\n")
    assert first.startswith(b"HTTP/1.1 404")
    assert rest.startswith(b"HTTP/1.1 200")


@pytest.mark.parametrize("cut", [None, -5])
async def test_offer_of_another_protocol_is_ignored(cut: int | None) -> None:
    """Java's HTTP client offers an upgrade with its first request. More requests may follow immediately."""
    body = b'{"NumberOfBytes":1}'
    offer = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2-Settings": "AAEAAEAAAAIAAAAB"}
    offered = http(sign("GenerateRandom", body) | offer, body)
    async with connected(ServingRegion()) as client:
        sent = offered + http(sign("ListKeys")) + offered
        for part in (sent[:cut], b"" if cut is None else sent[cut:]):
            await client.raw.send(part)
        answers = [await client.response() for _ in range(3)]
        assert (await client.post("ListKeys")).status == 200
    assert [answer.status for answer in answers] == [200, 200, 200]
    assert [list(answer.json) for answer in answers] == [["Plaintext"], ["Keys", "Truncated"], ["Plaintext"]]


async def test_requests_as_proxies_and_old_clients_send_them(region: ServingRegion) -> None:
    """An absolute target, and HTTP/1.0, which knows no interim response."""
    body = b'{"NumberOfBytes":1}'
    async with connected(region) as client:
        for target in ("http://kms.test/", "http://kms.test:80", "HTTPS://kms.test/"):
            await client.raw.send(http(sign("GenerateRandom", body), body, line=f"POST {target} HTTP/1.1"))
            assert (await client.response()).status == 200
        whole = http(sign("GenerateRandom", body) | {"Expect": "100-continue"}, body, line="POST / HTTP/1.0")
        await client.raw.send(whole[: -len(body)])
        await client.raw.send(whole[-len(body) :])
        assert (await client.response()).status == 200


async def test_a_refusal_reaches_a_client_that_is_still_sending(region: ServingRegion) -> None:
    """Closing a socket with unread bytes resets the connection, which would lose the response."""
    async with served(region) as url:
        host, port = url.removeprefix("http://").split(":")
        stream = await trio.open_tcp_stream(host, int(port))
        await stream.send_all(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 3000000\r\n\r\n")
        for _ in range(30):
            await stream.send_all(bytes(100_000))
            await trio.sleep(0.01)
        assert (await stream.receive_some(100)).startswith(b"HTTP/1.1 413 ")
        await stream.aclose()
