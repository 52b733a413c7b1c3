"""Only listed proxies can set a connection's source address, and only with a well-formed header."""

from contextlib import suppress
from functools import partial
from ipaddress import ip_address

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st
from structlog.testing import capture_logs

from keycluster.node.common.settings.addresses import split_address
from keycluster.node.common.system import acceptor
from keycluster.node.common.system.network import RealNetwork
from keycluster.node.common.system.proxy_protocol import HEADER_BYTES_MAX, HeaderRefused, client_address, header_size
from tests.support.node.common.system.proxy_headers import SIGNATURE, proxy_header, raw_header

PROXY, OTHER = "127.0.0.2", "127.0.0.9"
HEADER = proxy_header("192.0.2.7", 4711)
LINE = b"PROXY TCP4 192.0.2.7 192.0.2.1 4711 443\r\n"


async def tell_source(stream) -> None:
    first = await stream.receive_some(100)
    await stream.send_all(stream.peer_address.encode() + b" " + first)


@pytest.fixture
async def send(nursery):
    """Sends bytes from a source address to a port with proxies, and returns the response."""
    serve = partial(RealNetwork().serve_plain, "127.0.0.1:0", tell_source, proxies=["::1", "127.0.0.0/30"])
    host, port = split_address(await nursery.start(serve))

    async def exchange(source: str, *parts: bytes, closes: bool = True) -> bytes:
        with trio.fail_after(10), suppress(trio.BrokenResourceError):
            async with await trio.open_tcp_stream(host, port, local_address=source) as stream:
                for part in parts:
                    await stream.send_all(part)
                    await trio.testing.wait_all_tasks_blocked()
                if closes:
                    await stream.send_eof()
                return bytes(await stream.receive_some())
        return b""

    return exchange


async def test_a_proxy_sets_the_source_and_the_next_bytes_are_kept(send) -> None:
    assert await send(PROXY, HEADER + b"hello") == b"192.0.2.7:4711 hello"
    assert await send(PROXY, *(bytes([byte]) for byte in HEADER), b"hello") == b"192.0.2.7:4711 hello"
    assert await send(PROXY, proxy_header("2001:db8::1", 1, bytes(4_000)) + b"x") == b"[2001:db8::1]:1 x"
    assert await send(PROXY, proxy_header("::ffff:192.0.2.7", 1) + b"x") == b"192.0.2.7:1 x"


async def test_version_1_does_the_same(send) -> None:
    assert await send(PROXY, LINE + b"hello\n") == b"192.0.2.7:4711 hello\n"
    assert await send(PROXY, *(bytes([byte]) for byte in LINE), b"hello") == b"192.0.2.7:4711 hello"
    assert await send(PROXY, b"PROXY TCP6 2001:DB8::1 ::1 1 2\r\nx") == b"[2001:db8::1]:1 x"


@pytest.mark.parametrize("header", [b"", HEADER, LINE, raw_header(0x20, 0x11, bytes(84))])
async def test_a_port_that_skips_headers_takes_no_address_from_them(nursery, header) -> None:
    serve = partial(RealNetwork().serve_plain, "127.0.0.1:0", tell_source, skips_proxy_header=True)
    async with await trio.open_tcp_stream(*split_address(await nursery.start(serve))) as stream:
        await stream.send_all(header + b"POST")
        source, first = (await stream.receive_some()).split()
    assert (source.partition(b":")[0], first) == (b"127.0.0.1", b"POST")


async def test_a_second_header_is_only_data(send) -> None:
    inner = proxy_header("10.0.0.1")
    assert await send(PROXY, HEADER + inner) == b"192.0.2.7:4711 " + inner


async def test_health_checks_and_direct_clients_keep_their_own_address(send) -> None:
    with capture_logs() as logs:
        assert (await send(PROXY, raw_header(0x20, 0) + b"x")).startswith(b"127.0.0.2:")
        assert (await send(OTHER, b"POST /")).startswith(b"127.0.0.9:")
        assert await send(PROXY) == b""
    assert not logs


@pytest.mark.parametrize(
    ("source", "sent", "reason"),
    [
        (OTHER, HEADER + b"x", "not in aws.proxies"),
        (OTHER, b"PROXY TCP4 192.0.2.7 192.0.2.1 1 2\r\n", "not in aws.proxies"),
        (PROXY, b"POST / HTTP/1.1\r\n\r\n", "sent no PROXY header"),
        (PROXY, b"PROXY UNKNOWN\r\nx", "no TCP connection"),
        (PROXY, b"PROXY TCP6 192.0.2.7 192.0.2.1 1 2\r\n", "malformed"),
        (PROXY, b"PROXY TCP4 192.0.2.7 192.0.2.1 65536 2\r\n", "malformed"),
        (PROXY, b"PROXY TCP4 192.0.2.256 192.0.2.1 1 2\r\n", "malformed"),
        (PROXY, b"PROXY \nTCP4 192.0.2.7 192.0.2.1 1 2\r\n", "malformed"),
        (PROXY, b"PROXY " + b"x" * 101, "longer than"),
        (PROXY, LINE[:-1], "closed within"),
        (PROXY, HEADER[:5], "closed within"),
        (PROXY, HEADER[:-1], "closed within"),
        (PROXY, proxy_header("192.0.2.7", options=bytes(HEADER_BYTES_MAX))[:16], "longer than"),
        (PROXY, raw_header(0x21, 0x21, bytes(35)), "too short"),
        (PROXY, raw_header(0x21, 0x00), "no TCP connection"),
        (PROXY, raw_header(0x21, 0x12, bytes(12)), "no TCP connection"),
        (PROXY, raw_header(0x31, 0x11, bytes(12)), "unknown version"),
    ],
)
async def test_a_bad_header_closes_the_connection_and_is_logged_once(send, source, sent, reason) -> None:
    with capture_logs() as logs:
        assert [await send(source, sent) for _ in range(2)] == [b"", b""]
    [line] = logs
    assert reason in line["reason"]
    assert line["source"].startswith(source)


@pytest.fixture
def short_header_timeout(monkeypatch):
    monkeypatch.setattr(acceptor, "HEADER_SECONDS", 0.05)


async def test_a_slow_header_times_out(short_header_timeout, send) -> None:
    with capture_logs() as logs:
        assert await send(PROXY, HEADER[:20], closes=False) == b""
    assert "no complete PROXY header" in logs[0]["reason"]


headers = st.builds(raw_header, st.sampled_from([0x20, 0x21, 0x22]), st.sampled_from([0, 0x11, 0x21]), st.binary())
lines = st.from_regex(rb"\APROXY TCP[46] [0-9a:.]{1,16} 1 [0-9]{1,6} 1\r?\n\Z")


@pytest.mark.slow
@settings(max_examples=1_000)
@given(st.binary() | st.binary(min_size=4).map(SIGNATURE.__add__) | headers | lines)
def test_any_bytes_give_an_address_or_a_refusal(content: bytes) -> None:
    with suppress(HeaderRefused):
        size = header_size(content)
        assert 7 <= size <= HEADER_BYTES_MAX
        if len(content) >= size and (address := client_address(content[:size])) is not None:
            assert content.startswith((SIGNATURE + b"\x21", b"PROXY TCP"))
            ip_address(split_address(address)[0])


@pytest.mark.slow
@given(st.ip_addresses(), st.integers(0, 65_535), st.binary())
def test_every_address_is_read_back(host, port: int, options: bytes) -> None:
    header = proxy_header(str(host), port, options)
    assert all(size < header_size(header[:size]) <= len(header) for size in range(len(header)))
    assert split_address(client_address(header)) == (str(getattr(host, "ipv4_mapped", None) or host), port)
