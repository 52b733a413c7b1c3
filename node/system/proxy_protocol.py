"""The PROXY protocol, version 2: a load balancer sends its client's address before any of the client's bytes.

The specification is HAProxy's proxy-protocol.txt, section 2.2:

    signature (12)  version and command (1)  family and transport (1)  length (2)  addresses and options (length)

A connection's source alone decides whether it has a header. Listed proxies must send one, and nobody else may.
Otherwise a client could choose its own `aws:SourceIp`.
"""

from collections.abc import Sequence
from ipaddress import IPv6Address, ip_address, ip_network
from math import inf
from typing import Final

import structlog
import trio

from keycluster.node.addresses import join_address
from keycluster.node.system.streams import PlainStream

SIGNATURE: Final = b"\r\n\r\n\0\r\nQUIT\n"
VERSION_1: Final = b"PROXY "
FIXED_BYTES: Final = 16
HEADER_BYTES_MAX: Final = 4_096
"""Proxies send 28 or 52 bytes, and a few hundred with all their options."""
HEADER_SECONDS: Final = 3.0
"""Shorter than the timeout of the whole handshake, so that the log can name the cause."""
LOG_EVERY_S: Final = 10.0

_LOCAL: Final = 0x20
_PROXY: Final = 0x21
_ADDRESS_BYTES: Final = {0x11: 4, 0x21: 16}  # TCP over IPv4, and over IPv6.

log = structlog.get_logger(__name__)


class HeaderRefused(Exception):
    """A PROXY header is missing, malformed or not allowed. The message never quotes the connection's bytes."""


def header_size(received: bytes) -> int:
    """Returns the size of the header that begins with `received`, as far as it is known. Raises `HeaderRefused`."""
    if received.startswith(VERSION_1):
        raise HeaderRefused("the PROXY header has version 1: configure the proxy to send version 2")
    # Either prefix may still be incomplete.
    if not SIGNATURE.startswith(received[: len(SIGNATURE)]) and not VERSION_1.startswith(received):
        raise HeaderRefused("the address is in aws.proxies, but it sent no PROXY header")
    if len(received) < FIXED_BYTES:
        return FIXED_BYTES
    size = FIXED_BYTES + int.from_bytes(received[14:16], "big")
    if size > HEADER_BYTES_MAX:
        raise HeaderRefused(f"the PROXY header is longer than {HEADER_BYTES_MAX} bytes")
    return size


def client_address(header: bytes) -> str | None:
    """Returns the client's `host:port` from a complete header, or None for the proxy's own connection, such as a health
    check. Options are ignored. Raises `HeaderRefused`."""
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
    host = ip_address(addresses[:size])
    if isinstance(host, IPv6Address):  # A proxy with one socket for both families reports IPv4 as ::ffff:a.b.c.d.
        host = host.ipv4_mapped or host
    return join_address(str(host), int.from_bytes(addresses[2 * size : 2 * size + 2], "big"))


class ProxyHeaders:
    """Receives the headers of one port's connections, and logs the refused ones at a limited rate."""

    def __init__(self, proxies: Sequence[str]) -> None:
        """`proxies` are IP addresses or networks."""
        self._proxies = [ip_network(proxy) for proxy in proxies]
        self._logged_at = -inf
        self._left_out = 0

    async def receive(self, stream: PlainStream) -> None:
        """Consumes a proxy's header, and sets the stream's `peer_address`. Raises `trio.BrokenResourceError`."""
        try:
            if self._proxies and self._is_proxy(stream.peer_address):
                stream.peer_address = client_address(await _receive_header(stream)) or stream.peer_address
            # Only for the log: TLS and HTTP reject a header too.
            elif (await stream.peek(len(SIGNATURE))).startswith((SIGNATURE, VERSION_1)):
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


async def _receive_header(stream: PlainStream) -> bytes:
    """Receives exactly the header, and none of the client's bytes after it."""
    header = b""
    with trio.move_on_after(HEADER_SECONDS):
        while missing := header_size(header) - len(header):
            part = await stream.receive_some(missing)
            if not part and not header:  # A health check that only connects is not worth a log line.
                raise trio.BrokenResourceError("the proxy closed the connection")
            if not part:
                raise HeaderRefused("the connection was closed within the PROXY header")
            header += part
        return header
    raise HeaderRefused(f"no complete PROXY header arrived within {HEADER_SECONDS:g} s")
