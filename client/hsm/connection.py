"""One blocking connection from an application to an HSM node. One thread at a time may use it."""

import math
import selectors
import socket
import ssl
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec
from msgspec import Raw

from keycluster.client.hsm.credentials import MemberAddress
from keycluster.cluster.wire.frames import (
    DEADLINE_MS_MAX,
    FRAME_BYTES_MAX,
    FrameMalformed,
    FrameSplitter,
    Reply,
    Request,
    decode_failure,
    decode_replies,
    encode_requests,
)
from keycluster.cluster.wire.hsm import HsmCode, HsmMessage, HsmRefusal, HsmRequest, decode_refusal
from keycluster.cluster.wire.hsm_officer import ALL_ANSWERS
from keycluster.host.dialling.clock import monotonic
from keycluster.host.dialling.resolver import RESOLVER

READ_BYTES: Final = 65_536
_VERSION_TAG: Final = 0xA0
_FIELDS_BEFORE_KEY: Final = 5
"""The number of a certificate's fields before its public key.

They are the serial number, signature algorithm, issuer, validity and subject (RFC 5280, 4.1).
"""
_LONG_LENGTH: Final = 0x80

Result = HsmMessage | HsmRefusal
_Selector: Final = getattr(selectors, "PollSelector", selectors.SelectSelector)
"""The selector that checks whether a socket is readable. It needs one system call, where the default needs four."""


class ConnectionLost(Exception):
    """The connection failed or timed out. The outcome of the requests in flight is unknown."""


class Connection:
    """An application's blocking TLS connection to one HSM node."""

    deadline = math.inf
    """The deadline of the call that is using the connection. It shortens each request's timeout."""

    def __init__(self, member: MemberAddress, tls: ssl.SSLContext, *, timeout_s: float) -> None:
        """Connects and verifies the member's identity. Raises `ConnectionLost`."""
        self.member = member
        self.tls = tls
        self.login = 0
        """The sequence number of the client's login that is in effect on this connection, or 0 for none."""
        self._splitter = FrameSplitter(FRAME_BYTES_MAX)
        deadline = monotonic() + timeout_s
        host, _, port = member.address.rpartition(":")
        try:
            with _connect_tcp(host.strip("[]"), int(port), deadline) as plain:
                plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                plain.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                plain.settimeout(seconds_until(deadline))
                self._socket = tls.wrap_socket(plain)
        except (OSError, ValueError, OverflowError) as error:
            raise ConnectionLost(_reason(error)) from None
        if _public_key(self._socket.getpeercert(binary_form=True) or b"") != member.identity_key:
            self.close()
            raise ConnectionLost(f"the server at {member.address} is not {member.node}")

    def close(self) -> None:
        self._socket.close()

    def is_closed_by_member(self) -> bool:
        """Whether the HSM node has closed this connection. Call this only while no request is in flight.

        An HSM node sends data only in response to a request. So if an idle socket is readable, the stream has ended.
        """
        with _Selector() as selector:
            selector.register(self._socket, selectors.EVENT_READ)
            return bool(selector.select(0))

    def call(self, request: HsmRequest, *, timeout_s: float) -> Any:
        """Sends one request and returns its response. Raises `HsmRefusal` or `ConnectionLost`."""
        [result] = self.call_all([request], timeout_s=timeout_s)
        if isinstance(result, HsmRefusal):
            raise result
        return result

    def call_all(self, requests: Sequence[HsmRequest], *, timeout_s: float) -> list[Result]:
        """Sends the requests together and returns their results in order. Raises `ConnectionLost`."""
        timeout_s = min(timeout_s, seconds_until(self.deadline))
        deadline, deadline_ms = monotonic() + timeout_s, min(int(timeout_s * 1_000) + 1, DEADLINE_MS_MAX)
        numbered = [Request(n, type(each).__name__, deadline_ms, None, each) for n, each in enumerate(requests, 1)]
        results: dict[int, Result] = {}
        frame = encode_requests(numbered)
        if len(frame) > FRAME_BYTES_MAX:  # The member would close the connection, which looks like a failure.
            return [HsmRefusal(HsmCode.INVALID, "the request is too large")] * len(requests)
        try:
            self._socket.settimeout(timeout_s)
            self._socket.sendall(frame)
            while True:
                self._socket.settimeout(seconds_until(deadline))
                content = self._socket.recv(READ_BYTES)
                if not content:
                    raise ConnectionLost("the member closed the connection")
                for body in self._splitter.feed(content):
                    for reply in decode_replies(body):
                        results[reply.id] = _result(reply, requests)
                if len(results) == len(requests):
                    return [results[number] for number in range(1, len(requests) + 1)]
        except (OSError, FrameMalformed, msgspec.MsgspecError) as error:
            raise ConnectionLost(_reason(error)) from None


def seconds_until(deadline: float) -> float:
    """Returns the time until the deadline, as a socket's timeout. It is never 0, which would mean non-blocking."""
    return max(deadline - monotonic(), 0.001)


def _connect_tcp(host: str, port: int, deadline: float) -> socket.socket:
    *others, last = RESOLVER.resolve_blocking(host, seconds_until(deadline))
    for address in others:
        with suppress(OSError):  # An address that drops packets must leave time for the others.
            return socket.create_connection((address, port), seconds_until(deadline) / 2)
    return socket.create_connection((last, port), seconds_until(deadline))


def _result(reply: Reply[Raw], requests: Sequence[HsmRequest]) -> Result:
    if not 1 <= reply.id <= len(requests):
        raise FrameMalformed(decode_failure(reply.body).message)
    if not reply.failed:
        return msgspec.msgpack.decode(reply.body, type=ALL_ANSWERS[type(requests[reply.id - 1])])
    return decode_refusal(reply.body)


def _reason(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return "the member didn't respond in time"
    if isinstance(error, ssl.SSLError):
        return f"TLS failed ({getattr(error, 'reason', None) or type(error).__name__})"
    return getattr(error, "strerror", None) or str(error)


def _public_key(certificate: bytes) -> bytes:
    """Returns the SubjectPublicKeyInfo of a certificate that TLS has verified. `ssl` has no call for this."""
    position = _content(certificate, _content(certificate, 0)[0])[0]
    for _ in range(_FIELDS_BEFORE_KEY + (certificate[position] == _VERSION_TAG)):
        position = _content(certificate, position)[1]
    return certificate[position : _content(certificate, position)[1]]


def _content(der: bytes, position: int) -> tuple[int, int]:
    """Returns the start and end of the content of the DER element at `position`."""
    length, start = der[position + 1], position + 2
    if length < _LONG_LENGTH:
        return start, start + length
    start += length - _LONG_LENGTH
    return start, start + int.from_bytes(der[position + 2 : start])
