"""The PROXY protocol: a load balancer sends its client's address before any of the client's bytes.

The specification is HAProxy's proxy-protocol.txt, sections 2.1 and 2.2:

    version 1    PROXY TCP4|TCP6 source destination source-port destination-port CR LF
    version 2    signature (12)  version and command (1)  family and transport (1)  length (2)  addresses and options

A connection's source alone decides whether it has a header. Listed proxies must send one, and nobody else may.
Otherwise a client could choose its own `aws:SourceIp`.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from math import inf
from typing import Final

import structlog
import trio

from keycluster.node.common.settings.addresses import join_address
from keycluster.node.common.system.acceptor import HEADER_SECONDS, Handshake, Waits
from keycluster.node.common.system.streams import PlainStream

SIGNATURE: Final = b"\r\n\r\n\0\r\nQUIT\n"
VERSION_1: Final = b"PROXY "
FIXED_BYTES: Final = 16
LINE_BYTES_MIN: Final = len(b"PROXY UNKNOWN\r\n")
LINE_BYTES_MAX: Final = 107
HEADER_BYTES_MAX: Final = 4_096
"""Proxies send 28 or 52 bytes, and a few hundred with all their options."""
LOG_EVERY_S: Final = 10.0

_LINE: Final = re.compile(rb"PROXY TCP([46]) ([0-9A-Fa-f.:]+) [0-9A-Fa-f.:]+ ([0-9]{1,5}) [0-9]{1,5}\r\n")
_LOCAL: Final = 0x20
_PROXY: Final = 0x21
_ADDRESS_BYTES: Final = {0x11: 4, 0x21: 16}  # TCP over IPv4, and over IPv6.

log = structlog.get_logger(__name__)


class HeaderRefused(Exception):
    """A PROXY header is missing, malformed or not allowed. The message never quotes the connection's bytes."""


def header_size(received: bytes) -> int:
    """Returns the size of the header that begins with `received`, as far as it is known. Raises `HeaderRefused`."""
    if received.startswith(VERSION_1):
        if len(received) >= LINE_BYTES_MAX and b"\n" not in received[:LINE_BYTES_MAX]:
            raise HeaderRefused(f"the PROXY header is longer than {LINE_BYTES_MAX} bytes")
        return received.find(b"\n") + 1 or max(len(received) + 1, LINE_BYTES_MIN)
    # Either prefix may still be incomplete.
    if not SIGNATURE.startswith(received[: len(SIGNATURE)]) and not VERSION_1.startswith(received):
        raise HeaderRefused("the address is in aws.proxies, but it sent no PROXY header")
    if len(received) < FIXED_BYTES:
        return FIXED_BYTES if received.startswith(SIGNATURE[:1]) else LINE_BYTES_MIN
    size = FIXED_BYTES + int.from_bytes(received[14:16], "big")
    if size > HEADER_BYTES_MAX:
        raise HeaderRefused(f"the PROXY header is longer than {HEADER_BYTES_MAX} bytes")
    return size


def client_address(header: bytes) -> str | None:
    """Returns the client's `host:port` from a complete header, or None for the proxy's own connection, such as a health
    check. Options are ignored. Raises `HeaderRefused`."""
    if header.startswith(VERSION_1):
        return _address_in_line(header)
    command, transport, addresses = header[12], header[13], header[FIXED_BYTES:]
    if command == _LOCAL:
        return None
    if command != _PROXY:
        raise HeaderRefused("the PROXY header has an unknown version or command")
    size = _ADDRESS_BYTES.get(transport)
    if size is None:  # Falling back to the proxy's address would give an unknown client the proxy's permissions.
        raise HeaderRefused("the PROXY header describes no TCP connection")
    if len(addresses) < 2 * size + 4:
        raise HeaderRefused("the PROXY header is too short for its addresses")
    return _address(ip_address(addresses[:size]), int.from_bytes(addresses[2 * size : 2 * size + 2], "big"))


def _address_in_line(line: bytes) -> str:
    if line.startswith(b"PROXY UNKNOWN"):
        raise HeaderRefused("the PROXY header describes no TCP connection")
    if found := _LINE.fullmatch(line):
        with suppress(ValueError):
            host, port = ip_address(found[2].decode()), int(found[3])
            if host.version == int(found[1]) and port < 65_536:
                return _address(host, port)
    raise HeaderRefused("the PROXY header of version 1 is malformed")


def _address(host: IPv4Address | IPv6Address, port: int) -> str:
    if isinstance(host, IPv6Address):  # A proxy with one socket for both families reports IPv4 as ::ffff:a.b.c.d.
        host = host.ipv4_mapped or host
    return join_address(str(host), port)


def skip_header(handshake: Handshake) -> Waits[None]:
    """Discards a header from any source, if there is one. Raises `trio.BrokenResourceError`.

    It is for ports that don't use the client's address. AWS's Network Load Balancer sends one before health checks.
    """
    if (yield from handshake.peek(2)) in (SIGNATURE[:2], VERSION_1[:2]):
        try:
            yield from _receive_header(handshake)
        except HeaderRefused as refusal:
            raise trio.BrokenResourceError(str(refusal)) from None


class ProxyHeaders:
    """Receives the headers of one port's connections, and logs the refused ones at a limited rate."""

    def __init__(self, proxies: Sequence[str]) -> None:
        """`proxies` are IP addresses or networks."""
        self._proxies = [ip_network(proxy) for proxy in proxies]
        self._logged_at = -inf
        self._left_out = 0

    def receive(self, handshake: Handshake) -> Waits[None]:
        """Consumes a proxy's header, and sets the stream's `peer_address`. Raises `trio.BrokenResourceError`."""
        stream = handshake.plain
        try:
            if self._proxies and self._is_proxy(stream.peer_address):
                stream.peer_address = client_address((yield from _receive_header(handshake))) or stream.peer_address
            # Only for the log: TLS and HTTP reject a header too.
            elif (yield from handshake.peek(len(SIGNATURE))).startswith((SIGNATURE, VERSION_1)):
                self._refuse(stream, "it sent a PROXY header, but the address is not in aws.proxies")
        except HeaderRefused as refusal:
            self._refuse(stream, str(refusal))

    def _is_proxy(self, address: str) -> bool:
        try:
            host = ip_address(address.rpartition(":")[0].strip("[]"))
        except ValueError:  # The other side has disconnected already.
            return False
        return any(host in proxy for proxy in self._proxies)

    def _refuse(self, stream: PlainStream, reason: str) -> None:
        if trio.current_time() - self._logged_at < LOG_EVERY_S:
            self._left_out += 1
        else:
            log.warning("connection refused", source=stream.peer_address, reason=reason, left_out=self._left_out)
            self._logged_at, self._left_out = trio.current_time(), 0
        raise trio.BrokenResourceError(reason)


def _receive_header(handshake: Handshake) -> Waits[bytes]:
    try:
        return (yield from handshake.within_header_timeout(_read_header(handshake)))
    except TimeoutError:
        raise HeaderRefused(f"no complete PROXY header arrived within {HEADER_SECONDS:g} s") from None


def _read_header(handshake: Handshake) -> Waits[bytes]:
    """Receives exactly the header, and none of the client's bytes after it."""
    header = b""
    while (missing := header_size(header) - len(header)) > 0:
        if header.startswith(VERSION_1):  # The line has no length field.
            ahead = yield from handshake.peek(LINE_BYTES_MAX - len(header))
            missing = ahead.find(b"\n") + 1 or len(ahead) or 1
        part = yield from handshake.receive(missing)
        if not part and not header:  # A health check that only connects is not worth a log line.
            raise trio.BrokenResourceError("the proxy closed the connection")
        if not part:
            raise HeaderRefused("the connection was closed within the PROXY header")
        header += part
    return header
